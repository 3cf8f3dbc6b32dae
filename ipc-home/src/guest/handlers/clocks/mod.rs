//! CPU-time clocks, which continue from their values on the previous node.

use std::os::fd::AsFd;

use machine::pid::HomePid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::clock;
use machine::sys::seccomp::{self, Notification, NotificationReply};
use syscalls::abi::low_i32;

use super::{Handler, Verdict};
use crate::guest::home_shared::calls::{EFAULT_RESULT, HomeSharedUse};
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::marshal::Memory;
use crate::syscall::vocabulary::{Route, Special};

/// The process or thread whose CPU time a clock measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClockOwner {
    Process(HomePid),
    Thread(HomePid),
}

impl ClockOwner {
    /// Decodes a clock ID used by thread `tid` of process `pid`. Returns `None` if it is not a CPU-time clock.
    fn from_clock_id(clock: i32, pid: HomePid, tid: HomePid) -> Option<ClockOwner> {
        let id_or_self =
            |own| Some((!(clock >> 3)).cast_unsigned()).filter(|id| *id != 0).map_or(own, HomePid::new);
        match clock {
            libc::CLOCK_PROCESS_CPUTIME_ID => Some(ClockOwner::Process(pid)),
            libc::CLOCK_THREAD_CPUTIME_ID => Some(ClockOwner::Thread(tid)),
            ..0 if clock & CLOCK_TYPE_MASK == PROCESS_CLOCK_TYPE => {
                Some(ClockOwner::Process(id_or_self(pid)))
            }
            ..0 if clock & CLOCK_TYPE_MASK == THREAD_CLOCK_TYPE => Some(ClockOwner::Thread(id_or_self(tid))),
            _ => None,
        }
    }
}

/// Answers `clock_gettime` for CPU-time clocks.
#[derive(Debug, Default)]
pub(crate) struct CpuClockHandler;

impl Handler for CpuClockHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        (call.class == Route::Special(Special::Clock)).then(|| read_cpu_clock(bodies, call.tid, &call.args))
    }
}

fn read_cpu_clock(bodies: &Bodies, tid: HomePid, args: &[u64; 6]) -> Verdict {
    let owner = clock_owner(bodies, tid, args[0]);
    if matches!(owner, Some(ClockOwner::Process(pid)) if !bodies.processes.contains_key(&pid)) {
        return Verdict::ComeHome("reading the CPU clock of another process", libc::EINVAL);
    }
    let Some(view) = bodies.memory_of(tid) else { return Verdict::ThreadLost };
    let is_written = write_cpu_time(bodies, tid, args, &view);
    match view.missing_page() {
        Some(page) => Verdict::FetchPage(page),
        None if is_written => Verdict::Return(0),
        None => Verdict::RunLocally,
    }
}

/// Answers the call of a thread that is being stepped out of the vDSO, which makes this call for clocks that it
/// cannot read itself.
pub(crate) fn answer_vdso_clock_call(bodies: &Bodies, tid: HomePid, call: Notification) {
    let Some(process) = bodies.process_of(tid) else { return };
    let is_written = write_cpu_time(bodies, tid, &call.args, &BodyMemory::new(process));
    let response = match HomeSharedUse::of_call(bodies, tid, call.nr, &call.args) {
        _ if is_written => NotificationReply::Return(0),
        HomeSharedUse::Unused => NotificationReply::Continue,
        HomeSharedUse::Futex | HomeSharedUse::NeedsHome => NotificationReply::Return(EFAULT_RESULT),
    };
    // ENOENT means that the caller was killed. Its exit is reported separately.
    let _ = seccomp::reply(process.listener.as_fd(), call.id, response);
}

/// Writes the corrected CPU time to the program's buffer. Returns false for other clocks and for all errors, which
/// are left to the local kernel.
fn write_cpu_time(bodies: &Bodies, tid: HomePid, args: &[u64; 6], view: &BodyMemory<'_>) -> bool {
    total_cpu_time_ns(bodies, tid, args[0]).is_some_and(|ns| {
        let time = [ns / NANOS_PER_SECOND, ns % NANOS_PER_SECOND].map(u64::to_le_bytes);
        let (addr, time) = (RemoteAddr::new(args[1]), time.as_flattened());
        view.writable_len(addr, time.len() as u64) == Ok(time.len() as u64) && view.write(addr, time).is_ok()
    })
}

fn clock_owner(bodies: &Bodies, tid: HomePid, clock: u64) -> Option<ClockOwner> {
    ClockOwner::from_clock_id(low_i32(clock), bodies.pid_of(tid)?, tid)
}

/// Returns the time of a CPU-time clock, including the time used on earlier nodes, or `None` for any other clock.
fn total_cpu_time_ns(bodies: &Bodies, tid: HomePid, clock: u64) -> Option<u64> {
    let (before, local_ns) = match clock_owner(bodies, tid, clock)? {
        ClockOwner::Process(pid) => {
            let process = bodies.processes.get(&pid)?;
            let local_ns = clock::cpu_time_ns(process.outer_pid).ok()?.unsigned_abs();
            (process.cpu_account.cpu_at_home + process.cpu_account.away, local_ns)
        }
        ClockOwner::Thread(target_tid) => {
            let pid = bodies.pid_of(tid)?;
            let thread = bodies.threads.get(&target_tid).filter(|thread| thread.pid == pid)?;
            let [run_ns, ..] = procfs::schedstat(thread.outer_tid)?;
            (thread.cpu_on_earlier_nodes, run_ns)
        }
    };
    Some(before.user.saturating_add(before.system).saturating_mul(1000).saturating_add(local_ns))
}

/// Mask of the type bits in a negative clock ID. The other bits are the inverted PID or TID
/// (linux/posix-timers_types.h).
const CLOCK_TYPE_MASK: i32 = 7;
const PROCESS_CLOCK_TYPE: i32 = 2;
const THREAD_CLOCK_TYPE: i32 = 6;

/// Nanoseconds per second.
const NANOS_PER_SECOND: u64 = 1_000_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_ids_are_decoded_to_their_owner() {
        let owner_of = |clock| ClockOwner::from_clock_id(clock, HomePid::new(10), HomePid::new(11));
        assert_eq!(
            [2, -6, !40 << 3 | 2].map(owner_of),
            [10, 10, 40].map(HomePid::new).map(ClockOwner::Process).map(Some)
        );
        assert_eq!(
            [3, -2, !40 << 3 | 6].map(owner_of),
            [11, 11, 40].map(HomePid::new).map(ClockOwner::Thread).map(Some)
        );
        assert_eq!([libc::CLOCK_BOOTTIME, libc::CLOCK_MONOTONIC_COARSE, -1].map(owner_of), [None; 3]);
    }
}
