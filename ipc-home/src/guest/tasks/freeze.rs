//! Freezes a family on its guest, so that it can migrate elsewhere.

use std::os::fd::AsFd;
use std::time::Duration;

use machine::pid::HomePid;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, RESTART_BLOCK, Registers};
use machine::sys::seccomp::{self, NotificationReply};
use machine::sys::wait::Event;
use migration::leave::freeze::{FrozenProcess, FrozenThread};
use migration::leave::waits::Waits;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::travel::image::{ProcessImage, RemainingTimeout, ThreadImage, TransferProgress};

use super::accounts::add_earlier_cpu_time;
use super::bodies::{Bodies, wait_until_asleep};
use super::state::{CallWait, InFlightCall, InterruptedCall, NextState, StopWait, ThreadState};
use super::thread::Thread;
use crate::guest::GuestFamily;
use crate::guest::calls::open_calls::{forwarded_open_call, reenter_interrupted_call};
use crate::guest::calls::replies::Reply;
use crate::guest::calls::trap::Trap;
use crate::guest::signals::ignored_sigtrap::add_ignored_sigtrap;
use crate::guest::uplink::Barrier;
use crate::syscall::timeouts;

/// The progress of stopping all threads of a family, for a migration or to drop clean pages.
#[derive(Debug, Default)]
pub(crate) struct Freeze {
    /// A freeze is in progress or complete, so every thread that stops is kept stopped.
    pub(crate) is_active: bool,
    /// The family's image has been captured, so new signals belong to the next guest.
    pub(crate) is_image_captured: bool,
    /// The freeze is for a migration home.
    pub(crate) is_going_home: bool,
    /// The threads are [held](super::hold), also after a thaw.
    pub(crate) is_held: bool,
}

impl Bodies {
    /// Returns whether a thread is in an operation that must finish before a freeze: a clone, an exec, a mapping, a
    /// call that a handler holds, or the entry to a signal handler. It is also true while a direct channel is open.
    #[must_use]
    pub fn must_delay_freeze(&self) -> bool {
        if self.uplink.depends_on_channels() {
            return true;
        }
        self.threads.values().any(|thread| {
            thread.pending_clone.is_some()
                || thread.vfork_child.is_some()
                // The thread has two signal masks at this point, but an image can hold only one.
                || thread.signals.mask_for_delivery.or(thread.signals.saved_mask).is_some()
                || match &thread.state {
                    ThreadState::Trapped(_, StopWait::ComingHome) => false,
                    // The freeze itself waits for the result, so that a stream of accesses cannot delay it.
                    ThreadState::Trapped(_, StopWait::AccessResult(_)) => false,
                    // Home reports no pending signals while it is stopped, so the freeze restarts these calls.
                    ThreadState::Trapped(_, StopWait::SigReturn) => !thread.signals.is_stopped_at_home,
                    ThreadState::Trapped(..)
                    | ThreadState::InMmap(..)
                    | ThreadState::EnteringSigHandler(..)
                    | ThreadState::New(_) => true,
                    ThreadState::Waiting(_, call) => match &call.wait_state {
                        CallWait::Forwarded { .. } | CallWait::ComingHome => false,
                        CallWait::HeldByHandler(state) if state.only_awaits_signals() => {
                            !thread.signals.is_stopped_at_home
                        }
                        _ => true,
                    },
                    _ => false,
                }
        })
    }

    /// Returns whether a call waits for the family to come home. Only home can restart such a call exactly.
    fn has_call_for_home(&self) -> bool {
        self.threads.values().any(|thread| {
            matches!(&thread.state, ThreadState::Waiting(_, call) if matches!(call.wait_state, CallWait::ComingHome))
        })
    }

    /// Starts stopping every thread; [`Bodies::is_frozen`] reports when all have stopped. It does not wait, because a
    /// thread may be blocked in the kernel on a page that must still be fetched.
    ///
    /// Forwarded calls keep running at home. Unless home replies first, their threads reissue them with the same
    /// sequence number. A read or write that is sent in pieces continues after its last one.
    ///
    /// # Errors
    /// Fails if a thread cannot be interrupted for an unexpected reason.
    pub fn freeze(&mut self, to_home: bool) -> Result<(), TraceError> {
        self.freeze.is_active = true;
        self.freeze.is_going_home = to_home;
        self.uplink.barrier(Barrier::Freeze);
        for (tid, thread) in &mut self.threads {
            match thread.take_state() {
                ThreadState::Running(task) => {
                    interrupt(&task)?;
                    thread.state = ThreadState::Running(task);
                }
                ThreadState::Waiting(task, call) => {
                    interrupt(&task)?;
                    let restart_code = call.restart_code_at_freeze();
                    thread.interrupted_at_home = restart_code != ERESTARTNOINTR;
                    thread.interrupted_call = call.interrupted().or(thread.interrupted_call);
                    if let CallWait::Forwarded { scatter, split } = call.wait_state {
                        thread.in_flight_call =
                            Some(InFlightCall { scatter, split, started_at: call.started_at });
                    }
                    if let Some(process) = self.processes.get(&thread.pid) {
                        let restart = NotificationReply::Return(restart_code);
                        wait_until_asleep(task.tid());
                        // ENOENT means that the thread was killed. Its exit is reported separately.
                        let _ = seccomp::reply(process.listener.as_fd(), call.notification_id, restart);
                    }
                    thread.state = ThreadState::Running(task);
                }
                ThreadState::Held(task) => {
                    thread.state = task.resume_to_stop().map_or(ThreadState::Lost, ThreadState::Running)
                }
                ThreadState::Trapped(task, StopWait::ComingHome) => thread.state = ThreadState::Frozen(task),
                ThreadState::Trapped(task, StopWait::SigReturn) => {
                    // Makes the repeated call ask home for pending signals again.
                    thread.signals.home_mask = None;
                    let rewound = Trap::new(*tid, task).and_then(Trap::rewind_to_syscall);
                    thread.state = rewound.map_or(ThreadState::Lost, ThreadState::Frozen);
                }
                other => thread.state = other,
            }
        }
        Ok(())
    }

    /// Returns whether a freeze is in progress or complete.
    #[must_use]
    pub fn is_freezing(&self) -> bool {
        self.freeze.is_active
    }

    /// Returns whether a freeze was started and every thread has stopped.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        let is_stopped = |thread: &Thread| matches!(thread.state, ThreadState::Frozen(_) | ThreadState::Lost);
        self.freeze.is_active && self.threads.values().all(is_stopped)
    }

    /// Returns the TID and sequence number of each call that home has yet to reply to, for logs.
    #[must_use]
    pub fn calls_in_flight(&self) -> Vec<(HomePid, u64)> {
        let threads = self.threads.iter().filter(|(_, thread)| thread.in_flight_call.is_some());
        threads.map(|(tid, thread)| (*tid, thread.seq)).collect()
    }

    /// Returns the age of the youngest call whose reply a frozen thread lacks.
    #[must_use]
    pub fn youngest_call_in_flight(&self) -> Option<Duration> {
        let calls = self.threads.values().filter_map(|thread| thread.in_flight_call.as_ref());
        calls.map(|call| call.started_at.elapsed()).min()
    }

    /// Describes the state of each thread, for logs.
    #[must_use]
    pub fn thread_states(&self) -> Vec<String> {
        let all = self.threads.iter();
        all.map(|(tid, thread)| format!("thread {tid:?} of process {:?}: {:?}", thread.pid, thread.state))
            .collect()
    }

    /// Hands the threads of a frozen process over to the caller, for capturing.
    pub fn take_frozen_threads(&mut self, pid: HomePid) -> Option<FrozenProcess> {
        let outer_pid = self.processes.get(&pid)?.outer_pid;
        let mut threads = Vec::new();
        let mut tids = self.tids_of(pid);
        tids.sort_unstable_by_key(|tid| (*tid != pid, *tid));
        for tid in tids {
            let thread = self.threads.get_mut(&tid)?;
            if let ThreadState::Frozen(task) = thread.take_state() {
                threads.push(FrozenThread { task, signal: thread.signals.undelivered_at_freeze.take() });
            }
        }
        Some(FrozenProcess { pid: outer_pid, threads, blocked_calls: Waits::default() })
    }

    /// Takes back the threads that [`Bodies::take_frozen_threads`] handed out.
    pub fn put_back_threads(&mut self, frozen: FrozenProcess) {
        for FrozenThread { task, signal } in frozen.threads {
            let Some(tid) = self.home_tids.get(&task.tid()) else { continue };
            if let Some(thread) = self.threads.get_mut(tid) {
                thread.state = ThreadState::Frozen(task);
                thread.signals.undelivered_at_freeze = signal;
            }
        }
    }
}

impl GuestFamily {
    /// Keeps a thread stopped during a freeze, and prepares it for capture. One in a seccomp stop is rewound to its
    /// `syscall` instruction. A signal that was about to be delivered is kept with its original `siginfo_t`.
    pub(crate) fn hold_for_freeze(&mut self, tid: HomePid, mut task: Stopped, event: Event) -> NextState {
        let mut signal = None;
        if let Event::Signal(_) = event {
            let info = task.signal_info()?;
            signal = Some(self.signals.take_original_siginfo(&info).unwrap_or(info));
        }
        if event == Event::Seccomp {
            task = Trap::new(tid, task)?.rewind_to_syscall()?;
            // A futex call that home may be executing must show in the registers, which needs another kind of stop.
            if forwarded_open_call(&self.bodies, tid, &task).is_some() {
                return Ok(ThreadState::Running(task.resume_to_stop()?));
            }
        } else {
            // Not at a seccomp stop, where the kernel would execute the call that the registers specify.
            reenter_interrupted_call(&self.bodies, tid, &task)?;
        }
        let thread = self.bodies.thread_mut(tid)?;
        thread.signals.undelivered_at_freeze = signal.or(thread.signals.undelivered_at_freeze);
        if let Some((result, file, tail)) = thread.early_reply.take() {
            let reply = Reply { result, file, tail: &tail, attachments: None };
            self.complete_frozen_call(tid, &task, false, reply)?;
        }
        Ok(ThreadState::Frozen(task))
    }

    /// Adds the state that only the guest knows to a process image. Signals that arrive from now on belong to the next
    /// guest.
    pub fn complete_image(&mut self, image: &mut ProcessImage) {
        self.bodies.freeze.is_image_captured = true;
        self.signals.check_pending_signal_origins(&mut self.bodies, image);

        add_ignored_sigtrap(&self.bodies, image);
        self.signals.restore_original_siginfo(&mut image.pending_signals);
        add_earlier_cpu_time(&self.bodies, image.pid, &mut image.resource_usage);
        image.threads.iter_mut().for_each(|thread_image| self.complete_thread_image(thread_image));
    }

    /// Adds the progress of a thread's calls and signals to its image. A call in flight is reissued with its current
    /// sequence number.
    fn complete_thread_image(&self, thread_image: &mut ThreadImage) {
        let Some(thread) = self.bodies.threads.get(&thread_image.tid) else { return };
        thread_image.last_call_seq = thread.seq - u64::from(thread.in_flight_call.is_some());
        thread_image.signals_forwarded = thread.signals.last_signal_seq;
        self.signals.restore_original_siginfo(&mut thread_image.pending_signals);
        self.signals.crashes.add_fatal_signal(thread.pid, thread_image);
        if let Some(interrupted) = thread.interrupted_call {
            (thread_image.remaining_timeout, thread_image.transfer) =
                (interrupted.remaining_timeout, interrupted.transfer);
        }
    }

    /// Returns whether a call or a core dump waits for the family to come home. A thaw here cannot continue either.
    #[must_use]
    pub fn must_come_home(&self) -> bool {
        self.bodies.has_call_for_home() || !self.signals.crashes.by_pid.is_empty()
    }

    /// Resumes a frozen family here after an aborted migration. A process that waits to dump core at home is killed.
    pub fn thaw(&mut self) {
        self.signals.crashes.kill_crashed(&mut self.bodies);
        self.thaw_after_point();
    }

    /// Resumes the family after a recovery point, which may have ended before its freeze. Calls in flight are reissued
    /// with their sequence numbers. A process that waits to dump core keeps waiting for its migration home.
    pub fn thaw_after_point(&mut self) {
        self.bodies.freeze.is_active = false;
        self.pager.pressure.on_thaw();
        let was_captured = std::mem::take(&mut self.bodies.freeze.is_image_captured);
        self.bodies.uplink.has_requested_recall = false;
        for thread in self.bodies.threads.values_mut() {
            if was_captured {
                // Home may have adopted the mask in the image, which can be that of a signal handler.
                (thread.signals.home_mask, thread.signals.blocked_at_home) = (None, 0);
                thread.robust_list_at_home = None;
            }
            thread.early_reply = None;
            if thread.in_flight_call.take().is_some() {
                thread.seq -= 1;
            }
            // If the thread has died, its exit is reported separately.
            if let ThreadState::Frozen(task) = &thread.state
                && let Ok(Some(interrupted)) = reissue_with_home_timeout(task)
            {
                thread.interrupted_call = Some(interrupted);
            }
        }
        // Home has already sent these signals and is waiting for their acknowledgment.
        for (tid, number, info) in std::mem::take(&mut self.signals.deferred) {
            self.on_signal(tid, number, &info);
        }
        // Resume into another stop, so that the kernel reports again which threads are stopped by job control.
        self.resume_all_with(|task| Ok(ThreadState::Running(task.resume_to_stop()?)));
    }
}

/// Requests a thread to stop. A dead thread is not an error, because its exit is reported separately.
fn interrupt(task: &Running) -> Result<(), TraceError> {
    match task.interrupt() {
        Err(TraceError::Died(_)) => Ok(()),
        other => other,
    }
}

/// Handles a thread whose sleep was to continue at home through `restart_syscall`, but that stays on a guest: makes it
/// reissue the original call, with the timeout that remains in its shadow thread.
fn reissue_with_home_timeout(task: &Stopped) -> Result<Option<InterruptedCall>, TraceError> {
    let registers = task.registers()?;
    let uses_restart_block = registers.rax.cast_signed() == RESTART_BLOCK;
    if !uses_restart_block || !timeouts::has_restart_block_at_home(registers.orig_rax) {
        return Ok(None);
    }
    let restart_registers = Registers { rax: ERESTARTNOHAND.cast_unsigned(), ..registers };
    task.set_registers(&restart_registers)?;
    Ok(InterruptedCall::from_registers(
        &restart_registers,
        RemainingTimeout::InRestartBlock,
        TransferProgress::default(),
    ))
}
