//! Starts and ends the [`Rehearsal`] of a family that needs a replay, while its guest is only silent.

use std::sync::Arc;
use std::time::{Duration, Instant};

use handoff::decide::HomeEvent;
use ipc_home::deputy::{Deputy, Rehearsal, Uncovered};
use migration::cpu::linker;

use super::restore::{can_undo, restore_private_memory, stop_deputies};
use super::{Recovery, RecoveryError};
use crate::home::{Family, Guest, Guests, HandoffState, MoveError, StagingMappings};

impl Recovery {
    /// Returns whether a guest has been silent for so long that it would be given up if the family needed no replay.
    pub(crate) fn is_rehearsal_due(&self, guest: &Guest) -> bool {
        self.point.as_ref().filter(|point| point.needs_replay).is_some_and(|point| {
            let silence = guest.link.silence_duration();
            silence >= point.patience(silence) && Instant::now() >= point.next_rehearsal_at
        })
    }

    /// Postpones the next rehearsal, because this one may meet an obstacle.
    pub(crate) fn postpone_rehearsal(&mut self) {
        self.point.iter_mut().for_each(|point| point.next_rehearsal_at = Instant::now() + RETRY_INTERVAL);
    }

    /// Starts a rehearsal, and returns the age of the point. Even if this fails, the rehearsal must be
    /// [ended](Recovery::end_rehearsal).
    pub(crate) fn start_rehearsal(
        &mut self,
        lease: Duration,
        family: &mut Family,
        staging: &mut StagingMappings,
    ) -> Result<Duration, RecoveryError> {
        self.check_resources(family)?;
        let point = self.point.as_mut().ok_or(Uncovered::NoPoint)?;
        let deputy = family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        if !Rehearsal::is_possible(deputy, &point.image) || !can_undo(deputy) {
            return Err(RecoveryError::Irreversible);
        }
        // Another one in this silence would fail in the same way.
        point.next_rehearsal_at = Instant::now() + lease;
        let prepare = |deputy: &mut Deputy| {
            stop_deputies(deputy, &point.image)?;
            // The recall can have found a stop by job control.
            if !Rehearsal::is_possible(deputy, &point.image) {
                return Err(RecoveryError::Irreversible);
            }
            Ok(Rehearsal::new(deputy, point.image.clone())?)
        };
        family.rehearsal = Some(prepare(deputy).inspect_err(|_| deputy.cancel_recall())?);
        restore_private_memory(&Arc::clone(self.pages.written()?), &point.image, family, staging)?;
        for pid in family.pids() {
            linker::enlarge_xsave_area(pid).map_err(MoveError::from)?;
        }
        let (rehearsal, deputy) =
            family.rehearsal.as_mut().zip(family.deputy.as_mut()).ok_or(MoveError::NoDeputies)?;
        rehearsal.start(deputy)?;
        Ok(point.taken_at.elapsed())
    }

    /// Takes back the rehearsal, if there is one.
    pub(crate) fn end_rehearsal(&mut self, family: &mut Family) {
        self.memory_claim = None;
        family.rehearsal.iter_mut().for_each(Rehearsal::stop);
        // No call of a rehearsal waits uninterruptibly, except for a disk or a mapped file.
        while family.rehearsal.as_ref().is_some_and(|rehearsal| !rehearsal.is_stopped()) {
            std::thread::sleep(STOP_POLL_INTERVAL);
            family.collect_wait_statuses();
        }
        if let Some((mut rehearsal, deputy)) = family.rehearsal.take().zip(family.deputy.as_mut()) {
            // The deputy learns of a thread's death from its wait status.
            let _ = rehearsal.return_threads(deputy);
            rehearsal.roll_back(deputy);
        }
    }
}

/// Returns whether a family runs natively, and lets it if its rehearsal of `age` of work has caught up.
pub(in crate::home) fn finish_rehearsal(
    age: Duration,
    family: &mut Family,
    guests: &Guests,
    handoff: &mut HandoffState,
) -> Result<bool, RecoveryError> {
    let guest = guests.holding_family(handoff).filter(|guest| !guest.link.is_in_contact());
    let (Some(guest), Some(rehearsal), Some(deputy)) = (guest, &mut family.rehearsal, &mut family.deputy)
    else {
        return Err(RecoveryError::Superseded);
    };
    if !rehearsal.poll(age)? {
        return Ok(false);
    }
    deputy.coverage.check()?;
    let image = rehearsal.return_threads(deputy).map_err(MoveError::from)?;
    stop_deputies(deputy, &image)?;
    // Once the guest is given up, a failure to write the epoch would end the family.
    handoff.reserve_epochs(handoff.placement().issued_epoch_max().next())?;
    handoff.decide(HomeEvent::GuestGone(guest.incarnation));
    handoff.commit_recovery()?;
    family.rehearsal.take().into_iter().for_each(|rehearsal| rehearsal.keep(deputy));
    family.restore_processes(image)?;
    Ok(true)
}

/// How long a rehearsal waits for an obstacle to pass, such as a call in progress or a lack of memory.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

const STOP_POLL_INTERVAL: Duration = Duration::from_micros(200);
