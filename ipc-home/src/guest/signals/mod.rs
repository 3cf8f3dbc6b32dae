//! Signal delivery on the guest. Signals from home get their original `siginfo_t` back, and faults are handled locally.

pub(super) mod crashes;
pub(super) mod foreign;
pub(super) mod ignored_sigtrap;
pub(super) mod masks;

use std::collections::HashMap;

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOHAND, Registers, ResumeMode, SigInfo};
use machine::sys::{procvm, signal};
use migration::process::continuation::without_restart;
use migration::process::short_count::repeat_call;
use migration::process::tracee::Stopped;

use self::crashes::{Crashes, dumps_core};
use self::foreign::ForeignSignals;
use self::masks::{
    is_signal_ignored, on_signal_delivered, on_signal_queued, request_pending_signals, sync_mask_to_home,
};
use crate::guest::GuestFamily;
use crate::guest::calls::arguments::{read_words, signal_mask_argument};
use crate::guest::calls::trap::{Trap, resume};
use crate::guest::handlers::FamilyEvent;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{NextState, StopWait, ThreadLost, ThreadState};
use crate::protocol::FromBody;
use crate::syscall::marshal::Memory;

/// The signals of a family that have not been delivered yet.
#[derive(Debug, Default)]
pub struct Signals {
    pub(crate) foreign: ForeignSignals,
    pub(crate) crashes: Crashes,
    /// The `siginfo_t` from home, by the cookie that the signal was queued with here.
    siginfo_by_cookie: HashMap<i32, SigInfo>,
    last_cookie: i32,
    /// Signals that stay unacknowledged until the next thaw: TID, sequence number and `siginfo_t`.
    pub(crate) deferred: Vec<(HomePid, u64, Vec<u8>)>,
}

impl Signals {
    /// Acknowledges a signal from home and queues it for the thread. Returns false if it is invalid or a duplicate.
    fn queue_signal(&mut self, bodies: &mut Bodies, tid: HomePid, number: u64, raw: &[u8]) -> bool {
        let Some(info) = SigInfo::from_bytes(raw) else { return false };
        let Some(thread) = bodies.threads.get_mut(&tid) else { return false };
        let Some(process) = bodies.processes.get(&thread.pid) else { return false };
        let last_number = thread.signals.last_signal_seq;
        tracing::debug!(?tid, number, last_number, "received a signal from home");
        thread.signals.last_signal_seq = last_number.max(number);
        bodies.uplink.send(tid, FromBody::SignalAck(thread.signals.last_signal_seq));
        if number <= last_number {
            return false;
        }
        if matches!(thread.state, ThreadState::Waiting(..)) {
            // A signal that the call's mask blocks must have arrived before or after the call, under the program's own
            // mask.
            let is_unblocked = |mask: &u64| !signal::in_set(*mask, info.signo());
            thread.signals.mask_for_delivery =
                thread.signals.mask_in_call.filter(is_unblocked).or(thread.signals.mask_for_delivery);
            thread.signals.was_woken_in_call = true;
        } else {
            thread.signals.was_signalled = true;
        }
        self.last_cookie = self.last_cookie.wrapping_add(1);
        // Home has chosen the thread. In a single-threaded process the signal can use the same queue as at home.
        let (pid, outer_tid) = (thread.pid, thread.outer_tid);
        let target_thread = (!info.is_for_process() || bodies.thread_count(pid) > 1).then_some(outer_tid);
        // The kernel would drop a repeated standard signal, and its entry in `siginfo_by_cookie` would stay forever.
        let is_repeated = !signal::in_set(signal::RT_SIGNALS, info.signo())
            && !self.siginfo_by_cookie.is_empty()
            && procfs::signals(outer_tid).is_ok_and(|sets| {
                let pending =
                    if target_thread.is_some() { sets.thread_pending } else { sets.process_pending };
                signal::in_set(pending, info.signo())
            });
        // If the thread has died, its exit is reported separately.
        if !is_repeated
            && signal::sigqueue(process.outer_pid, target_thread, info.signo(), self.last_cookie).is_ok()
        {
            self.siginfo_by_cookie.insert(self.last_cookie, info);
            on_signal_queued(bodies, tid, info.signo());
        }
        true
    }

    /// Queues a signal again that a thread has taken from the kernel's queue, but cannot handle yet.
    pub(crate) fn requeue(&mut self, outer_pid: LocalPid, outer_tid: LocalPid, info: SigInfo) {
        let original = self.take_original_siginfo(&info).unwrap_or(info);
        self.last_cookie = self.last_cookie.wrapping_add(1);
        // This fails only if the thread is dead.
        if signal::sigqueue(outer_pid, Some(outer_tid), info.signo(), self.last_cookie).is_ok() {
            self.siginfo_by_cookie.insert(self.last_cookie, original);
        }
    }

    /// Returns the original `siginfo_t` from home if the warden queued this signal. Such signals have sender 0, because
    /// the warden is outside the bodies' PID namespace.
    pub(crate) fn original_of(&self, queued: &SigInfo) -> Option<SigInfo> {
        let is_ours = queued.code() == libc::SI_QUEUE && queued.sender_pid() == 0;
        let from_home = is_ours.then(|| self.siginfo_by_cookie.get(&queued.si_value())).flatten()?;
        (from_home.signo() == queued.signo()).then_some(*from_home)
    }

    /// Removes and returns the original `siginfo_t` of a signal that has left the kernel's queue.
    pub(crate) fn take_original_siginfo(&mut self, queued: &SigInfo) -> Option<SigInfo> {
        self.original_of(queued)?;
        self.siginfo_by_cookie.remove(&queued.si_value())
    }

    /// Replaces queued signals with the original `siginfo_t` from home. The lookup table is kept, because the migration
    /// may still be aborted.
    pub(crate) fn restore_original_siginfo(&self, pending: &mut [Vec<u8>]) {
        for queued in pending {
            if let Some(from_home) = SigInfo::from_bytes(queued).and_then(|info| self.original_of(&info)) {
                *queued = from_home.0.to_vec();
            }
        }
    }

    /// Handles a signal-delivery-stop of a body thread.
    pub(crate) fn on_signal_stop(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        number: i32,
    ) -> NextState {
        let info = task.signal_info();
        if let Some(info) = info.as_ref().ok().filter(|info| info.is_fault()) {
            let rip = task.registers().map(|registers| registers.rip).unwrap_or_default();
            tracing::debug!(?tid, number, "body fault at RIP {rip:#x}, address {:#x}", info.fault_address());
        }
        if let Ok(info) = info
            && let Some(original) = self.take_original_siginfo(&info)
        {
            task.set_signal_info(&original)?;
        }
        on_signal_delivered(bodies, tid, number);
        self.resolve_call_then_signal(bodies, tid, task, number)
    }

    /// Resumes a thread from its signal-delivery-stop, so that the kernel delivers the signal.
    pub(crate) fn enter_signal_handler(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        number: i32,
    ) -> NextState {
        if dumps_core(&task, number) {
            return self.crashes.on_fatal_signal(bodies, tid, task, number);
        }
        if let Some(registers) = registers_for_handler(bodies, tid, task.registers()?, number) {
            task.set_registers(&registers)?;
        }
        let thread = bodies.thread_mut(tid)?;
        thread.interrupted_at_home = false;
        if thread.signals.saved_mask.is_none() && thread.interrupted_call.is_none() {
            return resume(task, number);
        }
        // Check the local disposition: home does not learn of `SA_RESETHAND` resets, and job control sends signals that
        // have no handler.
        let local = procfs::signals(task.tid()).unwrap_or_default();
        if signal::in_set(local.caught, number) {
            // The call that a migration interrupted now fails or restarts from scratch. A later identical call is a new
            // one.
            thread.interrupted_call = None;
            let Some(program_mask) = thread.signals.saved_mask.take() else { return resume(task, number) };
            // The call's temporary mask is in effect, but the signal frame must store the program's own mask.
            return Ok(ThreadState::EnteringSigHandler(task.resume(ResumeMode::Step, number)?, program_mask));
        }
        let ends_temporary_mask = is_signal_ignored(&local, number) && !local.has_deliverable();
        if let Some(program_mask) = thread.signals.saved_mask.take_if(|_| ends_temporary_mask) {
            task.set_signal_mask(program_mask)?;
            return resume(task, 0);
        }
        resume(task, number)
    }
}

impl GuestFamily {
    /// Handles a signal that home has forwarded for this thread.
    pub(crate) fn on_signal(&mut self, tid: HomePid, number: u64, raw: &[u8]) {
        SigInfo::from_bytes(raw).iter().for_each(|info| self.signals.foreign.expect(info));
        // A hold lets a thread finish its clone, before which the kernel would run the handler.
        let would_escape_hold = self.bodies.freeze.is_held
            && (self.bodies.threads.get(&tid).is_some_and(|thread| thread.pending_clone.is_some())
                || self.signals.deferred.iter().any(|(earlier, ..)| *earlier == tid));
        // If the family resumes elsewhere, home resends the signal there.
        if self.bodies.freeze.is_image_captured || would_escape_hold {
            if self.signals.deferred.len() < DEFERRED_SIGNALS_MAX {
                self.signals.deferred.push((tid, number, raw.to_vec()));
            }
        } else if self.signals.queue_signal(&mut self.bodies, tid, number, raw) {
            self.handlers.observe(&mut self.bodies, tid, FamilyEvent::SignalArrived);
        }
    }
}

/// Returns other registers if the handler of a signal would treat an interrupted call differently than it does natively.
fn registers_for_handler(
    bodies: &Bodies,
    tid: HomePid,
    registers: Registers,
    number: i32,
) -> Option<Registers> {
    let view = bodies.memory_of(tid)?;
    let is_blocked_by_call = || {
        let nr = u32::try_from(registers.orig_rax).ok()?;
        Some(signal::in_set(signal_mask_argument(nr, &registers.arguments(), &view)?, number))
    };
    let has_own_mask = bodies.threads.get(&tid)?.signals.saved_mask.is_none();
    // The signal has come while a migration had lifted the call's mask, so it counts as earlier than the call.
    if registers.rax.cast_signed() == ERESTARTNOHAND && has_own_mask && is_blocked_by_call() == Some(true) {
        return Some(repeat_call(registers));
    }
    without_restart(registers, |address, code| view.read(address, code).is_ok())
}

/// Handles the `PTRACE_INTERRUPT` stop that was requested along with a restart code, or to deliver a signal under a
/// call's temporary mask.
pub(crate) fn on_interrupt_stop(bodies: &mut Bodies, tid: HomePid, task: Stopped) -> NextState {
    let thread = bodies.thread_mut(tid)?;
    if let Some(temporary) = thread.signals.mask_for_delivery.take() {
        thread.signals.saved_mask.get_or_insert(task.signal_mask()?);
        task.set_signal_mask(temporary)?;
    }
    resume(task, 0)
}

/// Handles the stop at a handler's first instruction, by writing the mask to restore into the signal frame.
pub(crate) fn on_signal_handler_entry(task: Stopped, mask: u64) -> NextState {
    if let Ok(registers) = task.registers() {
        let mask_address = RemoteAddr::new(registers.rsp).wrapping_add(UC_SIGMASK_OFFSET);
        if procvm::write(task.tid(), mask_address, &mask.to_le_bytes()).is_err() {
            tracing::warn!(tid = %task.tid(), "cannot write the signal mask into the signal frame");
        }
    }
    resume(task, 0)
}

/// Stops or continues a body as job control has done with its deputy.
pub(crate) fn mirror_job_control(bodies: &mut Bodies, tid: HomePid, is_stopped: bool) {
    let Some(thread) = bodies.threads.get_mut(&tid) else { return };
    thread.signals.is_stopped_at_home = is_stopped;
    // The signal wakes a thread whose call may be answered here a moment later.
    thread.signals.was_woken_in_call |= is_stopped;
    if let Some(process) = bodies.processes.get(&thread.pid) {
        // If the process has died, its exit is reported separately.
        let _ = signal::kill(process.outer_pid, if is_stopped { libc::SIGSTOP } else { libc::SIGCONT });
    }
}

/// Handles `rt_sigreturn`, by mirroring the mask that the kernel will restore from the signal frame.
pub(crate) fn on_sigreturn(bodies: &mut Bodies, trap: Trap) -> NextState {
    let view = bodies.memory_of(trap.tid).ok_or(ThreadLost)?;
    // The return address has already been popped off the stack.
    let mask_address = trap.registers.rsp.wrapping_add(UC_SIGMASK_OFFSET - 8);
    // A frame that the kernel wrote cannot be on a missing page, so a read error can be ignored.
    let Some([mask]) = read_words::<1>(&view, mask_address) else { return trap.resume() };
    // Home may have held signals back, for example if a migration happened during the handler. They must be delivered
    // before the program continues or exits.
    if sync_mask_to_home(bodies, trap.tid, mask) {
        request_pending_signals(bodies, trap.tid);
        return trap.wait_for(StopWait::SigReturn);
    }
    trap.resume()
}

/// Maximum number of signals kept until it is decided where the family resumes.
const DEFERRED_SIGNALS_MAX: usize = 4096;

/// Offset of `uc_sigmask` in `struct rt_sigframe`, after the return address, flags, link, stack and `struct
/// sigcontext_64`.
const UC_SIGMASK_OFFSET: u64 = 8 + 40 + 256;
