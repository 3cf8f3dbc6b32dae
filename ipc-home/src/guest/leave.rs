//! Freezes a family on its guest, so that it can migrate elsewhere.

use std::os::fd::AsFd;

use migration::leave::freeze::{Frozen, FrozenThread};
use migration::leave::waits::Waits;
use migration::process::tracee::{Running, Stopped, TraceError};
use migration::sys::ptrace::{RESTART_ALWAYS, RESTART_BLOCK, RESTART_WITHOUT_HANDLER, Registers, SigInfo};
use migration::sys::seccomp::{self, Answer};
use migration::sys::wait::Event;
use migration::travel::image::{ProcessImage, Rest, ThreadImage};

use super::answers::let_it_sleep;
use super::calls::before_call;
use super::signals::original;
use super::state::{Again, InFlight, Kind, Standing, Trapped, Waiting};
use super::thread::Thread;
use super::{Guest, running};
use crate::protocol::FileClass;
use crate::syscall::rest;

impl Guest {
    /// Returns whether a thread is in an operation that must finish before a freeze: a clone, an exec, a mapping, a
    /// call on a direct channel, or the entry to a signal handler.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        if self.direct.is_busy() {
            return true;
        }
        self.threads.values().any(|thread| {
            thread.birth.is_some()
                || thread.lends_memory_to.is_some()
                // The thread has two signal masks at this point, but an image can hold only one.
                || thread.deliver_under.or(thread.own_mask).is_some()
                || match &thread.standing {
                    Standing::Trapped(_, Trapped::Homeward) => false,
                    Standing::Trapped(..)
                    | Standing::Mapping(..)
                    | Standing::Entering(..)
                    | Standing::Arriving(_) => true,
                    Standing::Waiting(_, call) => {
                        !matches!(call.kind, Kind::Forwarded { .. } | Kind::Homeward)
                    }
                    _ => false,
                }
        })
    }

    /// Returns whether any thread is in a split call. Such a call can be interrupted at any point, but a program that
    /// migrates home then sees a short count, so it is better to let the call finish.
    #[must_use]
    pub fn transfers(&self) -> Transfers {
        let calls = self.threads.values().filter_map(|thread| match &thread.standing {
            Standing::Waiting(_, call) if matches!(call.kind, Kind::Forwarded { split: Some(_), .. }) => {
                Some(call.file)
            }
            _ => None,
        });
        calls.fold(Transfers::None, |all, file| match file {
            Some(FileClass::Regular) => Transfers::Unblocked,
            _ if all == Transfers::None => Transfers::MayBlock,
            _ => all,
        })
    }

    /// Starts stopping every thread; [`Guest::is_frozen`] reports when all have stopped. It does not wait, because a
    /// thread may be blocked in the kernel on a page that must still be fetched.
    ///
    /// Forwarded calls keep running at home. Unless home replies first, their threads reissue them with the same
    /// sequence number. A split call continues after its last piece, except when migrating home, where the thread makes
    /// its own calls: there it returns the bytes transferred so far.
    ///
    /// # Errors
    /// Fails if a thread cannot be interrupted for an unexpected reason.
    pub fn freeze(&mut self, to_home: bool) -> Result<(), TraceError> {
        self.freezing = true;
        self.going_home = to_home;
        for thread in self.threads.values_mut() {
            match std::mem::replace(&mut thread.standing, Standing::Lost) {
                Standing::Running(task) => {
                    interrupt(&task)?;
                    thread.standing = Standing::Running(task);
                }
                Standing::Waiting(task, call) => {
                    interrupt(&task)?;
                    if let Kind::Forwarded { scatter, split } = call.kind {
                        thread.in_flight = Some(InFlight { scatter, split });
                        let Waiting { nr, args, moved, .. } = call;
                        thread.again =
                            Some(Again { nr, args, rest: Rest::Whole, moved, is_begun: true, is_open: true });
                    }
                    if let Some(process) = self.processes.get(&thread.pid) {
                        let restart = Answer::Return(RESTART_ALWAYS);
                        let_it_sleep(task.tid());
                        // ENOENT means that the thread was killed. Its exit is reported separately.
                        let _ = seccomp::answer(process.listener.as_fd(), call.notification, restart);
                    }
                    thread.standing = Standing::Running(task);
                }
                Standing::Trapped(task, Trapped::Homeward) => thread.standing = Standing::Still(task),
                other => thread.standing = other,
            }
        }
        Ok(())
    }

    /// Returns whether a freeze is in progress or complete.
    #[must_use]
    pub fn is_freezing(&self) -> bool {
        self.freezing
    }

    /// Returns whether a freeze was started and every thread has stopped.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        let is_still = |thread: &Thread| matches!(thread.standing, Standing::Still(_) | Standing::Lost);
        self.freezing && self.threads.values().all(is_still)
    }

    /// Handles a stop during a freeze by keeping the thread stopped.
    pub(super) fn hold(&mut self, tid: u32, task: Stopped, event: Event) -> Standing {
        match backed_up(task, event, &mut self.signals) {
            Ok((task, held)) => {
                // Not at a seccomp stop, where the kernel would execute the call that the registers specify.
                let task = if event == Event::Seccomp { Ok(task) } else { self.back_in_call(tid, task) };
                let Ok(task) = task else { return Standing::Lost };
                let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
                if held.is_some() {
                    thread.held_signal = held;
                }
                match thread.early_answer.take() {
                    Some((result, file, tail)) => {
                        self.complete_still(tid, task, self.going_home, (result, file, &tail))
                    }
                    None => Standing::Still(task),
                }
            }
            Err(_) => Standing::Lost,
        }
    }

    /// Returns the TID and sequence number of each call that home has yet to reply to, for logs.
    #[must_use]
    pub fn unsettled(&self) -> Vec<(u32, u64)> {
        let threads = self.threads.iter().filter(|(_, thread)| thread.in_flight.is_some());
        threads.map(|(tid, thread)| (*tid, thread.seq)).collect()
    }

    /// Describes the state of each thread, for logs.
    #[must_use]
    pub fn standings(&self) -> Vec<String> {
        let all = self.threads.iter();
        all.map(|(tid, thread)| format!("thread {tid} of process {}: {:?}", thread.pid, thread.standing)).collect()
    }

    /// Hands the threads of a frozen process over to the caller, for capturing.
    pub fn take_threads(&mut self, pid: u32) -> Option<Frozen> {
        let outer = self.processes.get(&pid)?.outer;
        let mut threads = Vec::new();
        let mut tids: Vec<u32> =
            self.threads.iter().filter(|(_, thread)| thread.pid == pid).map(|(tid, _)| *tid).collect();
        tids.sort_unstable_by_key(|tid| (*tid != pid, *tid));
        for tid in tids {
            let thread = self.threads.get_mut(&tid)?;
            if let Standing::Still(task) = std::mem::replace(&mut thread.standing, Standing::Lost) {
                threads.push(FrozenThread { task, signal: thread.held_signal.take() });
            }
        }
        Some(Frozen { pid: outer, threads, waits: Waits::default() })
    }

    /// Takes back the threads that [`Guest::take_threads`] handed out.
    pub fn return_threads(&mut self, frozen: Frozen) {
        for FrozenThread { task, signal } in frozen.threads {
            let Some(tid) = self.by_outer.get(&task.tid()) else { continue };
            if let Some(thread) = self.threads.get_mut(tid) {
                thread.standing = Standing::Still(task);
                thread.held_signal = signal;
            }
        }
    }

    /// Adds the state that only the guest knows to a process image. Signals that arrive from now on belong to the next
    /// guest.
    pub fn complete_image(&mut self, pid: u32, image: &mut ProcessImage) {
        self.captured = true;
        image.pid = pid;
        self.add_ignored_trap(image);
        self.as_told(&mut image.pending);
        self.complete_account(pid, &mut image.supplement.account);
        image.threads.iter_mut().for_each(|seen| self.complete_thread(seen));
    }

    /// Adds a thread's TID at home and its call progress to its image. A call in flight is reissued with its current
    /// sequence number.
    fn complete_thread(&self, seen: &mut ThreadImage) {
        let Some(&tid) = self.by_outer.get(&seen.tid) else { return };
        let Some(thread) = self.threads.get(&tid) else { return };
        seen.tid = tid;
        seen.calls = thread.seq - u64::from(thread.in_flight.is_some());
        seen.signals = thread.signals;
        self.as_told(&mut seen.pending);
        self.add_crash(thread.pid, seen);
        if let Some(again) = thread.again {
            (seen.rest, seen.moved) = (again.rest, again.moved);
        }
    }

    /// Replaces queued signals with the original `siginfo_t` from home. The lookup table is kept, because the migration
    /// may still be aborted.
    fn as_told(&self, pending: &mut [Vec<u8>]) {
        for queued in pending {
            if let Some(told) = SigInfo::of(queued).and_then(|info| original(&self.signals, &info).copied()) {
                *queued = told.0.to_vec();
            }
        }
    }

    /// Resumes a frozen family here after an aborted migration. Calls in flight are reissued with their sequence
    /// numbers.
    pub fn thaw(&mut self) {
        self.freezing = false;
        self.pressure.thawed();
        let was_captured = std::mem::take(&mut self.captured);
        self.has_asked_home = false;
        self.end_crashed();
        for thread in self.threads.values_mut() {
            if was_captured {
                // Home may have adopted the mask in the image, which can be that of a signal handler.
                (thread.told_mask, thread.kept_at_home) = (None, 0);
            }
            thread.early_answer = None;
            if thread.in_flight.take().is_some() {
                thread.seq -= 1;
            }
            // If the thread has died, its exit is reported separately.
            if let Standing::Still(task) = &thread.standing
                && let Ok(Some(again)) = stay_interrupted(task)
            {
                thread.again = Some(again);
            }
        }
        // Home has already sent these signals and is waiting for their acknowledgment.
        for (tid, number, info) in std::mem::take(&mut self.late_signals) {
            self.signal(tid, number, &info);
        }
        // Resume into another stop, so that the kernel reports again which threads are stopped by job control.
        self.start_with(|task| running(task.resume_to_stop()));
    }
}

/// Requests a thread to stop. A dead thread is not an error, because its exit is reported separately.
fn interrupt(task: &Running) -> Result<(), TraceError> {
    match task.interrupt() {
        Err(TraceError::Died(_)) => Ok(()),
        other => other,
    }
}

/// Makes a thread that was to resume from its restart block at home reissue the call from here, with the timeout that
/// remains at home.
fn stay_interrupted(task: &Stopped) -> Result<Option<Again>, TraceError> {
    let registers = task.registers()?;
    if registers.rax.cast_signed() != RESTART_BLOCK || !rest::is_at_home(registers.orig_rax) {
        return Ok(None);
    }
    let interrupted = Registers { rax: RESTART_WITHOUT_HANDLER.cast_unsigned(), ..registers };
    task.set_registers(&interrupted)?;
    Ok(Again::of(&interrupted, Rest::AtHome, 0))
}

/// Whether split calls are in progress, and of which kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfers {
    /// No split call is in progress.
    None,
    /// At least one is in progress, and it may block on a peer indefinitely.
    MayBlock,
    /// At least one is on a regular file, and so will finish by itself.
    Unblocked,
}

/// Prepares a stopped thread for capture. One in a seccomp stop is rewound to its `syscall` instruction. A signal that
/// was about to be delivered is returned with its original `siginfo_t`.
fn backed_up(
    task: Stopped,
    event: Event,
    signals: &mut std::collections::HashMap<i32, SigInfo>,
) -> Result<(Stopped, Option<SigInfo>), TraceError> {
    match event {
        Event::Seccomp => {
            let registers = task.registers()?;
            Ok((before_call(task, &registers)?, None))
        }
        Event::Signal(_) => {
            let info = task.signal_info()?;
            let told = original(signals, &info).copied();
            if told.is_some() {
                signals.remove(&info.value());
            }
            Ok((task, Some(told.unwrap_or(info))))
        }
        _ => Ok((task, None)),
    }
}
