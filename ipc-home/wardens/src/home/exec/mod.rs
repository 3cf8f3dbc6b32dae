//! Handles `execve` while away: the deputy executes the new program and [loads its libraries](self::loading), and its
//! image is then sent to the family's guest.
//!
//! The process at home stays unchanged until the guest reports that the program runs, and the calls of the new body
//! wait for that report. Until then the program can therefore still start at home instead.

mod adoption;
mod loading;
mod pending;

pub(super) use self::pending::PendingExecs;

use handoff::StateDigest;
use machine::pid::LocalPid;
use machine::procfs::{self, StoppedProcess};
use migration::arrive::stub::wait_for_interrupt_stop;
use migration::back::signals;
use migration::leave::capture::capture_new_program;
use migration::leave::deputize::turn_into_deputy;
use migration::leave::freeze::{FrozenProcess, FrozenThread};
use migration::leave::loading::LoadedProgram;
use migration::leave::waits::Waits;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{STOP_TIMEOUT, Stopped};
use migration::travel::layout::{self, InspectedAt};
use migration::travel::program::ProgramImage;
use migration::vdso::Vdso;
use tokio::time::Instant;

use self::pending::{NewProgram, Progress, SentProgram};
use super::HomeWarden;
use super::error::MoveError;
use super::moves::departure::require_movable;
use crate::control::RecallCause;
use crate::messages::ToGuest;
use crate::{describe, failpoints};

impl HomeWarden {
    /// Handles a deputy that is stopped after a successful `execve`.
    pub(super) fn on_exec(&mut self, pid: LocalPid, task: Stopped) {
        // A migration would wait for the loading, and a program that leaves its family needs no help.
        let should_load = self.current_move.is_none()
            && !self.family.detaches_after_exec(pid)
            && self.family.may_load_at_home(pid);
        self.execs.add(pid, task, should_load);
        self.adoptions.gate.retire(pid.get());
    }

    /// Lets the programs that are loading their libraries continue at home, after the family's bodies were lost.
    pub(super) async fn release_loading_programs(&mut self) {
        let is_done = |home: &mut HomeWarden| home.execs.loading.is_empty().then_some(());
        self.run_until_deadline(Instant::now() + STOP_TIMEOUT, is_done).await;
        self.send_new_programs(|_| false).await;
    }

    /// Sends pending new programs to the family's guest, and returns once each has started. A program stays at home if
    /// it cannot be sent, or if the agent wants new programs to leave the family so that they can migrate separately.
    ///
    /// While `has_other_work` holds, further programs keep waiting, and this returns once none is in flight. A family
    /// whose programs overlap would otherwise keep the warden here indefinitely.
    pub(super) async fn send_new_programs(&mut self, has_other_work: impl Fn(&HomeWarden) -> bool) {
        let may_send = |home: &HomeWarden| home.execs.can_send_next() && !has_other_work(home);
        loop {
            while may_send(self) {
                self.announce_next_program().await;
                let Some((pid, program)) = self.execs.awaiting_send.pop_front() else {
                    self.start_next_adoption();
                    // The connection sends only when this task yields.
                    tokio::task::yield_now().await;
                    continue;
                };
                if let Err(reason) = self.send_new_program(pid, program) {
                    self.on_program_not_at_guest(pid, &reason);
                }
            }
            // Only the oldest program's deadline counts, because the others are behind it on the same stream.
            let Some((_, oldest)) = self.execs.in_flight.first() else { return };
            let (deadline, timeout) = (oldest.sent_at + oldest.timeout(), oldest.timeout());
            let oldest_id = oldest.id;
            let check = |home: &mut HomeWarden| {
                let progress = home.execs.poll(oldest_id, &home.handoff_state, &mut home.guests.replies);
                progress.or_else(|| may_send(home).then_some(Progress::CanSendNext))
            };
            match self.run_until_deadline(deadline, check).await {
                Some(Progress::Settled(index, outcome)) => self.settle_program(index, outcome),
                Some(Progress::CanSendNext | Progress::OldestExited) => {}
                None => self.settle_program(0, Err(MoveError::NoAnswer(timeout))),
            }
        }
    }

    /// Lets the guest start the process for the next program while home captures that program. No event may be handled
    /// until it has been sent or its body has been given up.
    async fn announce_next_program(&self) {
        // Otherwise the program probably stays at home, or the guest is busy anyway.
        let is_useful = !self.family.detaches_new_processes
            && self.current_move.is_none()
            && self.execs.in_flight.is_empty();
        if is_useful
            && let Some((pid, _)) = self.execs.awaiting_send.front()
            && let Some(guest) = self.guests.where_family_runs(&self.handoff_state)
        {
            guest.send(ToGuest::ExpectProgram { pid: pid.to_home_pid_at_home() });
            // The connection sends only when this task yields.
            tokio::task::yield_now().await;
        }
    }

    /// Sends a program to the guest, or lets it run at home if the agent wants that. An error also leaves it there.
    fn send_new_program(&mut self, pid: LocalPid, program: NewProgram) -> Result<(), MoveError> {
        let moving = self.current_move.is_some();
        tracing::debug!(%pid, moving, "a process of the family executed a new program");
        let ignores_trap = self.family.deputy.as_ref().is_some_and(|deputy| deputy.ignores_sigtrap(pid));
        if let Some(deputy) = &mut self.family.deputy {
            deputy.remove_process(pid);
        }
        self.family.update_sharer_record();
        let (mut thread, is_capturable, restored_pages) = match program {
            NewProgram::Executed(task) => {
                (wait_for_interrupt_stop(&self.family.waiter, task.resume_to_stop()?)?, true, Vec::new())
            }
            NewProgram::Loaded(LoadedProgram { task, is_capturable, restored_pages }) => {
                (FrozenThread { task, signal: None }, is_capturable, restored_pages)
            }
        };
        if ignores_trap {
            thread.task = signals::ignore_sigtrap(thread.task, &self.family.waiter)?;
        }
        let frozen = FrozenProcess { pid, threads: vec![thread], blocked_calls: Waits::default() };
        let Some(reserved_region) = self.family.reserved_region else {
            frozen.thaw();
            return Err(MoveError::AlreadyHome);
        };
        if !is_capturable {
            release_from_family(frozen);
            return Err(MoveError::ProgramNotCapturable);
        }
        if self.family.detaches_after_exec(pid) {
            release_from_family(frozen);
            tracing::debug!(%pid, "the newly executed program leaves its family and stays at home");
            self.kill_body(pid);
            return Ok(());
        }
        match self.capture_and_send_program(&frozen, reserved_region, ignores_trap, restored_pages) {
            Ok(sent) => {
                self.execs.in_flight.push((frozen, sent));
                Ok(())
            }
            Err(reason) => {
                release_from_family(frozen);
                Err(reason)
            }
        }
    }

    /// Checks that a newly executed program may leave home, and sends it to the family's guest. `has_injected_code`
    /// says whether a call has been injected into it. The `excluded` pages are not sent.
    fn capture_and_send_program(
        &mut self,
        frozen: &FrozenProcess,
        reserved_region: ReservedRegion,
        has_injected_code: bool,
        mut excluded: Vec<u64>,
    ) -> Result<SentProgram, MoveError> {
        let pid = frozen.pid;
        let state = StoppedProcess::read(pid).ok_or(MoveError::ProcessExited)?;
        self.family.check_new_program_can_leave(pid, &state)?;
        let mappings = procfs::maps_with_flags(pid)?;
        let layout = require_movable(layout::from_mappings(pid, mappings, &InspectedAt::Home)?)?;
        if layout.vmas.iter().any(|vma| reserved_region.overlaps(vma.start..vma.end)) {
            return Err(MoveError::ProgramInReservedRegion);
        }
        let has_call_site = Vdso::from_mappings(&layout.special_vmas).syscall_address().is_some();
        let recovery_area =
            (has_injected_code || !has_call_site).then(|| RecoveryArea::find(pid)).transpose()?;
        let image = capture_new_program(frozen, &state, layout)?;
        excluded.extend(recovery_area.iter().flat_map(RecoveryArea::dirtied_pages));
        let program = Box::new(ProgramImage::read(pid, image.clone(), excluded)?);
        let (digest, bytes) = (StateDigest(program.digest()?), program.content.len());
        let contents = self.family.page_source().describe_mappings(pid);
        let guest = self.guests.where_family_runs(&self.handoff_state).ok_or(MoveError::NotAtGuest)?;
        self.execs.last_id += 1;
        let id = self.execs.last_id;
        failpoints::trigger_if_set("home", "send program");
        guest.send_large(ToGuest::NewProgram { id, program, digest, contents })?;
        let (guest, sent_at) = (guest.incarnation, Instant::now());
        Ok(SentProgram { id, guest, image, recovery_area, reserved_region, bytes, sent_at, adoption: None })
    }

    /// Turns the process of a program in flight into a deputy if the program runs at the guest. Otherwise starts the
    /// program at home.
    fn settle_program(&mut self, index: usize, outcome: Result<(), MoveError>) {
        let (frozen, mut sent) = self.execs.in_flight.remove(index);
        if let Some((request, _locks)) = sent.adoption.take() {
            return self.settle_adoption(frozen, &sent, request, outcome);
        }
        let pid = frozen.pid;
        let deputized = match outcome {
            Ok(()) => self.deputize_program(frozen, &sent),
            Err(reason) => {
                release_from_family(frozen);
                Err(reason)
            }
        };
        if let Err(reason) = deputized {
            self.on_program_not_at_guest(pid, &reason);
        }
        self.replay_deferred_calls();
    }

    fn deputize_program(&mut self, frozen: FrozenProcess, sent: &SentProgram) -> Result<(), MoveError> {
        let (pid, image, area) = (frozen.pid, &sent.image, sent.recovery_area.as_ref());
        let shadows = turn_into_deputy(frozen, image, area, sent.reserved_region, &self.family.waiter);
        let deputized = shadows.map_err(MoveError::from).and_then(|shadows| match &mut self.family.deputy {
            Some(deputy) => deputy.adopt_process(image, shadows).map_err(MoveError::from),
            None => Ok(()),
        });
        if let Err(error) = &deputized {
            // The body already runs at the guest, so the process here must not continue.
            if let Some(reason) = self.family.kill_failed_deputies(&[pid], error) {
                self.on_sharer_lost(&reason.into());
            }
        }
        deputized
    }

    fn on_program_not_at_guest(&mut self, pid: LocalPid, reason: &MoveError) {
        tracing::info!(
            %pid,
            reason = describe(reason),
            "the newly executed program cannot follow its family and continues at home"
        );
        if pid == self.context.pid {
            // This warden has the socket that the process needs for its next migration.
            self.adoptions.gate.close();
        }
        let is_reaped = self.family.waiter.has_saved_event(pid);
        let mark = self.context.away_mark();
        if !is_reaped && mark.exists() {
            // The task's time limit stands still from now on, so all of it must wait.
            mark.stop_process(pid.get());
            self.auto_recall
                .request(RecallCause::Need("a program that can run only there".into()), &self.family);
        }
        if !is_reaped && self.family.shared_memory().is_open_in_process(pid) {
            let need = "shared memory used by a program that stayed at home";
            self.auto_recall.request(RecallCause::Need(need.into()), &self.family);
        }
        self.kill_body(pid);
    }

    /// Asks the guest to kill the body of a process whose new program stays at home.
    fn kill_body(&self, pid: LocalPid) {
        if let Some(guest) = self.guests.where_family_runs(&self.handoff_state) {
            guest.send(ToGuest::KillBody { pid: pid.to_home_pid_at_home() });
        }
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
