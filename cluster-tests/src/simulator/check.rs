//! The safety invariants that must hold after every simulation step.

use std::hash::Hash;

use migration::travel::handoff::{Incarnation, Seat};
use wardens::decide;

use super::at_guest::End;
use super::original::Original;
use super::stage::{LEASE, Time};
use super::witness::Job;
use super::word::Address;
use super::world::World;

impl World {
    /// Checks the invariants for the family that `actor` belongs to.
    pub(super) fn look_at(&mut self, actor: Address) {
        let family = match actor {
            Address::Home(family) => family,
            Address::Guest(incarnation) => self.guests[&incarnation].family,
            Address::Agent(_) | Address::Server(_) => return,
        };
        let World { stage, homes, guests, .. } = self;
        let home = &mut homes[family];
        let residence = home.warden.residence();
        (residence.phase(), residence.seat(), residence.epoch()).hash(&mut self.trace);
        let job = stage.witness.job(family);
        let (seat, epoch, is_lost) = (residence.seat(), residence.epoch(), residence.is_lost());
        if let Some(loss) = home.loss.take().filter(|loss| is_lost && loss.seat == seat)
            && let Seat::Guest(Incarnation(lost)) = loss.seat
        {
            let is_silent = loss.silence >= microseconds(LEASE) * 9 / 10;
            let may_be = match guests[&lost].end {
                None => is_silent,
                Some(end) => end != End::Decided(decide::End::Told),
            };
            if !may_be {
                stage
                    .witness
                    .complain(|| format!("family {family} was declared lost although nothing died: {loss:?}"));
            }
        }
        let mut counting = 0;
        for guest in guests.values().filter(|guest| guest.family == family) {
            let Some(runs_in) = guest.warden.keeper().runs_in() else { continue };
            let own = Seat::Guest(Incarnation(guest.incarnation));
            if guest.end.is_none() && !stage.witness.was_granted(family, runs_in, own) {
                let wrong =
                    format!("guest {} runs in epoch {runs_in}, which was not granted to it", guest.incarnation);
                stage.witness.complain(|| wrong);
            }
            if guest.end.is_none() && runs_in == epoch && seat == own {
                counting += 1;
                stage.witness.compare(family, &guest.body);
            }
            let silence = stage.now - guest.heard;
            if guest.end.is_none() && silence > (microseconds(LEASE) + HOLD_SLACK_US) * 10 / 9 {
                stage.witness.complain(|| format!("a body is still alive after {silence} us without contact to home"));
            }
            let held_after = (microseconds(LEASE) * 8 / 10 + HOLD_SLACK_US) * 10 / 9;
            if guest.is_computing() && !guest.warden.is_moving() && silence > held_after {
                stage.witness.complain(|| format!("a body is still computing after {silence} us without contact to home"));
            }
        }
        if let Original::Runs(body) = &home.original {
            counting += 1;
            stage.witness.compare(family, body);
            if seat != Seat::Home {
                stage.witness.complain(|| format!("the original process runs although the current location is {seat:?}"));
            }
        }
        if counting > 1 {
            stage.witness.complain(|| format!("{counting} bodies are current in epoch {epoch}"));
        }
        if let Address::Guest(incarnation) = actor {
            let guest = &guests[&incarnation];
            let counted = seat == Seat::Guest(Incarnation(incarnation)) && job == Job::Runs;
            if guest.end == Some(End::Decided(decide::End::Told)) && counted && !is_lost {
                stage.witness.complain(|| format!("the current body was discarded: {guest:?}"));
            }
        }
    }
}

fn microseconds(time: std::time::Duration) -> Time {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Slack on top of 0.8 of the lease, because the guest checks its lease only periodically.
const HOLD_SLACK_US: Time = 380_000;
