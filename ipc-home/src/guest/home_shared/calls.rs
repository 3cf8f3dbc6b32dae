//! Keeps the guest's kernel away from home-shared memory, where it would wait for a page forever. A futex operation on
//! such memory is [forwarded](crate::guest::handlers), and any other call that would reach it here brings the family home.

use std::ops::Range;

use machine::pid::HomePid;
use machine::sys::ptrace::{NO_CALL, Registers};
use migration::process::tracee::{Running, Stopped};
use migration::travel::pages::PAGE;
use syscalls::abi::{low_i32, low_u32};

use crate::guest::calls::arguments::read_words;
use crate::guest::calls::come_home::{
    ComeHomeReason, come_home_for_call, come_home_for_trap, request_home_for_shared,
};
use crate::guest::calls::trap::Trap;
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::clone;
use crate::guest::tasks::process::{BodyProcess, overlaps};
use crate::guest::tasks::state::{NextState, PendingCall, PendingClone, ThreadState};
use crate::guest::tasks::stepping::is_in_vdso;
use crate::guest::tasks::thread::Thread;
use crate::syscall::futex::FutexOperation;
use crate::syscall::local_memory::accessed_ranges;
use crate::syscall::vocabulary::Route;
use crate::syscall::{classify, name};

/// How a call uses home-shared memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HomeSharedUse {
    /// The call does not use it, as far as the guest's kernel is concerned.
    Unused,
    /// The call is a futex operation that home can execute.
    Futex,
    /// Only the program itself can make the call, at home.
    NeedsHome,
}

impl HomeSharedUse {
    /// Classifies a call of thread `tid`.
    pub(crate) fn of_call(bodies: &Bodies, tid: HomePid, nr: u32, args: &[u64; 6]) -> HomeSharedUse {
        let Some(process) = bodies.process_of(tid).filter(|process| process.has_home_shared()) else {
            return HomeSharedUse::Unused;
        };
        if is_forwarded_futex(process, nr, args) {
            return HomeSharedUse::Futex;
        }
        let view = BodyMemory::new(process);
        let ranges = accessed_ranges(nr, args, |address| read_words(&view, address).map(|[word]| word));
        // A structure on a page that has not been fetched may point anywhere.
        let may_touch =
            view.missing_page().is_some() || ranges.iter().any(|range| process.touches_home_shared(range));
        if may_touch || unmaps_awaited_futex(bodies, tid, nr, args) {
            HomeSharedUse::NeedsHome
        } else {
            HomeSharedUse::Unused
        }
    }

    /// Classifies the call that a stopped thread is about to make or restart.
    pub(crate) fn of_registers(bodies: &Bodies, tid: HomePid, registers: &Registers) -> HomeSharedUse {
        HomeSharedUse::of_call(bodies, tid, low_u32(registers.orig_rax), &registers.arguments())
    }
}

/// Returns where a call of thread `tid` runs. Unlike [`classify`], it knows the home-shared futexes.
pub(crate) fn classify_for_thread(bodies: &Bodies, tid: HomePid, nr: u32, args: &[u64; 6]) -> Route {
    let is_futex = bodies.process_of(tid).is_some_and(|process| is_forwarded_futex(process, nr, args));
    if is_futex { Route::Home } else { classify(nr, args) }
}

fn is_forwarded_futex(process: &BodyProcess, nr: u32, args: &[u64; 6]) -> bool {
    FutexOperation::decode(nr, args).is_some_and(|operation| {
        operation.words(args).all(|word| process.is_home_shared(&word))
            && !operation.timeout(args).is_some_and(|timeout| process.touches_home_shared(&timeout))
    })
}

/// Returns whether a call removes a home-shared word on which another thread waits. After a migration that thread would
/// restart its wait at the guest, while home still executes it.
fn unmaps_awaited_futex(bodies: &Bodies, tid: HomePid, nr: u32, args: &[u64; 6]) -> bool {
    let unmaps = match i64::from(nr) {
        libc::SYS_munmap => true,
        libc::SYS_mmap => low_i32(args[3]) & libc::MAP_FIXED != 0,
        _ => false,
    };
    let (true, Some(pid), Some(process)) = (unmaps, bodies.pid_of(tid), bodies.process_of(tid)) else {
        return false;
    };
    let unmapped = args[0]..args[0].saturating_add(args[1]).saturating_add(PAGE - 1) & !(PAGE - 1);
    let is_unmapped = |word: Range<u64>| overlaps(&word, &unmapped) && process.is_home_shared(&word);
    bodies.threads_of(pid).filter_map(|(_, thread)| unfinished_call(thread)).any(|(nr, args)| {
        FutexOperation::decode(nr, &args).is_some_and(|operation| operation.words(&args).any(is_unmapped))
    })
}

fn unfinished_call(thread: &Thread) -> Option<(u32, [u64; 6])> {
    match &thread.state {
        ThreadState::Waiting(_, call) => Some((call.nr, call.args)),
        _ => thread.interrupted_call.map(|call| (call.nr, call.args)),
    }
}

/// Returns whether a new thread or process would have its stack, TLS or a thread ID in home-shared memory.
pub(crate) fn clone_uses_home_shared(process: &BodyProcess, pending: &PendingClone) -> bool {
    clone::accessed_ranges(pending).any(|range| process.touches_home_shared(&range))
}

/// Asks home to take the family back for call `nr`, if that is allowed, and returns the requirement to hold the thread
/// with.
pub(crate) fn request_home(bodies: &mut Bodies, tid: HomePid, nr: u32) -> ComeHomeReason {
    request_home_for_shared(bodies, tid, &format!("{} on shared memory", name(nr)));
    (name(nr), libc::EIO)
}

/// Brings the family home for a waiting call with an argument in home-shared memory.
pub(crate) fn come_home_for_argument(bodies: &mut Bodies, task: Running, call: PendingCall) -> NextState {
    // The buffer has been remapped since the call began. A restart would transfer its first part again.
    if call.transferred > 0 {
        return bodies.return_from_call(task, &call, call.transferred.cast_signed());
    }
    let requirement = request_home(bodies, call.tid, call.nr);
    come_home_for_call(bodies, task, call, requirement)
}

/// Brings the family home for a traced call that [needs it](HomeSharedUse::NeedsHome).
pub(crate) fn come_home(bodies: &mut Bodies, trap: Trap) -> NextState {
    if is_in_vdso(bodies, trap.tid, &trap.task) && !has_home_vdso(bodies, trap.tid) {
        return trap.skip_call(EFAULT_RESULT);
    }
    let requirement = request_home(bodies, trap.tid, low_u32(trap.registers.orig_rax));
    come_home_for_trap(bodies, trap, requirement)
}

/// Returns whether a thread in the vDSO must stay there, because it is about to make a call that needs home. If it
/// cannot migrate from there and `is_before_call`, this makes the call fail instead.
pub(crate) fn must_stay_in_vdso(bodies: &Bodies, tid: HomePid, task: &Stopped, is_before_call: bool) -> bool {
    let Ok(registers) = task.registers() else { return false };
    if HomeSharedUse::of_registers(bodies, tid, &registers) != HomeSharedUse::NeedsHome {
        return false;
    }
    let can_migrate = has_home_vdso(bodies, tid);
    if !can_migrate && is_before_call {
        let rax = EFAULT_RESULT.cast_unsigned();
        // If the thread has died, its exit is reported separately.
        let _ = task.set_registers(&Registers { rax, orig_rax: NO_CALL, ..registers });
    }
    can_migrate
}

/// Returns whether the process runs the same vDSO code as at home, so that a thread can migrate while inside it.
fn has_home_vdso(bodies: &Bodies, tid: HomePid) -> bool {
    bodies.process_of(tid).is_some_and(|process| process.vdso.is_unpatched())
}

/// The result of a call that needs home-shared memory and cannot come home.
pub(crate) const EFAULT_RESULT: i64 = -(libc::EFAULT as i64);
