//! The signal stops and job control stops of shadow threads, and the signal actions of deputies.

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{ERESTARTNOHAND, Registers, ResumeMode, SigInfo};
use machine::sys::signal::{CORE_DUMP_SIGNALS, IGNORED_BY_DEFAULT, in_set, tgkill};
use machine::sys::wait::Event;
use migration::arrive::restorer::ProcessRestorer;
use migration::leave::deputize::deputy_sigaction;
use migration::process::short_count::ShortCount;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::SignalAction;
use rustix::process::Resource;

use super::stops::StopContext;
use super::{DeputyMemory, EINTR_RESULT, Shadow, ShadowState};
use crate::deputy::TraceResult;
use crate::deputy::calls::work::Call;
use crate::deputy::descriptors::file_class;
use crate::deputy::threads::Thread;
use crate::protocol::FileClass;
use crate::syscall::at_home::may_fail_with_eintr_on_stop;
use crate::syscall::transfers::{Payload, Transfer, TransferKind};

/// How a signal that reached a deputy is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SignalDelivery {
    /// The signal was forwarded to the body.
    ForwardedToBody,
    /// Home's kernel applies the default action of this signal; 0 suppresses the signal.
    DefaultAction(i32),
}

impl Shadow {
    /// Hides an ignored signal from a call. Natively such a signal interrupts nothing, but it does interrupt a traced
    /// thread, so a call that returned EINTR is restarted.
    pub(super) fn hide_ignored_signal(&self, task: &Stopped, signal: i32, call: &Call, action: SignalAction) {
        let ignored = in_set(IGNORED_BY_DEFAULT, signal) || action.is_ignored();
        let Ok(registers) = task.registers() else { return };
        let got_eintr =
            registers.rax.cast_signed() == EINTR_RESULT && may_fail_with_eintr_on_stop(u64::from(call.nr));
        if ignored && got_eintr && registers.rip != self.tracer.reserved_region.code_address() {
            let mut restarted = call.with_remaining_timeout(registers);
            restarted.rax = ERESTARTNOHAND.cast_unsigned();
            // If the thread has died, its exit is reported separately.
            let _ = task.set_registers(&restarted);
        }
    }

    /// Notes whether the signal that another thread has taken can have ended this one's transfer.
    fn on_signal_of_sibling(&mut self, pid: LocalPid) {
        let ShadowState::InCall(task, call) = &mut self.state else { return };
        let transfer =
            call.placed.as_ref().and_then(|placed| Transfer::of_call(call.nr.into(), &placed.args));
        let may_be_cut = transfer.is_some_and(|transfer| transfer.kind != TransferKind::Read);
        let sleeps = may_be_cut.then(|| procfs::voluntary_switches(pid, task.tid())).flatten();
        let is_asleep = || procfs::state_letter(&task.tid().to_string()).is_ok_and(|state| state == 'S');
        call.sleeps_at_signal = sleeps.filter(|_| !is_asleep());
    }

    /// Returns whether the thread has taken a signal whose stop has not been handled yet.
    fn has_unreported_signal(&self) -> bool {
        let stop = || Running::attached(self.tid).stopped().signal_info();
        !self.is_parked() && stop().is_ok_and(|info| info.signo() != libc::SIGTRAP)
    }

    /// Makes a parked thread install the deputy's counterpart of one of the program's signal actions.
    pub(crate) fn set_sigaction(
        &mut self,
        memory: &DeputyMemory,
        signal: i32,
        action: SignalAction,
    ) -> TraceResult {
        let task = self.take_parked()?;
        let memory = memory.proc_mem.try_clone().map_err(|_| TraceError::Died(task.tid()))?;
        let mask = task.signal_mask()?;
        let remote = self.tracer.syscall_injector(task)?;
        let mut restorer = ProcessRestorer { remote, memory, reserved_region: self.tracer.reserved_region };
        if restorer.set_sigaction(signal, deputy_sigaction(signal, action)).is_err() {
            tracing::debug!(signal, "cannot mirror a signal action to the deputy");
        }
        let task = restorer.remote.into_thread()?;
        task.set_signal_mask(mask)?;
        self.state = ShadowState::Parked(task);
        Ok(())
    }
}

impl Thread {
    /// Hides a signal that has woken this thread and that another one has taken, so that the call has returned without a
    /// stop. Natively an ignored signal wakes no thread. Returns whether the thread is set up to make the call again.
    pub(super) fn hide_taken_signal(
        &self,
        cx: &mut StopContext<'_>,
        task: &Stopped,
        call: &mut Call,
        registers: Registers,
    ) -> bool {
        let (nr, result) = (u64::from(call.nr), registers.rax.cast_signed());
        let is_interrupted = result == EINTR_RESULT && may_fail_with_eintr_on_stop(nr);
        // Reading the vectors of every small write would slow it down.
        let may_be_partial = |transfer: Transfer| match transfer.kind {
            TransferKind::Write if transfer.payload != Payload::Buffer => {
                call.placed.as_ref().is_some_and(|placed| placed.input.len() > WHOLE_WRITE_BYTES)
            }
            kind => kind != TransferKind::Read,
        };
        let may_be_short =
            result > 0 && Transfer::of_call(nr, &registers.arguments()).is_some_and(may_be_partial);
        if !is_interrupted && !may_be_short
            || self.shadow.is_aborting_call
            || call.was_job_stopped
            || call.is_past_deadline
            || cx.threads.of_process_mut(self.pid).next().is_none()
        {
            return false;
        }
        if may_be_short {
            let in_call = Registers { orig_rax: nr, ..registers };
            let mut siblings = cx.threads.of_process_mut(self.pid);
            // A timeout, or a message with descriptors, ends a transfer early too. A thread that a signal has woken
            // has not slept again, except in this stop.
            let sleeps = call
                .sleeps_at_signal
                .and_then(|then| Some((then, procfs::voluntary_switches(self.pid, task.tid())?)));
            if sleeps.is_some_and(|(then, now)| now <= then + 1)
                || siblings.any(|other| other.shadow.has_unreported_signal())
            {
                call.record_deadline(self.pid);
                call.is_cut_short |= call.deadline.is_none_or(|deadline| !deadline.left().is_zero())
                    && ShortCount::detect(self.pid, &in_call) == Some(ShortCount::Continue);
            }
            return false;
        }
        // A FUSE server can reply with EINTR.
        if Transfer::of_call(nr, &registers.arguments()).is_some()
            && file_class(self.pid, call.first_arg) == FileClass::Regular
        {
            return false;
        }
        call.record_deadline(self.pid);
        let rip = self.shadow.tracer.reserved_region.code_address();
        task.set_registers(&Registers { rax: nr, rip, ..call.with_remaining_timeout(registers) }).is_ok()
    }

    /// Handles a signal-delivery-stop of a shadow thread.
    pub(super) fn on_signal(
        &mut self,
        cx: &mut StopContext<'_>,
        task: &Stopped,
        signal: i32,
    ) -> SignalDelivery {
        cx.threads.of_process_mut(self.pid).for_each(|other| other.shadow.on_signal_of_sibling(self.pid));
        let action = cx.processes.signal_action(self.pid, signal);
        // The trap after each call resets an ignored SIGTRAP to its default action, so emulate SIG_IGN here.
        if signal == libc::SIGTRAP && action.is_ignored() {
            return SignalDelivery::DefaultAction(0);
        }
        // A core dump of the deputy would lack the program's memory. Forward the signal, so that the body comes home
        // with it pending.
        let may_dump_core =
            action.handler == 0 && !self.shadow.is_dying && cx.processes.can_come_home(self.pid, cx.policy);
        let is_forwarded = action.is_caught() || may_dump_core && would_dump_core(self.pid, signal);
        if !is_forwarded {
            // A child may have inherited the placeholder for a handler that its parent has just removed.
            return SignalDelivery::DefaultAction(if in_set(IGNORED_BY_DEFAULT, signal) {
                0
            } else {
                signal
            });
        }
        let Ok(info) = task.signal_info() else { return SignalDelivery::DefaultAction(signal) };
        self.signals.forward(cx.effects, info.0.to_vec());
        SignalDelivery::ForwardedToBody
    }

    /// Handles a job control stop with PTRACE_LISTEN. Parked threads must join it too, because a group-stop is
    /// complete, and reported to the parent, only when all threads have stopped.
    pub(super) fn enter_group_stop(
        &mut self,
        cx: &mut StopContext<'_>,
        task: Stopped,
        call: Option<Call>,
    ) -> ShadowState {
        self.on_job_control_stop(cx);
        task.resume(ResumeMode::Listen, 0).map_or(ShadowState::Lost, |task| match call {
            None => ShadowState::Idle(task),
            Some(call) => ShadowState::InCall(task, Call { was_job_stopped: true, ..call }),
        })
    }

    /// Notifies the body of a job control stop, and makes the parked threads of the process join the group-stop.
    pub(super) fn on_job_control_stop(&mut self, cx: &mut StopContext<'_>) {
        // During a recall the threads must stay parked. The group-stop completes when they are detached.
        if self.signals.on_job_stopped(cx.effects) && !cx.threads.is_recalled() {
            let siblings = cx.threads.of_process_mut(self.pid);
            siblings.filter(|other| other.shadow.is_parked()).for_each(|other| other.shadow.make_idle());
        }
        // A migration of the stopped process would wait for them.
        self.calls.cancel_accesses(cx.effects);
    }

    /// Updates the job control state from the result of `PTRACE_INTERRUPT`, which is reported as a group-stop while the
    /// process is stopped and as SIGTRAP after SIGCONT.
    pub(super) fn update_job_control(&mut self, cx: &mut StopContext<'_>, stop: Event) {
        match stop {
            Event::Stop(libc::SIGTRAP) => self.signals.on_job_continued(cx.effects),
            Event::Stop(_) => self.on_job_control_stop(cx),
            _ => {}
        }
    }

    /// Forwards or holds a signal that is meant for the program. Returns the signal that the kernel must deliver, or 0.
    pub(super) fn pass_on_signal(&mut self, cx: &mut StopContext<'_>, task: &Stopped, info: &SigInfo) -> i32 {
        let signal = info.signo();
        if signal == libc::SIGTRAP && info.code() == libc::SI_KERNEL {
            return 0;
        }
        if cx.threads.is_recalled() {
            cx.threads.hold_signal_if_any(task, Event::Signal(signal));
            return 0;
        }
        match self.on_signal(cx, task, signal) {
            SignalDelivery::ForwardedToBody => 0,
            SignalDelivery::DefaultAction(signal) => signal,
        }
    }

    /// Handles the trap that ends an access or a write. The kernel merges it with a SIGTRAP that is pending for the thread.
    pub(super) fn pass_on_trap(&mut self, cx: &mut StopContext<'_>, task: &Stopped, info: &SigInfo) {
        if self.pass_on_signal(cx, task, info) != 0 {
            // This fails only if the thread has died.
            let _ = tgkill(self.pid, task.tid(), libc::SIGTRAP);
        }
    }
}

/// Returns whether the default action of a signal would dump core for this process.
fn would_dump_core(pid: LocalPid, signal: i32) -> bool {
    in_set(CORE_DUMP_SIGNALS, signal)
        && procfs::resource_limit(pid, Resource::Core).is_some_and(|limit| limit.current != Some(0))
}

/// A pipe or a socket takes a write of this size at once.
const WHOLE_WRITE_BYTES: usize = 2048;
