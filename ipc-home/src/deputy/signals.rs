//! Signals at home: default actions are left to home's kernel, caught ones go to the body.

use bytes::Bytes;
use machine::procfs;
use machine::sys::ptrace::{RESTART_ALWAYS, RESTART_WITHOUT_HANDLER, Registers, Resume, SigInfo};
use machine::sys::signal::{DUMPED_AT_HOME, IGNORED_BY_DEFAULT, is_in};
use migration::back::signals::{has_queue_space, real_time_set};
use migration::process::tracee::Stopped;
use migration::travel::image::{FamilyImage, ProcessImage, SignalAction};

use super::Deputy;
use super::descriptors::file_class;
use super::restart::restart_code_for_signal;
use super::state::{Effect, ShadowState, Thread};
use super::work::Call;
use crate::protocol::{FileClass, ToBody};
use crate::syscall::at_home::may_fail_with_eintr_on_stop;

/// How a signal that reached a deputy is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The signal was forwarded to the body.
    Forwarded,
    /// Home's kernel applies the default action of this signal; 0 suppresses the signal.
    Kernel(i32),
}

/// The error for a family whose pending signals do not fit into its user's signal queue at home.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("its queue of signals is nearly full (ulimit -i); try again when it has handled them")]
pub struct SignalQueueFull;

impl Deputy {
    /// Handles a signal-delivery-stop of a shadow thread.
    pub(super) fn on_signal(&mut self, thread: &mut Thread, task: &Stopped, signal: i32) -> Delivery {
        let action = self.processes.get(&thread.pid).and_then(|home| home.actions.get(&signal));
        let caught = action.is_some_and(SignalAction::is_caught);
        // The trap after each call resets an ignored SIGTRAP to its default action, so emulate SIG_IGN here.
        if signal == libc::SIGTRAP && action.is_some_and(SignalAction::is_ignored) {
            return Delivery::Kernel(0);
        }
        // A core dump of the deputy would lack the program's memory. Forward the signal, so that the body comes home
        // with it pending.
        let is_default = action.is_none_or(|action| action.handler == 0);
        let dumps_core = || {
            is_default
                && !thread.is_dying
                && self.can_come_home(thread.pid)
                && would_dump_core(thread.pid, signal)
        };
        if !caught && !dumps_core() {
            // A child may have inherited the placeholder for a handler that its parent has just removed.
            return Delivery::Kernel(if is_in(IGNORED_BY_DEFAULT, signal) { 0 } else { signal });
        }
        let Ok(info) = task.signal_info() else { return Delivery::Kernel(signal) };
        self.forward_signal(thread, task.tid(), info.0.to_vec());
        Delivery::Forwarded
    }

    /// Sends a signal to the body, and keeps it until the body acknowledges it.
    pub(super) fn forward_signal(&mut self, thread: &mut Thread, tid: u32, info: Vec<u8>) {
        thread.signals += 1;
        let number = thread.signals;
        thread.unacked_signals.push_back((number, info.clone()));
        let message = ToBody::Signal { number, info };
        self.effects.push_back(Effect::Send { tid, message, tail: Bytes::new() });
    }

    /// Resends the job control state and all unacknowledged signals to a body thread that has connected or reconnected.
    pub fn resend_signals(&mut self, tid: u32) {
        let Some(thread) = self.threads.get(&tid) else { return };
        if thread.job_stopped {
            self.effects.push_back(Effect::Send { tid, message: ToBody::Stop, tail: Bytes::new() });
        }
        for (number, info) in &thread.unacked_signals {
            let message = ToBody::Signal { number: *number, info: info.clone() };
            self.effects.push_back(Effect::Send { tid, message, tail: Bytes::new() });
        }
    }

    /// Checks that home can queue the signals that a returning family brings. The family would be killed if one could
    /// not be queued.
    ///
    /// # Errors
    /// Fails if they would exceed `RLIMIT_SIGPENDING`.
    pub fn check_signal_queue_space(&self, family: &FamilyImage) -> Result<(), SignalQueueFull> {
        let unacknowledged =
            self.threads.values().flat_map(|thread| &thread.unacked_signals).map(|(_, info)| info);
        let captured = family.processes.iter().flat_map(|process| {
            process.threads.iter().flat_map(|thread| &thread.pending).chain(&process.pending)
        });
        let all = captured.chain(unacknowledged).chain(self.held_signals.values().flatten());
        let count = all.filter(|info| real_time_set([*info]) != 0).count();
        // The limit is per user. A process that has exited needs no space.
        if count > 0 && self.pids().any(|pid| has_queue_space(pid, count).is_ok_and(|has_space| !has_space)) {
            return Err(SignalQueueFull);
        }
        Ok(())
    }

    /// Adds the unacknowledged signals, and those held since the recall, to the pending signals in the image.
    pub fn move_signals_to_image(&mut self, image: &mut ProcessImage) {
        // Drop the SIGSTOP and SIGCONT with which a guest warden mirrors home's job control. Their sender is 0, because
        // a body cannot see the warden.
        let is_mirrored = |info: SigInfo| {
            matches!(
                (info.signo(), info.code(), info.sender()),
                (libc::SIGSTOP | libc::SIGCONT, libc::SI_USER, 0)
            )
        };
        image.pending.retain(|info| SigInfo::from_bytes(info).is_some_and(|info| !is_mirrored(info)));
        self.keep_ignored_trap(image.pid, &mut image.actions);
        let is_single_threaded = image.threads.len() == 1;
        for thread in &mut image.threads {
            let unacknowledged = self
                .threads
                .get_mut(&thread.tid)
                .into_iter()
                .flat_map(|shadow| shadow.unacked_signals.drain(..));
            for info in unacknowledged
                .map(|(_, info)| info)
                .chain(self.held_signals.remove(&thread.tid).unwrap_or_default())
            {
                // Use the same queue that a guest would have chosen.
                let is_for_process = SigInfo::from_bytes(&info).is_some_and(|info| info.is_for_process());
                if is_single_threaded && is_for_process { &mut image.pending } else { &mut thread.pending }
                    .push(info);
            }
        }
    }

    /// Adds an ignored SIGTRAP to the captured actions of a body: homing's own traps reset it to the default in a guest's kernel.
    pub(super) fn keep_ignored_trap(&self, pid: u32, actions: &mut Vec<(i32, SignalAction)>) {
        let trap_action = self.processes.get(&pid).and_then(|home| home.actions.get(&libc::SIGTRAP));
        let is_missing = actions.iter().all(|(signal, _)| *signal != libc::SIGTRAP);
        actions.extend(
            trap_action
                .filter(|action| is_missing && action.is_ignored())
                .map(|action| (libc::SIGTRAP, *action)),
        );
    }

    /// Returns whether this process's program ignores SIGTRAP. The deputy's action in the kernel does not reflect that.
    #[must_use]
    pub fn ignores_trap(&self, pid: u32) -> bool {
        let action = self.processes.get(&pid).and_then(|home| home.actions.get(&libc::SIGTRAP));
        action.is_some_and(SignalAction::is_ignored)
    }

    /// Hides an ignored signal from a call. Natively such a signal interrupts nothing, but it does interrupt a traced
    /// thread, so a call that returned EINTR is restarted.
    pub(super) fn hide_ignored_signal(&self, task: &Stopped, signal: i32, call: &Call, pid: u32) {
        let action = self.processes.get(&pid).and_then(|home| home.actions.get(&signal));
        let ignored = is_in(IGNORED_BY_DEFAULT, signal) || action.is_some_and(SignalAction::is_ignored);
        let Ok(registers) = task.registers() else { return };
        let got_eintr =
            registers.rax.cast_signed() == INTERRUPTED && may_fail_with_eintr_on_stop(u64::from(call.nr));
        if ignored && got_eintr && registers.rip != self.reserved_region.code() {
            let restarted = Registers {
                rax: RESTART_WITHOUT_HANDLER.cast_unsigned(),
                ..call.with_remaining_timeout(registers)
            };
            // If the thread has died, its exit is reported separately.
            let _ = task.set_registers(&restarted);
        }
    }

    /// Handles a job control stop with PTRACE_LISTEN. Parked threads must join it too, because a group-stop is
    /// complete, and reported to the parent, only when all threads have stopped.
    pub(super) fn listen(&mut self, thread: &mut Thread, task: Stopped, call: Option<Call>) -> ShadowState {
        self.stopped_by_job_control(thread, task.tid());
        task.resume(Resume::Listen, 0).map_or(ShadowState::Lost, |task| match call {
            None => ShadowState::Idle(task),
            Some(call) => ShadowState::Calling(task, call),
        })
    }

    pub(super) fn stopped_by_job_control(&mut self, thread: &mut Thread, tid: u32) {
        if std::mem::replace(&mut thread.job_stopped, true) {
            return;
        }
        self.effects.push_back(Effect::Send { tid, message: ToBody::Stop, tail: Bytes::new() });
        if self.recalled {
            // During a recall the threads must stay parked. The group-stop completes when they are detached.
            return;
        }
        let parked: Vec<u32> = self
            .threads
            .iter()
            .filter(|(_, other)| other.pid == thread.pid && matches!(other.state, ShadowState::Parked(_)))
            .map(|(tid, _)| *tid)
            .collect();
        for tid in parked {
            self.make_idle(tid);
        }
    }

    /// Aborts a call that was in progress during a migration, because a signal handler is about to run on the guest.
    pub(super) fn abort_call(&mut self, tid: u32, seq: u64) {
        let Some(mut thread) = self.threads.remove(&tid) else { return };
        match (&thread.state, thread.replies.get(seq)) {
            (_, Some((message, tail))) => {
                let (message, tail) = (message.clone(), tail.clone());
                self.effects.push_back(Effect::Send { tid, message, tail });
            }
            (ShadowState::Calling(task, call), None) if call.seq == seq => {
                thread.aborting_call = task.interrupt().is_ok();
            }
            _ => {
                thread.queue.retain(|work| work.call().is_none_or(|(queued, ..)| queued != seq));
                self.reply(&mut thread, tid, seq, RESTART_ALWAYS, FileClass::Other, Bytes::new());
            }
        }
        self.threads.insert(tid, thread);
    }

    /// Completes a call with the result in the thread's registers. The call has returned, or was interrupted by a
    /// signal or a recall.
    pub(super) fn complete_call(&mut self, thread: &mut Thread, task: Stopped, call: Call) -> ShadowState {
        let Ok(registers) = task.registers() else { return ShadowState::Lost };
        self.complete_call_with(thread, task, call, &registers)
    }

    /// Like `complete_call`, with the registers already read.
    pub(super) fn complete_call_with(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        call: Call,
        registers: &Registers,
    ) -> ShadowState {
        thread.aborting_call = false;
        // Stopped before its first instruction: nothing was executed, so the body must issue it again.
        let not_started = registers.rip == self.reserved_region.code();
        let result = if not_started {
            restart_code_for_signal(call.nr, call.issue, || file_class(thread.pid, call.first_arg))
        } else {
            call.or_timeout(registers.rax.cast_signed())
        };
        let Ok(task) = self.substitute_maps_file(thread, task, call.nr, result) else {
            return ShadowState::Lost;
        };
        self.finish_call(thread, task.tid(), call, result);
        thread.park(task)
    }
}

/// Returns whether the default action of a signal would dump core for this process.
fn would_dump_core(pid: u32, signal: i32) -> bool {
    let soft_limit = || {
        let limits = procfs::read_text(format!("/proc/{pid}/limits")).ok()?;
        let line = limits.lines().find_map(|line| line.strip_prefix("Max core file size"))?;
        line.split_whitespace().next().map(str::to_owned)
    };
    is_in(DUMPED_AT_HOME, signal) && soft_limit().is_some_and(|limit| limit != "0")
}

const INTERRUPTED: i64 = -(libc::EINTR as i64);
