//! The safety invariants that must hold after every simulation step.

use std::hash::Hash;

use handoff::decide;
use handoff::{Incarnation, Location};

use super::checker::JobState;
use super::context::{LEASE, Time};
use super::guest_driver::GuestExit;
use super::messages::Address;
use super::original::OriginalProcess;
use super::world::World;

impl World {
    /// Checks the invariants for the family that `actor` belongs to.
    pub(super) fn check_invariants(&mut self, actor: Address) {
        let family = match actor {
            Address::Home(family) => family,
            Address::Guest(incarnation) => self.guests[&incarnation].family,
            Address::Agent(_) | Address::Server(_) => return,
        };
        let World { ctx, homes, guests, .. } = self;
        let home = &mut homes[family];
        let placement = home.warden.placement();
        (placement.phase(), placement.location(), placement.epoch()).hash(&mut self.trace);
        let job = ctx.checker.job_state(family);
        let (location, epoch, is_lost) = (placement.location(), placement.epoch(), placement.is_lost());
        if let Some(loss) = home.loss.take().filter(|loss| is_lost && loss.location == location)
            && let Location::Guest(Incarnation(lost)) = loss.location
        {
            let is_silent = loss.silence >= microseconds(LEASE) * 9 / 10;
            let is_justified = match guests[&lost].exit {
                None => is_silent,
                Some(end) => end != GuestExit::Decided(decide::ExitReason::DiscardedByHome),
            };
            if !is_justified {
                ctx.checker.report_violation(|| {
                    format!("family {family} was declared lost although nothing died: {loss:?}")
                });
            }
        }
        let mut current_bodies = 0;
        for guest in guests.values().filter(|guest| guest.family == family) {
            let Some(runs_in) = guest.warden.handoff().running_epoch() else { continue };
            let guest_location = Location::Guest(Incarnation(guest.incarnation));
            if guest.exit.is_none() && !ctx.checker.was_granted(family, runs_in, guest_location) {
                let violation = format!(
                    "guest {} runs in epoch {runs_in}, which was not granted to it",
                    guest.incarnation
                );
                ctx.checker.report_violation(|| violation);
            }
            if guest.exit.is_none() && runs_in == epoch && location == guest_location {
                current_bodies += 1;
                ctx.checker.check_body(family, &guest.body);
            }
            let silence = ctx.now - guest.last_reply_time;
            if guest.exit.is_none() && silence > (microseconds(LEASE) + HOLD_SLACK_US) * 10 / 9 {
                ctx.checker.report_violation(|| {
                    format!("a body is still alive after {silence} us without contact to home")
                });
            }
            let held_after = (microseconds(LEASE) * 8 / 10 + HOLD_SLACK_US) * 10 / 9;
            if guest.is_computing() && !guest.warden.is_migrating() && silence > held_after {
                ctx.checker.report_violation(|| {
                    format!("a body is still computing after {silence} us without contact to home")
                });
            }
        }
        if let OriginalProcess::Running(body) = &home.original {
            current_bodies += 1;
            ctx.checker.check_body(family, body);
            if location != Location::Home {
                ctx.checker.report_violation(|| {
                    format!("the original process runs although the current location is {location:?}")
                });
            }
        }
        home.point.iter().for_each(|point| ctx.checker.check_point(family, point));
        if current_bodies > 1 {
            ctx.checker.report_violation(|| format!("{current_bodies} bodies are current in epoch {epoch}"));
        }
        if let Address::Guest(incarnation) = actor {
            let guest = &guests[&incarnation];
            let was_current =
                location == Location::Guest(Incarnation(incarnation)) && job == JobState::Running;
            if guest.exit == Some(GuestExit::Decided(decide::ExitReason::DiscardedByHome))
                && was_current
                && !is_lost
            {
                ctx.checker.report_violation(|| format!("the current body was discarded: {guest:?}"));
            }
        }
    }
}

fn microseconds(time: std::time::Duration) -> Time {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Slack on top of 0.8 of the lease, because the guest checks its lease only periodically.
const HOLD_SLACK_US: Time = 380_000;
