//! Handles `execve` while away: the deputy executes the new program, whose image is then sent to the family's guest.

use std::collections::VecDeque;

use handoff::StateDigest;
use machine::pid::LocalPid;
use machine::sys::signal;
use migration::arrive::stub::wait_for_interrupt_stop;
use migration::back::signals;
use migration::leave::capture::{InjectionMethod, capture};
use migration::leave::deputize::turn_into_deputy;
use migration::leave::freeze::FrozenProcess;
use migration::leave::waits::Waits;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Stopped;
use migration::travel::image::ProcessImage;
use migration::travel::layout::InspectedAt;

use super::HomeWarden;
use super::departure::{memory_source, read_movable_layout};
use super::error::MoveError;
use super::replies::STEP_TIMEOUT;
use crate::control::RecallCause;
use crate::describe;
use crate::messages::{ToGuest, ToHome};

/// Processes of the family that have called `execve` and whose new program has not started yet.
#[derive(Default)]
pub(super) struct PendingExecs {
    awaiting_send: VecDeque<(LocalPid, Stopped)>,
    /// PID of the program being sent to the guest, and its transfer ID once sending has begun.
    being_sent: Option<(LocalPid, Option<u64>)>,
}

impl PendingExecs {
    pub(super) fn add(&mut self, pid: LocalPid, task: Stopped) {
        self.awaiting_send.push_back((pid, task));
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.awaiting_send.is_empty()
    }

    pub(super) fn is_sending(&self) -> bool {
        self.being_sent.is_some()
    }

    /// Returns whether this process has a new program that has not started yet.
    pub(super) fn contains(&self, pid: LocalPid) -> bool {
        self.being_sent.is_some_and(|(starting, _)| starting == pid)
            || self.awaiting_send.iter().any(|(waiting, _)| *waiting == pid)
    }

    /// Returns whether home may be waiting for this reply from a guest warden. A reply about a newly executed program
    /// must match the one being sent.
    pub(super) fn may_expect_reply(&self, reply: &ToHome) -> bool {
        match reply {
            ToHome::ProgramRuns { transfer } | ToHome::ProgramFailed { transfer, .. } => {
                self.being_sent.is_some_and(|(_, starting)| starting == Some(*transfer))
            }
            _ => true,
        }
    }
}

/// Where the new program starts running after a process of a migrated family has called `execve`.
enum StartLocation {
    AtGuest,
    /// At home, as a native process that has left the family.
    AtHome,
}

impl HomeWarden {
    /// Sends pending new programs to the family's guest. A program stays at home if it cannot be sent, or if the agent
    /// wants new programs to leave the family so that they can migrate separately.
    pub(super) async fn send_new_programs(&mut self) {
        while let Some((pid, task)) = self.execs.awaiting_send.pop_front() {
            self.execs.being_sent = Some((pid, None));
            let sent = self.send_new_program(pid, task).await;
            let transfer = self.execs.being_sent.take().and_then(|(_, transfer)| transfer);
            match sent {
                Ok(StartLocation::AtGuest) => continue,
                Ok(StartLocation::AtHome) => {
                    tracing::debug!(%pid, "the newly executed program leaves its family and stays at home")
                }
                Err(reason) => {
                    tracing::info!(
                        %pid,
                        reason = describe(&reason),
                        "the newly executed program cannot follow its family and continues at home"
                    );
                    if self.family.shared_memory().is_open_in_process(pid) {
                        let need = "shared memory used by a program that stayed at home";
                        self.auto_recall.request(RecallCause::Need(need.into()), &self.family);
                    }
                }
            }
            if let Some(guest) = self.guests.where_family_runs(&self.handoff_state) {
                guest.send(ToGuest::KillBody { pid: pid.to_home_pid_at_home(), transfer });
            }
        }
    }

    async fn send_new_program(&mut self, pid: LocalPid, task: Stopped) -> Result<StartLocation, MoveError> {
        let moving = self.current_move.is_some();
        tracing::debug!(%pid, moving, "a process of the family executed a new program");
        let ignores_trap = self.family.deputy.as_ref().is_some_and(|deputy| deputy.ignores_sigtrap(pid));
        if let Some(deputy) = &mut self.family.deputy {
            deputy.remove_process(pid);
        }
        let mut thread = wait_for_interrupt_stop(&self.family.waiter, task.resume_to_stop()?)?;
        if ignores_trap {
            thread.task = signals::ignore_sigtrap(thread.task, &self.family.waiter)?;
        }
        let mut frozen = FrozenProcess { pid, threads: vec![thread], blocked_calls: Waits::default() };
        let Some(reserved_region) = self.family.reserved_region else {
            frozen.thaw();
            return Err(MoveError::AlreadyHome);
        };
        // The first process identifies the family and this warden, so it cannot split off.
        let may_split = self.family.detaches_new_processes && pid != self.context.pid;
        if may_split && self.family.deputy.as_ref().is_some_and(|deputy| deputy.may_stay_home_after_exec(pid))
        {
            release_from_family(frozen);
            return Ok(StartLocation::AtHome);
        }
        let (image, area) = match self.start_program_at_guest(&mut frozen, reserved_region).await {
            Ok(started) => started,
            Err(reason) => {
                release_from_family(frozen);
                return Err(reason);
            }
        };
        let shadows = turn_into_deputy(frozen, &image, &area, reserved_region, &self.family.waiter);
        let deputized = shadows.map_err(MoveError::from).and_then(|shadows| match &mut self.family.deputy {
            Some(deputy) => deputy.adopt_process(&image, shadows).map_err(MoveError::from),
            None => Ok(()),
        });
        if deputized.is_err() {
            // The body already runs at the guest, so the process here must not continue. It may have exited already.
            let _ = signal::kill(pid, libc::SIGKILL);
        }
        self.replay_deferred_calls();
        deputized.map(|()| StartLocation::AtGuest)
    }

    /// Captures a newly executed program, sends it to the family's guest, and waits until it runs there.
    async fn start_program_at_guest(
        &mut self,
        frozen: &mut FrozenProcess,
        reserved_region: ReservedRegion,
    ) -> Result<(ProcessImage, RecoveryArea), MoveError> {
        let pid = frozen.pid;
        self.family.check_frozen_can_leave(frozen)?;
        let layout = read_movable_layout(pid, &InspectedAt::Home)?;
        let reserved = reserved_region.range();
        if layout.vmas.iter().any(|vma| vma.start < reserved.end && reserved.start < vma.end) {
            return Err(MoveError::ProgramInReservedRegion);
        }
        let area = RecoveryArea::find(pid)?;
        let transfer = self.transfers.next_id();
        self.execs.being_sent = Some((pid, Some(transfer)));
        let memory = vec![(memory_source(pid, Some(&area), None), layout.clone())];
        let final_pass = self.transfers.ensure_thread()?.send_final_round(transfer, memory);
        let mut image = capture(frozen, layout, InjectionMethod::Recoverable(&area), &self.family.waiter)?;
        // The guest continues the account of the previous program.
        image.resource_usage = Default::default();
        let guest =
            self.guests.where_family_runs(&self.handoff_state).ok_or(MoveError::NotAtGuest)?.incarnation;
        let (_, memory_digest) = self.wait_for_transfer(final_pass).await?;
        self.transfers.ensure_thread()?.stop_dirty_tracking();
        let digest = memory_digest.finish_with(&image).map(StateDigest)?;
        self.guests.send(guest, ToGuest::NewProgram { image: Box::new(image.clone()), transfer, digest })?;
        self.wait_for_message(guest, STEP_TIMEOUT, move |message| match message {
            ToHome::ProgramRuns { transfer: id } if *id == transfer => Some(Ok(())),
            ToHome::ProgramFailed { transfer: id, reason } if *id == transfer => {
                Some(Err(MoveError::GuestFailed(reason.clone())))
            }
            _ => None,
        })
        .await?;
        Ok((image, area))
    }
}

/// Detaches from a frozen process whose newly executed program stays at home, so that it runs natively outside the
/// family.
fn release_from_family(frozen: FrozenProcess) {
    for thread in &frozen.threads {
        let _ = thread.task.set_options(machine::sys::ptrace::BASE_PTRACE_OPTIONS);
    }
    frozen.thaw();
}
