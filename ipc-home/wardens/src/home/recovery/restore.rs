//! Continues a covered family at home after its guest has been lost.

use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use ipc_home::deputy::{Deputy, Uncovered};
use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::procvm;
use machine::sys::ptrace::ERESTARTNOHAND;
use migration::back::truncated::write_pages_within_files;
use migration::travel::image::{FamilyImage, ThreadImage};

use super::holders::has_active_holder;
use super::{Recovery, RecoveryError, may_run_at_home};
use crate::bulk::PageSink;
use crate::home::family::last_exit::check_intact;
use crate::home::moves::CLOCK_CATCH_UP_MAX;
use crate::home::recall::claim_home_memory;
use crate::home::{Family, Guest, HandoffState, Loss, MoveError, MoveResult, PendingExecs, StagingMappings};
use crate::point_store::StoredMemory;

impl Recovery {
    /// Returns whether to give up a silent guest before its lease expires, because the family could be recovered.
    pub(crate) fn should_give_up(&mut self, guest: &Guest, family: &mut Family) -> bool {
        let silence = guest.link.silence_duration();
        // A guest that is given up in vain could still have answered.
        self.patience(silence).is_some_and(|patience| silence >= patience)
            && self.claim_memory(family).is_ok()
            && family.deputy.as_mut().is_some_and(can_undo)
    }

    /// Checks that a lost family may continue from its point.
    pub(crate) fn check_coverage(
        &mut self,
        family: &Family,
        loss: &Loss,
        execs: &PendingExecs,
    ) -> Result<(), RecoveryError> {
        if self.point.is_none() {
            return Err(self.uncovered_for.take().unwrap_or(Uncovered::NoPoint.into()));
        }
        if loss.has_lost_sharer() || family.deputy.as_ref().is_none_or(Deputy::is_empty) {
            return Err(MoveError::FamilyEnded.into());
        }
        if execs.has_in_flight() {
            return Err(Uncovered::Effect("a new program").into());
        }
        if may_run_at_home(family) { Ok(()) } else { Err(RecoveryError::MayNotRunAtHome) }
    }

    /// Checks the conditions of a recovery that are worth waiting for: the point's pages, memory, and home's clocks.
    pub(crate) fn check_resources(&mut self, family: &Family) -> Result<(), RecoveryError> {
        self.claim_memory(family)?;
        let clocks =
            self.point.as_ref().and_then(|point| point.clocks).zip(family.context.family_clocks().ok());
        let lead = clocks.map_or(Duration::ZERO, |(of_point, own)| of_point.max_lead_over(own));
        if lead.is_zero() || lead > CLOCK_CATCH_UP_MAX { Ok(()) } else { Err(RecoveryError::ClocksBehind) }
    }

    fn claim_memory(&mut self, family: &Family) -> Result<(), RecoveryError> {
        self.point.as_ref().ok_or(Uncovered::NoPoint)?;
        let bytes = self.pages.written()?.bytes();
        let claim = self.memory_claim.take().or_else(|| claim_home_memory("point", bytes, family));
        self.memory_claim = Some(claim.ok_or(RecoveryError::NoMemory)?);
        Ok(())
    }

    /// Restores the point and lets the family run, in a [replay](Family::replay) if it needs one. Returns the age of the point.
    pub(crate) fn restore(
        &mut self,
        family: &mut Family,
        staging: &mut StagingMappings,
        handoff: &mut HandoffState,
    ) -> Result<Duration, RecoveryError> {
        let point = self.point.take().ok_or(Uncovered::NoPoint)?;
        let deputy = family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        stop_deputies(deputy, &point.image)?;
        deputy.check_memory_for_replay();
        deputy.coverage.rewind_to_point(&mut deputy.threads, &point.image)?;
        let memory = Arc::clone(self.pages.written()?);
        restore_private_memory(&memory, &point.image, family, staging)?;
        restore_shared_memory(&memory, family)?;
        // This comes last, so that a recovery which fails leaves the files as they were.
        let deputy = family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        if has_active_holder(deputy) {
            return Err(Uncovered::SharedFile.into());
        }
        family.replay = deputy.coverage.undo_file_changes(&mut deputy.threads)?;
        if family.replay.is_none() {
            handoff.commit_recovery()?;
        }
        family.restore_processes(point.image)?;
        if family.replay.is_some() {
            family.begin_replay();
            self.uncovered_for = Some(RecoveryError::Replaying);
        }
        Ok(point.taken_at.elapsed())
    }
}

/// Returns whether a restored family runs natively, and lets it if its replay of `age` of work has caught up. Until then it
/// can have no effect, and still counts as lost.
pub(in crate::home) fn finish_replay(
    age: Duration,
    family: &mut Family,
    loss: &Loss,
    handoff: &mut HandoffState,
) -> Result<bool, RecoveryError> {
    let Some(replay) = &mut family.replay else { return Ok(true) };
    if loss.has_lost_sharer() {
        return Err(MoveError::FamilyEnded.into());
    }
    let has_caught_up = replay.poll(age)?;
    if has_caught_up {
        handoff.commit_recovery()?;
        replay.release();
    }
    Ok(has_caught_up)
}

/// Gives the stopped deputies the point's mappings and private pages.
pub(super) fn restore_private_memory(
    memory: &StoredMemory,
    image: &FamilyImage,
    family: &mut Family,
    staging: &mut StagingMappings,
) -> Result<(), RecoveryError> {
    for process in &image.processes {
        let pid = process.pid.to_local_at_home();
        // A process may have been killed at home since the point.
        if !family.deputy.as_ref().is_some_and(|deputy| deputy.is_alive(pid)) {
            continue;
        }
        let sink = staging.prepare_page_target(pid, memory.plan(process.pid)?, family)?;
        memory.read(process.pid, |runs, data| match sink.accepts(runs) {
            true => write_pages_within_files(pid, &sink.memory, runs, data),
            false => Err(io::ErrorKind::PermissionDenied.into()),
        })?;
        process.threads.iter().for_each(|thread| reset_time_left(pid, thread, &sink));
    }
    Ok(())
}

/// Returns whether the family's changes to files could be undone now. Otherwise it is no longer covered.
pub(super) fn can_undo(deputy: &mut Deputy) -> bool {
    if has_active_holder(deputy) {
        deputy.coverage.end_for(Uncovered::SharedFile);
    }
    deputy.coverage.check_files();
    deputy.coverage.check().is_ok()
}

/// Writes the point's content into the shared memory that the family has taken along. No other process has seen a newer
/// one, because its `open` waits for the family's return.
fn restore_shared_memory(memory: &StoredMemory, family: &mut Family) -> Result<(), RecoveryError> {
    check_intact(family)?;
    for (wire_id, object) in memory.shared_objects() {
        // Home has released an object that was no longer mapped or open at the point.
        if !family.shared_memory().contains(object) {
            continue;
        }
        // A damaged point must not spoil an object that outlives the family.
        memory.read(wire_id, |_, _| Ok(()))?;
        let target = family.shared_memory().prepare_restore(object, true, &[]).map_err(MoveError::from)?;
        let Some((file, bytes)) = target else { continue };
        memory.read(wire_id, |runs, data| {
            let start = runs.first().map_or(bytes, |run| run.start);
            let room = usize::try_from(bytes.saturating_sub(start)).unwrap_or(usize::MAX);
            file.write_all_at(&data[..data.len().min(room)], start)
        })?;
    }
    Ok(check_intact(family)?)
}

/// Stores the whole duration as the remainder of a relative sleep that starts again, in case a signal interrupts it first.
fn reset_time_left(pid: LocalPid, ThreadImage { registers, .. }: &ThreadImage, sink: &PageSink) {
    let (duration, remainder) = match (registers.orig_rax.cast_signed(), registers.arguments()) {
        _ if registers.rax.cast_signed() != ERESTARTNOHAND => return,
        (libc::SYS_nanosleep, [duration, remainder, ..]) => (duration, remainder),
        (libc::SYS_clock_nanosleep, [_, flags, duration, remainder, ..])
            if flags & libc::TIMER_ABSTIME as u64 == 0 =>
        {
            (duration, remainder)
        }
        _ => return,
    };
    let mut time = [0; size_of::<libc::timespec>()];
    let end = remainder.saturating_add(time.len() as u64);
    if sink.forbidden.iter().any(|range| remainder < range.end && range.start < end) {
        return;
    }
    // The remainder is optional, and a bad pointer is the program's own error.
    let _ = procvm::read(pid, RemoteAddr::new(duration), &mut time)
        .and_then(|()| procvm::write(pid, RemoteAddr::new(remainder), &time));
}

/// Ends the calls in progress, and checks that the deputies can take over the image's threads and signals.
pub(super) fn stop_deputies(deputy: &mut Deputy, image: &FamilyImage) -> MoveResult {
    deputy.recall()?;
    let (unmatched, unstopped) = (deputy.unmatched_threads(image), deputy.threads.unstopped());
    if !unmatched.is_empty() {
        return Err(MoveError::ThreadMismatch(unmatched));
    }
    if !unstopped.is_empty() {
        return Err(MoveError::ThreadsNotStopped(unstopped));
    }
    Ok(deputy.check_signal_queue_space(image)?)
}
