//! Signals at the guest: those from home get their true form, faults are the body's own.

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
    /// Home has a signal that this thread's program catches.
    pub(super) fn signal(&mut self, tid: u32, number: u64, raw: &[u8]) {
        // If the family goes on elsewhere, home tells it again there.
        if self.captured {
            if self.late_signals.len() < LATE_SIGNALS_MAX {
                self.late_signals.push((tid, number, raw.to_vec()));
            }
            return;
        }
        let Some(info) = SigInfo::of(raw) else { return };
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let Some(process) = self.processes.get(&thread.pid) else { return };
        tracing::debug!(tid, number, heard = thread.signals, "a signal from home");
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
            // One that the call blocks has come before or behind it, under the program's own mask.
            let lets_it_in = |mask: &u64| !signal::is_in(*mask, info.signo());
            thread.deliver_under = thread.mask_in_call.filter(lets_it_in).or(thread.deliver_under);
            thread.was_woken = true;
        } else {
            thread.was_signalled = true;
        }
        self.cookies = self.cookies.wrapping_add(1);
        // Home has chosen the thread. Where there is no other, the signal can wait in the queue that it had there.
        let (pid, outer) = (thread.pid, thread.outer);
        let only = (!info.is_for_process() || self.thread_count(pid) > 1).then_some(outer);
        // Gone meanwhile: its end will be reported.
        if signal::queue(process.outer, only, info.signo(), self.cookies).is_ok() {
            self.signals.insert(self.cookies, info);
            self.was_queued(tid, info.signo());
        }
        self.ways().heard_from_home();
    }

    /// A signal is about to be delivered to a body thread.
    pub(super) fn deliver(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        let info = task.signal_info();
        if let Some(info) = info.as_ref().ok().filter(|info| info.is_fault()) {
            let at = task.registers().map(|registers| registers.rip).unwrap_or_default();
            tracing::debug!(tid, number, "a fault at {at:#x}, address {:#x}", info.address());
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

    /// Lets the kernel deliver the signal at whose delivery the thread stopped.
    pub(super) fn enter_handler(&mut self, tid: u32, task: Stopped, number: i32) -> Standing {
        if Guest::dumps_core(&task, number) {
            return self.crash(tid, task, number);
        }
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        thread.interrupted_at_home = false;
        if thread.own_mask.is_none() && thread.again.is_none() {
            return running(task.resume(Resume::Cont, number));
        }
        // Home does not hear that a handler was for one signal only, and job control sends signals here that have none.
        let here = procfs::signals(task.tid()).unwrap_or_default();
        if signal::is_in(here.caught, number) {
            // The call that a move has interrupted ends here, or begins anew; a later one like it is another.
            thread.again = None;
            let Some(own) = thread.own_mask.take() else { return running(task.resume(Resume::Cont, number)) };
            // The mask of the call is in force; the frame must hold the program's own.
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

    /// The stop that was asked for together with a restart code, or with a signal under another mask.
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

    /// At the first instruction of a handler: the mask to return to is put right.
    pub(super) fn entered(&mut self, task: Stopped, mask: u64, _event: Event) -> Standing {
        if let Ok(registers) = task.registers() {
            let at = registers.rsp + MASK_IN_FRAME;
            if procvm::write(task.tid(), at, &mask.to_le_bytes()).is_err() {
                tracing::warn!(tid = task.tid(), "the signal frame cannot be completed");
            }
        }
        running(task.resume(Resume::Cont, 0))
    }

    /// A handler returns, and the kernel puts the mask back that is in its frame.
    pub(super) fn returns(&mut self, tid: u32, task: Stopped, registers: &Registers) -> Standing {
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        let mut raw = [0; 8];
        // The return address is off the stack by now.
        let at = registers.rsp.wrapping_add(MASK_IN_FRAME - 8);
        // Where a page is missing there is no frame of the kernel's.
        if View::of(process).read(at, &mut raw).is_ok() {
            // Home may have kept signals back, as of a handler that a move has met. They come before the program goes on, or ends.
            if self.mirror_mask(tid, u64::from_le_bytes(raw)) {
                self.ask_for_signals(tid);
                return Standing::Trapped(task, Trapped::Returning);
            }
        }
        running(task.resume(Resume::Cont, 0))
    }
}

/// What home told of a signal that the warden has queued, if it is one: the warden is in no namespace that bodies see.
pub(super) fn original<'a>(signals: &'a HashMap<i32, SigInfo>, queued: &SigInfo) -> Option<&'a SigInfo> {
    let is_ours = queued.code() == libc::SI_QUEUE && queued.sender() == 0;
    let told = is_ours.then(|| signals.get(&queued.value())).flatten()?;
    (told.signo() == queued.signo()).then_some(told)
}

/// Signals that come for a family between its capture and the decision where it goes on.
const LATE_SIGNALS_MAX: usize = 4096;

/// `uc_sigmask` in `struct rt_sigframe`: behind the return address, flags, link, stack and `struct sigcontext_64`.
const MASK_IN_FRAME: u64 = 8 + 40 + 256;
