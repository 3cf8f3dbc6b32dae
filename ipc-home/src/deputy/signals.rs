//! Signals at home: default actions are left to home's kernel, caught ones go to the body.

use crate::syscall::at_home::leaks_interruption;
use bytes::Bytes;
use migration::back::signals::{have_room, real_time};
use migration::process::tracee::Stopped;
use migration::procfs;
use migration::sys::ptrace::{RESTART_ALWAYS, RESTART_WITHOUT_HANDLER, Registers, Resume, SigInfo};
use migration::sys::signal::{DUMPED_AT_HOME, IGNORED_BY_DEFAULT, is_in};
use migration::travel::image::{FamilyImage, ProcessImage, SignalAction};

use super::Deputy;
use super::descriptors::file_class;
use super::restart::interrupted_before;
use super::state::{Effect, Shadow, Thread};
use super::work::Call;
use crate::protocol::{FileClass, ToBody};

/// How a signal that reached a deputy is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// The signal was forwarded to the body.
    Forwarded,
    /// Home's kernel applies the default action of this signal; 0 suppresses the signal.
    Kernel(i32),
}

impl Deputy {
    /// Handles a signal-delivery-stop of a shadow thread.
    pub(super) fn on_signal(&mut self, thread: &mut Thread, task: &Stopped, signal: i32) -> Delivery {
        let action = self.processes.get(&thread.pid).and_then(|home| home.actions.get(&signal));
        let caught = action.is_some_and(|action| action.handler > IGNORE);
        // The trap after each call resets an ignored SIGTRAP to its default action, so emulate SIG_IGN here.
        if signal == libc::SIGTRAP && action.is_some_and(|action| action.handler == IGNORE) {
            return Delivery::Kernel(0);
        }
        // A core dump of the deputy would lack the program's memory. Forward the signal, so that the body comes home
        // with it pending.
        let is_default = action.is_none_or(|action| action.handler == 0);
        let dumps_core = || {
            is_default
                && !thread.is_dying
                && self.can_come_home(thread.pid)
                && leaves_core(thread.pid, signal)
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
        thread.unheard.push_back((number, info.clone()));
        let message = ToBody::Signal { number, info };
        self.effects.push_back(Effect::Send { tid, message, tail: Bytes::new() });
    }

    /// Resends the job control state and all unacknowledged signals to a body thread that has connected or reconnected.
    pub fn tell_again(&mut self, tid: u32) {
        let Some(thread) = self.threads.get(&tid) else { return };
        if thread.job_stopped {
            self.effects.push_back(Effect::Send { tid, message: ToBody::Stop, tail: Bytes::new() });
        }
        for (number, info) in &thread.unheard {
            let message = ToBody::Signal { number: *number, info: info.clone() };
            self.effects.push_back(Effect::Send { tid, message, tail: Bytes::new() });
        }
    }

    /// Checks that home can queue the signals that a returning family brings. The family would be killed if one could
    /// not be queued.
    ///
    /// # Errors
    /// Returns the reason as a message for the user.
    pub fn check_room_for_signals(&self, family: &FamilyImage) -> Result<(), String> {
        let unheard = self.threads.values().flat_map(|thread| &thread.unheard).map(|(_, info)| info);
        let captured = family.processes.iter().flat_map(|process| {
            process.threads.iter().flat_map(|thread| &thread.pending).chain(&process.pending)
        });
        let all = captured.chain(unheard).chain(self.held.values().flatten());
        let count = all.filter(|info| real_time([*info]) != 0).count();
        // The limit is per user. A process that has exited needs no space.
        if count > 0 && self.pids().any(|pid| have_room(pid, count).is_ok_and(|has_room| !has_room)) {
            return Err(
                "its queue of signals is nearly full (ulimit -i); try again when it has handled them"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Adds the unacknowledged signals, and those held since the recall, to the pending signals in the image.
    pub fn hand_over_signals(&mut self, image: &mut ProcessImage) {
        // Drop the SIGSTOP and SIGCONT with which a guest warden mirrors home's job control. Their sender is 0, because
        // a body cannot see the warden.
        let is_mirrored = |info: SigInfo| {
            matches!(
                (info.signo(), info.code(), info.sender()),
                (libc::SIGSTOP | libc::SIGCONT, libc::SI_USER, 0)
            )
        };
        image.pending.retain(|info| SigInfo::of(info).is_some_and(|info| !is_mirrored(info)));
        self.keep_ignored_trap(image.pid, &mut image.actions);
        let is_alone = image.threads.len() == 1;
        for thread in &mut image.threads {
            let unheard =
                self.threads.get_mut(&thread.tid).into_iter().flat_map(|shadow| shadow.unheard.drain(..));
            for info in unheard.map(|(_, info)| info).chain(self.held.remove(&thread.tid).unwrap_or_default())
            {
                // Use the same queue that a guest would have chosen.
                let is_for_process = SigInfo::of(&info).is_some_and(|info| info.is_for_process());
                if is_alone && is_for_process { &mut image.pending } else { &mut thread.pending }.push(info);
            }
        }
    }

    /// Adds an ignored SIGTRAP to the captured actions of a body: homing's own traps reset it to the default in a guest's kernel.
    pub(super) fn keep_ignored_trap(&self, pid: u32, actions: &mut Vec<(i32, SignalAction)>) {
        let known = self.processes.get(&pid).and_then(|home| home.actions.get(&libc::SIGTRAP));
        let is_missing = actions.iter().all(|(signal, _)| *signal != libc::SIGTRAP);
        actions.extend(
            known
                .filter(|action| is_missing && action.handler == IGNORE)
                .map(|action| (libc::SIGTRAP, *action)),
        );
    }

    /// Whether the program of this process ignores SIGTRAP, which the deputy's kernel does not know.
    #[must_use]
    pub fn ignores_trap(&self, pid: u32) -> bool {
        let action = self.processes.get(&pid).and_then(|home| home.actions.get(&libc::SIGTRAP));
        action.is_some_and(|action| action.handler == IGNORE)
    }

    /// Hides an ignored signal from a call. Natively such a signal interrupts nothing, but it does interrupt a traced
    /// thread, so a call that returned EINTR is restarted.
    pub(super) fn hide_from(&self, task: &Stopped, signal: i32, call: &Call, pid: u32) {
        let action = self.processes.get(&pid).and_then(|home| home.actions.get(&signal));
        let ignored =
            is_in(IGNORED_BY_DEFAULT, signal) || action.is_some_and(|action| action.handler == IGNORE);
        let Ok(registers) = task.registers() else { return };
        let leaked = registers.rax.cast_signed() == INTERRUPTED && leaks_interruption(u64::from(call.nr));
        if ignored && leaked && registers.rip != self.foothold.code() {
            let again =
                Registers { rax: RESTART_WITHOUT_HANDLER.cast_unsigned(), ..call.with_rest(registers) };
            // If the thread has died, its exit is reported separately.
            let _ = task.set_registers(&again);
        }
    }

    /// Handles a job control stop with PTRACE_LISTEN. Parked threads must join it too, because a group-stop is
    /// complete, and reported to the parent, only when all threads have stopped.
    pub(super) fn listen(&mut self, thread: &mut Thread, task: Stopped, call: Option<Call>) -> Shadow {
        self.stopped_by_job_control(thread, task.tid());
        task.resume(Resume::Listen, 0).map_or(Shadow::Lost, |task| match call {
            None => Shadow::Dozing(task),
            Some(call) => Shadow::Calling(task, call),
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
            .filter(|(_, other)| other.pid == thread.pid && matches!(other.state, Shadow::Parked(_)))
            .map(|(tid, _)| *tid)
            .collect();
        for tid in parked {
            self.doze(tid);
        }
    }

    /// Aborts a call that was in progress during a migration, because a signal handler is about to run on the guest.
    pub(super) fn settle(&mut self, tid: u32, seq: u64) {
        let Some(mut thread) = self.threads.remove(&tid) else { return };
        match (&thread.state, thread.replies.to(seq)) {
            (_, Some((message, tail))) => {
                let (message, tail) = (message.clone(), tail.clone());
                self.effects.push_back(Effect::Send { tid, message, tail });
            }
            (Shadow::Calling(task, call), None) if call.seq == seq => {
                thread.settling = task.interrupt().is_ok();
            }
            _ => {
                thread.queue.retain(|work| work.call().is_none_or(|(queued, ..)| queued != seq));
                self.answer(&mut thread, tid, seq, RESTART_ALWAYS, FileClass::Other, Bytes::new());
            }
        }
        self.threads.insert(tid, thread);
    }

    /// Completes a call with the result in the thread's registers. The call has returned, or was interrupted by a
    /// signal or a recall.
    pub(super) fn interrupted(&mut self, thread: &mut Thread, task: Stopped, call: Call) -> Shadow {
        let Ok(registers) = task.registers() else { return Shadow::Lost };
        self.concluded(thread, task, call, &registers)
    }

    /// Like `complete_call`, with the registers already read.
    pub(super) fn concluded(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        call: Call,
        registers: &Registers,
    ) -> Shadow {
        thread.settling = false;
        // Stopped before its first instruction: nothing was executed, so the body must issue it again.
        let untouched = registers.rip == self.foothold.code();
        let result = if untouched {
            interrupted_before(call.nr, call.issue, || file_class(thread.pid, call.first))
        } else {
            call.or_timeout(registers.rax.cast_signed())
        };
        let Ok(task) = self.show_mappings(thread, task, call.nr, result) else { return Shadow::Lost };
        self.finish(thread, task.tid(), call, result);
        thread.park(task)
    }
}

/// Returns whether the default action of a signal would dump core for this process.
fn leaves_core(pid: u32, signal: i32) -> bool {
    let soft_limit = || {
        let limits = procfs::text(format!("/proc/{pid}/limits")).ok()?;
        let line = limits.lines().find_map(|line| line.strip_prefix("Max core file size"))?;
        line.split_whitespace().next().map(str::to_owned)
    };
    is_in(DUMPED_AT_HOME, signal) && soft_limit().is_some_and(|limit| limit != "0")
}

const IGNORE: u64 = 1;
const INTERRUPTED: i64 = -(libc::EINTR as i64);
