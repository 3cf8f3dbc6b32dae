//! CPU-time clocks, which continue from their values on the previous node.

use std::os::fd::AsFd;

use migration::process::tracee::Running;
use migration::procfs;
use migration::sys::clock;
use migration::sys::seccomp::{self, Answer, Notification};

use super::memory::View;
use super::state::{Standing, Waiting};
use super::{Guest, low_i32};
use crate::syscall::marshal::Memory;

/// The process or thread whose CPU time a clock measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Process(u32),
    Thread(u32),
}

impl Owner {
    /// Decodes a clock ID used by thread `tid` of process `pid`. Returns `None` if it is not a CPU-time clock.
    fn of(clock: i32, pid: u32, tid: u32) -> Option<Owner> {
        let named = |own| Some((!(clock >> 3)).cast_unsigned()).filter(|id| *id != 0).unwrap_or(own);
        match clock {
            libc::CLOCK_PROCESS_CPUTIME_ID => Some(Owner::Process(pid)),
            libc::CLOCK_THREAD_CPUTIME_ID => Some(Owner::Thread(tid)),
            ..0 if clock & KIND == OF_PROCESS => Some(Owner::Process(named(pid))),
            ..0 if clock & KIND == OF_THREAD => Some(Owner::Thread(named(tid))),
            _ => None,
        }
    }
}

impl Guest {
    /// Handles a `clock_gettime` that may refer to a CPU-time clock.
    pub(super) fn read_clock(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        if matches!(self.owner(tid, call.args[0]), Some(Owner::Process(pid)) if !self.processes.contains_key(&pid))
        {
            return self.call_at_home(tid, task, call, ("reading the CPU clock of another process", libc::EINVAL));
        }
        let Some(view) = self.process_of(tid).map(View::of) else { return Standing::Lost };
        let answer = self.tell_time(tid, &call.args, &view);
        match view.missing() {
            Some(page) => self.wait_for_page(tid, task, call, page),
            None => self.answer(tid, task, call.notification, answer),
        }
    }

    /// Like `read_clock`, for a thread that is being stepped out of the vDSO, which makes this call for clocks that it
    /// cannot read itself.
    pub(super) fn read_clock_in_vdso(&self, tid: u32, Notification { id, args, .. }: Notification) {
        let Some(process) = self.process_of(tid) else { return };
        // ENOENT means that the caller was killed. Its exit is reported separately.
        let _ = seccomp::answer(process.listener.as_fd(), id, self.tell_time(tid, &args, &View::of(process)));
    }

    /// Writes the corrected CPU time to the program's buffer. Other clocks, and all errors, are left to the local
    /// kernel.
    fn tell_time(&self, tid: u32, [clock, addr, ..]: &[u64; 6], view: &View<'_>) -> Answer {
        let written = self.time_ns(tid, *clock).is_some_and(|ns| {
            let time = [ns / NANOS, ns % NANOS].map(u64::to_le_bytes).concat();
            view.room(*addr, time.len() as u64) == Ok(time.len() as u64) && view.write(*addr, &time).is_ok()
        });
        if written { Answer::Return(0) } else { Answer::Continue }
    }

    fn owner(&self, tid: u32, clock: u64) -> Option<Owner> {
        Owner::of(low_i32(clock), self.threads.get(&tid)?.pid, tid)
    }

    fn time_ns(&self, tid: u32, clock: u64) -> Option<u64> {
        let (before, here) = match self.owner(tid, clock)? {
            Owner::Process(pid) => {
                let process = self.processes.get(&pid)?;
                (
                    process.account.at_home + process.account.away,
                    clock::processor_ns(process.outer).ok()?.unsigned_abs(),
                )
            }
            Owner::Thread(named) => {
                let pid = self.threads.get(&tid)?.pid;
                let thread = self.threads.get(&named).filter(|thread| thread.pid == pid)?;
                let counters = procfs::text(format!("/proc/{}/schedstat", thread.outer)).ok()?;
                (thread.spent_before, counters.split(' ').next()?.parse().ok()?)
            }
        };
        Some(before.user.saturating_add(before.system).saturating_mul(1000).saturating_add(here))
    }
}

/// Mask of the type bits in a negative clock ID. The other bits are the inverted PID or TID
/// (linux/posix-timers_types.h).
const KIND: i32 = 7;
const OF_PROCESS: i32 = 2;
const OF_THREAD: i32 = 6;

/// Nanoseconds per second.
const NANOS: u64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_names_its_owner() {
        let of = |clock| Owner::of(clock, 10, 11);
        assert_eq!([2, -6, !40 << 3 | 2].map(of), [10, 10, 40].map(Owner::Process).map(Some));
        assert_eq!([3, -2, !40 << 3 | 6].map(of), [11, 11, 40].map(Owner::Thread).map(Some));
        assert_eq!([libc::CLOCK_BOOTTIME, libc::CLOCK_MONOTONIC_COARSE, -1].map(of), [None; 3]);
    }
}
