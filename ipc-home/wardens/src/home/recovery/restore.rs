//! Continues a covered family at home after its guest has been lost.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipc_home::deputy::{Deputy, Uncovered};
use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::procvm;
use machine::sys::ptrace::ERESTARTNOHAND;
use migration::back::truncated::write_pages_within_files;
use migration::travel::image::{FamilyImage, ThreadImage};

use super::RecoveryError;
use super::holders::has_active_holder;
use crate::bulk::PageSink;
use crate::control::RecallCause;
use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::home::moves::steps::CLOCK_CATCH_UP_MAX;
use crate::home::recall::AutoRecall;
use crate::{cooldown, describe};

impl HomeWarden {
    /// Gives up a silent guest before its lease expires, if the family could be recovered.
    pub(in crate::home) fn give_up_silent_guest_if_covered(&mut self) {
        let Some(guest) = self.current_guest() else { return };
        let (incarnation, silence) = (guest.incarnation, guest.link.silence_duration());
        if self.recovery.patience(silence).is_none_or(|patience| silence < patience)
            || self.handoff_state.placement().destination().is_some()
        {
            return;
        }
        // A guest that is given up in vain could still have answered.
        if self.claim_memory_for_point().is_ok() && self.family.deputy.as_mut().is_some_and(can_undo) {
            self.guests.declare_gone(incarnation);
        }
    }

    /// Lets a lost family continue at home if it is covered, and returns whether it does.
    pub(in crate::home) async fn recover(&mut self) -> bool {
        let is_enabled = self.recovery.later_points.is_some();
        let Some(guest) = self.current_guest().filter(|_| is_enabled) else { return false };
        let (incarnation, node) = (guest.incarnation, guest.node.clone());
        let age_s = match self.run_from_point().await {
            Ok(age) => age.as_secs(),
            Err(error) => {
                self.recovery.failure = Some(describe(error));
                return false;
            }
        };
        self.guests.dismiss(incarnation, self.handoff_state.placement().issued_epoch_max());
        let cause = format!("recovery from the loss of {node}, which has set it back by {age_s} s");
        let wait = self.silent_guest.take();
        self.end_wait_for_guest(wait, &format!("continues at home, after {cause}"));
        self.finish_homecoming();
        // A guest that has killed the family may do so again.
        if self.guests.last_killed.is_some_and(|(killer, _)| killer == incarnation)
            && let Err(error) = cooldown::start(self.context.wardens_dir(), self.context.pid, &cause, None)
        {
            tracing::warn!(%error, "cannot record the program's cooldown");
        }
        self.report_automatic_return(RecallCause::Need(cause.into()), true);
        self.agents.activity_watcher.notify();
        true
    }

    /// Restores the point and lets the family run. Returns the age of the point.
    async fn run_from_point(&mut self) -> Result<Duration, RecoveryError> {
        self.wait_until_restorable().await?;
        // No event is handled from here on, so the checks stay true.
        let point = self.recovery.point.take().ok_or(Uncovered::NoPoint)?;
        let deputy = self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        stop_deputies(deputy, &point.image)?;
        deputy.rewind_to_point(&point.image)?;
        // A process may have been killed at home since the point.
        let pids = point.image.processes.iter().map(|process| process.pid);
        let pids: Vec<_> = pids.filter(|pid| deputy.is_alive(pid.to_local_at_home())).collect();
        let memory = Arc::clone(self.recovery.pages.written()?);
        for home_pid in pids {
            let pid = home_pid.to_local_at_home();
            let sink = self.staging.prepare_page_target(pid, memory.plan(home_pid)?, &mut self.family)?;
            memory.read(home_pid, |runs, data| match sink.accepts(runs) {
                true => write_pages_within_files(pid, &sink.memory, runs, data),
                false => Err(io::ErrorKind::PermissionDenied.into()),
            })?;
            let threads = point.image.processes.iter().filter(|process| process.pid == home_pid);
            threads
                .flat_map(|process| &process.threads)
                .for_each(|thread| reset_time_left(pid, thread, &sink));
        }
        // This comes last, so that a recovery which fails leaves the files as they were.
        let deputy = self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        if has_active_holder(deputy) {
            return Err(Uncovered::SharedFile.into());
        }
        deputy.undo_file_changes()?;
        self.handoff_state.commit_recovery()?;
        self.family.restore_processes(point.image)?;
        Ok(point.taken_at.elapsed())
    }

    fn claim_memory_for_point(&mut self) -> Result<(), RecoveryError> {
        self.recovery.point.as_ref().ok_or(Uncovered::NoPoint)?;
        let bytes = self.recovery.pages.written()?.bytes();
        let claim = self.recovery.memory_claim.take().or_else(|| self.claim_home_memory("point", bytes));
        self.recovery.memory_claim = Some(claim.ok_or(RecoveryError::NoMemory)?);
        Ok(())
    }

    fn check_clocks_of_point(&self) -> Result<(), RecoveryError> {
        let clocks = self
            .recovery
            .point
            .as_ref()
            .and_then(|point| point.clocks)
            .zip(self.family.context.family_clocks().ok());
        let lead = clocks.map_or(Duration::ZERO, |(of_point, own)| of_point.max_lead_over(own));
        if lead.is_zero() || lead > CLOCK_CATCH_UP_MAX { Ok(()) } else { Err(RecoveryError::ClocksBehind) }
    }

    /// Waits until the point is written and home has memory for it. The deputies can be killed meanwhile.
    async fn wait_until_restorable(&mut self) -> Result<(), RecoveryError> {
        self.check_coverage()?;
        self.adoptions.on_migration(true);
        // A migration home that the loss has prevented may hold memory too.
        self.auto_recall = AutoRecall::default();
        self.staging.free_all(&mut self.family, &self.transfers);
        let started = Instant::now();
        loop {
            self.check_coverage()?;
            let Err(obstacle) = self.claim_memory_for_point().and_then(|()| self.check_clocks_of_point())
            else {
                return Ok(());
            };
            let has_sigint = |deputy: &Deputy| !deputy.threads.awaiting_signal(libc::SIGINT).is_empty();
            if started.elapsed() >= WAIT_MAX || self.family.deputy.as_ref().is_some_and(has_sigint) {
                return Err(obstacle);
            }
            self.run_until(tokio::time::sleep(POLL_INTERVAL), |_| None).await;
        }
    }

    fn check_coverage(&mut self) -> Result<(), RecoveryError> {
        self.update_recovery();
        if self.recovery.point.is_none() {
            return Err(self.recovery.uncovered_for.take().unwrap_or(Uncovered::NoPoint.into()));
        }
        if self.lost_sharer.is_some() || self.family.deputy.as_ref().is_none_or(Deputy::is_empty) {
            return Err(MoveError::FamilyEnded.into());
        }
        if self.execs.has_in_flight() {
            return Err(Uncovered::Effect("a new program").into());
        }
        if self.may_run_at_home() { Ok(()) } else { Err(RecoveryError::MayNotRunAtHome) }
    }
}

/// Returns whether the family's changes to files could be undone now. Otherwise it is no longer covered.
fn can_undo(deputy: &mut Deputy) -> bool {
    if has_active_holder(deputy) {
        deputy.coverage.end_for(Uncovered::SharedFile);
    }
    deputy.can_undo_file_changes()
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
fn stop_deputies(deputy: &mut Deputy, image: &FamilyImage) -> Result<(), MoveError> {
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

/// How long a lost family waits for home's memory or disk.
const WAIT_MAX: Duration = Duration::from_secs(600);

const POLL_INTERVAL: Duration = Duration::from_millis(200);
