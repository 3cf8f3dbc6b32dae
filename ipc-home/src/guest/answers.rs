//! Delivers home's replies to the threads that wait for them, in whatever state those threads are by now.

use std::os::fd::AsFd;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use migration::process::tracee::{Running, Stopped};
use migration::procfs;
use migration::sys::ptrace::{
    NO_CALL, RESTART_ALWAYS, RESTART_BLOCK, RESTART_IF_WANTED, RESTART_WITHOUT_HANDLER, Registers, Resume,
};
use migration::sys::seccomp::{self, Answer};
use migration::travel::image::Rest;

use super::calls::{before_call, skip};
use super::memory::View;
use super::state::{Again, InFlight, Kind, Standing, Trapped, Waiting};
use super::{Guest, low_u32, running, waits};
use crate::protocol::{FileClass, SharedPart};
use crate::syscall::marshal::{FileKind, Next, Scatter};
use crate::syscall::rest;

impl Guest {
    /// Handles home's reply to call `seq` of a thread.
    pub(super) fn returned(&mut self, tid: u32, seq: u64, result: i64, file: FileClass, tail: &Bytes) {
        self.call_bytes += tail.len() as u64;
        if self.threads.get(&tid).is_none_or(|thread| thread.seq != seq) {
            return tracing::debug!(tid, seq, "ignoring a reply with a stale sequence number");
        }
        if self.replied(tid, result, tail) {
            return;
        }
        self.ways().heard_from_home();
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let next = match std::mem::replace(&mut thread.standing, Standing::Lost) {
            Standing::Waiting(task, call) => self.complete(tid, task, call, result, file, tail),
            Standing::Trapped(task, Trapped::Settling(signal)) => {
                match self.complete_still(tid, task, true, (result, file, tail)) {
                    Standing::Still(task) => self.enter_handler(tid, task, signal),
                    other => other,
                }
            }
            Standing::Trapped(task, what) => self.complete_trap(tid, task, what, (result, tail)),
            Standing::Still(task) => self.complete_still(tid, task, self.going_home, (result, file, tail)),
            Standing::Running(task) if thread.in_flight.is_some() => {
                thread.early_answer = Some((result, file, tail.clone()));
                Standing::Running(task)
            }
            other => other,
        };
        self.stand(tid, next);
    }

    pub(super) fn complete(
        &mut self,
        tid: u32,
        task: Running,
        mut call: Waiting,
        result: i64,
        file: FileClass,
        tail: &Bytes,
    ) -> Standing {
        if self.is_given_back(tid, &mut call, result) {
            return self.route(tid, task, call);
        }
        let id = call.notification;
        match &call.kind {
            Kind::Gathering(_) | Kind::Homeward | Kind::Direct(_) => Standing::Waiting(task, call),
            Kind::Mirrored if result >= 0 => self.answer(tid, task, id, Answer::Continue),
            Kind::Mirrored => self.answer(tid, task, id, Answer::Return(result)),
            // A signal interrupted the check. It is queued now, but there may be more, so check again.
            Kind::Synced if is_restart(result) => self.sync(tid, task, call),

            Kind::Synced => self.answer(tid, task, id, Answer::Continue),
            Kind::Forwarded { .. }
                if call.is_open && (is_restart(result) || result == -i64::from(libc::EINTR)) =>
            {
                self.forward(tid, task, Waiting { is_open: false, ..call })
            }
            Kind::Forwarded { scatter, split } => {
                let Some(result) =
                    self.put_in_place(tid, scatter, (call.nr, &call.args), (result, file, tail))
                else {
                    return Standing::Lost;
                };
                match split.map_or(Next::Done(result), |split| split.next(result, kind_of(file))) {
                    Next::Piece(moved) => {
                        self.forward(tid, task, Waiting { moved, file: Some(file), ..call })
                    }
                    Next::Done(result) => {
                        self.has_ended(tid, call.nr, &call.args, result);
                        self.answer(tid, task, id, Answer::Return(result))
                    }
                }
            }
        }
    }

    /// Applies the local effects of a call that home has completed: resource limits and CPU accounting.
    fn has_ended(&mut self, tid: u32, nr: u32, args: &[u64; 6], result: i64) {
        if result == 0 {
            self.was_limited(tid, nr, args);
        }
        self.account(tid, nr, args, result);
    }

    /// Writes the outputs of a call into the body, and returns the result for the program; `None` if the body is gone.
    fn put_in_place(
        &self,
        tid: u32,
        scatter: &Scatter,
        (nr, args): (u32, &[u64; 6]),
        (result, file, tail): (i64, FileClass, &Bytes),
    ) -> Option<i64> {
        let corrected = self.with_counters(nr, args, file, tail);
        let (result, tail) = corrected.as_ref().map_or((result, tail), |(result, tail)| (*result, tail));
        Some(scatter.apply(result, tail, &View::of(self.process_of(tid)?)).unwrap_or_else(|error| {
            tracing::error!(tid, %error, "home's reply does not match the call's output buffers");
            -i64::from(libc::EIO)
        }))
    }

    /// Completes the call of a thread that has been frozen since, by writing the result to its registers. If
    /// `end_split_call` is set, a split call ends with the bytes transferred so far.
    pub(super) fn complete_still(
        &mut self,
        tid: u32,
        task: Stopped,
        ends: bool,
        (result, file, tail): (i64, FileClass, &Bytes),
    ) -> Standing {
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        let Some(InFlight { scatter, split }) = thread.in_flight.take() else { return Standing::Still(task) };
        thread.again = None;
        let Ok(before) = task.registers() else { return Standing::Lost };
        let (nr, args) = (low_u32(before.orig_rax), before.arguments());
        let Some(result) = self.put_in_place(tid, &scatter, (nr, &args), (result, file, tail)) else {
            return Standing::Lost;
        };
        let (result, moved) =
            match split.map_or(Next::Done(result), |split| split.next(result, kind_of(file))) {
                Next::Done(result) => (result, 0),
                // Return a partial count, as when a signal interrupts the call.
                Next::Piece(moved) if ends => (moved.cast_signed(), 0),
                Next::Piece(moved) => (RESTART_ALWAYS, moved),
            };
        self.has_ended(tid, nr, &args, result);
        // The restart block is usable only at home.
        let going_home = self.going_home;
        let result = if result == RESTART_BLOCK && !going_home { RESTART_WITHOUT_HANDLER } else { result };
        let after = settled(&before, before.orig_rax, result);
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.again =
                Again::of(&after, Rest::Whole, moved).map(|again| Again { is_open: moved > 0, ..again });
        }
        match task.set_registers(&after) {
            Ok(()) => Standing::Still(task),
            Err(_) => Standing::Lost,
        }
    }

    /// Responds to a seccomp notification. For a restart code the thread is also interrupted, because the kernel
    /// handles restarts only on the way through a stop or signal.
    pub(super) fn answer(&mut self, tid: u32, task: Running, id: u64, answer: Answer) -> Standing {
        let answer = match answer {
            Answer::Return(RESTART_BLOCK) => Answer::Return(RESTART_WITHOUT_HANDLER),
            other => other,
        };
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        let restarts = matches!(answer, Answer::Return(result) if is_restart(result));
        // A call that home never started does not count as interrupted.
        thread.interrupted_at_home = restarts && answer != Answer::Return(RESTART_ALWAYS);
        let interrupts = restarts || thread.deliver_under.is_some();
        let is_awake = std::mem::take(&mut thread.was_woken) || interrupts;
        if interrupts && task.interrupt().is_err() {
            return Standing::Lost;
        }
        let Some(process) = self.processes.get(&thread.pid) else { return Standing::Lost };
        if is_awake {
            let_it_sleep(task.tid());
        }
        // ENOENT means that the caller was killed. Its exit is reported separately.
        let _ = seccomp::answer(process.listener.as_fd(), id, answer);
        Standing::Running(task)
    }

    pub(super) fn complete_trap(
        &mut self,
        tid: u32,
        task: Stopped,
        what: Trapped,
        (result, tail): (i64, &[u8]),
    ) -> Standing {
        let Ok(registers) = task.registers() else { return Standing::Lost };
        let is_made =
            matches!(&what, Trapped::Unborn | Trapped::Returning | Trapped::Crashing(_) | Trapped::Unmap(_))
                || matches!(&what, Trapped::Birth(birth) if birth.tid != 0);
        if is_restart(result) && !is_made {
            // Home has forwarded a signal, which has already arrived. Its handler runs first, and then the call is
            // restarted.
            return running(before_call(task, &registers).and_then(|task| task.resume(Resume::Cont, 0)));
        }
        match what {
            Trapped::Exec | Trapped::ExecStrings(_) => skip(task, &registers, result),
            Trapped::Settling(signal) | Trapped::Unsettled(signal, _) => {
                self.enter_handler(tid, task, signal)
            }
            Trapped::Crashing(signal) => self.got_core_limit(tid, task, signal, (result, tail)),
            Trapped::Homeward => waits(task, what),
            Trapped::Returning if is_restart(result) => {
                self.ask_for_signals(tid);
                waits(task, what)
            }
            Trapped::Unborn | Trapped::Returning => running(task.resume(Resume::Cont, 0)),
            Trapped::Birth(birth) => self.birth_granted(tid, task, *birth, result),
            Trapped::Unmappable(_) if result == -i64::from(libc::EBADF) => skip(task, &registers, result),
            Trapped::Unmappable(failure) => skip(task, &registers, failure),
            Trapped::Unmap(mut parts) => {
                // If a signal interrupted the request, keep the range and send it again.
                parts.pop_if(|_| !is_restart(result));
                self.unmap_at_home(tid, task, parts)
            }
            Trapped::Map { addr, length, at_exit } => {
                self.mapped_at_home(tid, task, (addr, length, at_exit), (result, SharedPart::told(tail)))
            }
        }
    }
}

/// Waits until a thread that a signal or stop woke during a forwarded call is asleep again, now uninterruptibly.
/// Kernels before 6.12.53 and 6.17.3 lose a response that arrives in between, and the call would be executed twice.
pub(super) fn let_it_sleep(outer: u32) {
    let began = Instant::now();
    while procfs::is_runnable(outer) && began.elapsed() < FALLS_ASLEEP_WITHIN {
        thread::yield_now();
    }
}

/// Returns the registers of a frozen thread whose call has completed or must be restarted.
fn settled(before: &Registers, nr: u64, result: i64) -> Registers {
    match result {
        // The remaining sleep time is kept in the shadow thread's restart block.
        RESTART_BLOCK if rest::is_at_home(nr) => {
            Registers { rax: result.cast_unsigned(), orig_rax: nr, ..*before }
        }
        RESTART_BLOCK => Registers { rax: RESTART_ALWAYS.cast_unsigned(), orig_rax: nr, ..*before },
        _ if is_restart(result) => Registers { rax: result.cast_unsigned(), orig_rax: nr, ..*before },
        _ => Registers { rax: result.cast_unsigned(), orig_rax: NO_CALL, ..*before },
    }
}

fn kind_of(file: FileClass) -> FileKind {
    match file {
        FileClass::Regular => FileKind::Regular,
        FileClass::Stream => FileKind::Stream,
        FileClass::Other | FileClass::Counters(..) => FileKind::Other,
    }
}

/// Returns whether the thread's call fails with EINTR if a handler without SA_RESTART runs next.
pub(super) fn is_interrupted(registers: &Registers) -> bool {
    registers.rax.cast_signed() == RESTART_IF_WANTED
}

/// Returns whether `result` is one of the kernel's internal restart codes (`ERESTART*`).
pub(super) fn is_restart(result: i64) -> bool {
    (RESTART_BLOCK..=-512).contains(&result)
}

/// Timeout for a woken thread to sleep again. It takes only microseconds if a CPU is free.
const FALLS_ASLEEP_WITHIN: Duration = Duration::from_secs(1);
