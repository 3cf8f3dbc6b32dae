//! Signal delivery on the guest. Signals from home get their original `siginfo_t` back, and faults are handled locally.

use std::collections::HashMap;

use bytes::Bytes;
use migration::process::tracee::Stopped;
use migration::procfs;
use migration::sys::ptrace::{Registers, Resume, SigInfo};
use migration::sys::wait::Event;
use migration::sys::{procvm, signal};

use super::effect::Effect;
use super::memory::View;
use super::state::{Standing, Trapped};
use super::{Guest, running};
use crate::protocol::FromBody;
use crate::syscall::marshal::Memory;

impl Guest {
    /// Handles a signal that home has forwarded for this thread.
    pub(super) fn signal(&mut self, tid: u32, number: u64, raw: &[u8]) {
        // If the family resumes elsewhere, home resends the signal there.
        if self.captured {
            if self.late_signals.len() < LATE_SIGNALS_MAX {
                self.late_signals.push((tid, number, raw.to_vec()));
            }
            return;
        }
        let Some(info) = SigInfo::of(raw) else { return };
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let Some(process) = self.processes.get(&thread.pid) else { return };
        tracing::debug!(tid, number, heard = thread.signals, "received a signal from home");
        let is_new = number > thread.signals;
        thread.signals = thread.signals.max(number);
        self.effects.push_back(Effect::Send {
            tid,
            message: FromBody::Heard(thread.signals),
            tail: Bytes::new(),
        });
        if !is_new {
            return;
        }
        if matches!(thread.standing, Standing::Waiting(..)) {
            // A signal that the call's mask blocks must have arrived before or after the call, under the program's own
            // mask.
            let lets_it_in = |mask: &u64| !signal::is_in(*mask, info.signo());
            thread.deliver_under = thread.mask_in_call.filter(lets_it_in).or(thread.deliver_under);
            thread.was_woken = true;
        } else {
            thread.was_signalled = true;
        }
        self.cookies = self.cookies.wrapping_add(1);
        // Home has chosen the thread. In a single-threaded process the signal can use the same queue as at home.
        let (pid, outer) = (thread.pid, thread.outer);
        let only = (!info.is_for_process() || self.thread_count(pid) > 1).then_some(outer);
        // If the thread has died, its exit is reported separately.
        if signal::queue(process.outer, only, info.signo(), self.cookies).is_ok() {
            self.signals.insert(self.cookies, info);
            self.was_queued(tid, info.signo());
        }
        self.ways().heard_from_home();
    }

    /// Handles a signal-delivery-stop of a body thread.
    pub(super) fn deliver(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        let info = task.signal_info();
        if let Some(info) = info.as_ref().ok().filter(|info| info.is_fault()) {
            let at = task.registers().map(|registers| registers.rip).unwrap_or_default();
            tracing::debug!(tid, number, "fault at instruction {at:#x}, address {:#x}", info.address());
        }
        if let Ok(info) = info
            && let Some(original) = original(&self.signals, &info).copied()
        {
            self.signals.remove(&info.value());
            if task.set_signal_info(&original).is_err() {
                return Standing::Lost;
            }
        }
        self.was_taken(tid, number);
        self.settle(tid, task, number)
    }

    /// Resumes a thread from its signal-delivery-stop, so that the kernel delivers the signal.
    pub(super) fn enter_handler(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        if Guest::dumps_core(&task, number) {
            return self.crash(tid, task, number);
        }
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        thread.interrupted_at_home = false;
        if thread.own_mask.is_none() && thread.again.is_none() {
            return running(task.resume(Resume::Cont, number));
        }
        // Check the local disposition: home does not learn of `SA_RESETHAND` resets, and job control sends signals that
        // have no handler.
        let here = procfs::signals(task.tid()).unwrap_or_default();
        if signal::is_in(here.caught, number) {
            // The call that a migration interrupted now fails or restarts from scratch. A later identical call is a new
            // one.
            thread.again = None;
            let Some(own) = thread.own_mask.take() else { return running(task.resume(Resume::Cont, number)) };
            // The call's temporary mask is in effect, but the signal frame must store the program's own mask.
            return task
                .resume(Resume::Step, number)
                .map_or(Standing::Lost, |task| Standing::Entering(task, own));
        }
        let is_ignored = signal::is_in(signal::IGNORED_BY_DEFAULT | here.ignored, number);
        match thread.own_mask.take_if(|_| is_ignored && !here.is_due()) {
            Some(own) => running(task.set_mask(own).and_then(|()| task.resume(Resume::Cont, 0))),
            None => running(task.resume(Resume::Cont, number)),
        }
    }

    /// Handles the stop that was requested along with a restart code, or to deliver a signal under a call's temporary
    /// mask.
    pub(super) fn after_interrupt(&mut self, tid: u32, task: Stopped) -> Standing {
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        if let Some(temporary) = thread.deliver_under.take() {
            let Ok(own) = task.mask() else { return Standing::Lost };
            thread.own_mask.get_or_insert(own);
            if task.set_mask(temporary).is_err() {
                return Standing::Lost;
            }
        }
        running(task.resume(Resume::Cont, 0))
    }

    /// Handles the stop at a handler's first instruction, by writing the mask to restore into the signal frame.
    pub(super) fn entered(&mut self, task: Stopped, mask: u64, _event: Event) -> Standing {
        if let Ok(registers) = task.registers() {
            let at = registers.rsp + MASK_IN_FRAME;
            if procvm::write(task.tid(), at, &mask.to_le_bytes()).is_err() {
                tracing::warn!(tid = task.tid(), "cannot write the signal mask into the signal frame");
            }
        }
        running(task.resume(Resume::Cont, 0))
    }

    /// Handles `rt_sigreturn`, by mirroring the mask that the kernel will restore from the signal frame.
    pub(super) fn returns(&mut self, tid: u32, task: Stopped, registers: &Registers) -> Standing {
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        let mut raw = [0; 8];
        // The return address has already been popped off the stack.
        let at = registers.rsp.wrapping_add(MASK_IN_FRAME - 8);
        // A frame that the kernel wrote cannot be on a missing page, so a read error can be ignored.
        if View::of(process).read(at, &mut raw).is_ok() {
            // Home may have held signals back, for example if a migration happened during the handler. They must be
            // delivered before the program continues or exits.
            if self.mirror_mask(tid, u64::from_le_bytes(raw)) {
                self.ask_for_signals(tid);
                return Standing::Trapped(task, Trapped::Returning);
            }
        }
        running(task.resume(Resume::Cont, 0))
    }
}

/// Returns the original `siginfo_t` from home if the warden queued this signal. Such signals have sender 0, because the
/// warden is outside the bodies' PID namespace.
pub(super) fn original<'a>(signals: &'a HashMap<i32, SigInfo>, queued: &SigInfo) -> Option<&'a SigInfo> {
    let is_ours = queued.code() == libc::SI_QUEUE && queued.sender() == 0;
    let told = is_ours.then(|| signals.get(&queued.value())).flatten()?;
    (told.signo() == queued.signo()).then_some(told)
}

/// Maximum number of signals kept between a family's capture and the decision where it resumes.
const LATE_SIGNALS_MAX: usize = 4096;

/// Offset of `uc_sigmask` in `struct rt_sigframe`, after the return address, flags, link, stack and `struct
/// sigcontext_64`.
const MASK_IN_FRAME: u64 = 8 + 40 + 256;
