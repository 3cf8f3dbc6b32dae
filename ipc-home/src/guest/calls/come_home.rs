//! Handles calls that only the program itself can make at home. The thread waits before the call, the family requests
//! to come home, and the call is restarted there. For home this is an ordinary migration. If it fails, the threads
//! resume here and the call requests it again.

use machine::pid::HomePid;
use machine::sys::ptrace::ERESTARTNOINTR;
use migration::leave::sharers::HOME_SHARED_PAGES_MAX;
use migration::process::remote::Injector;
use migration::process::tracee::{Running, Stopped};

use super::replies::Reply;
use super::trap::Trap;
use crate::guest::GuestFamily;
use crate::guest::memory::mapping::unmap_placeholder;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{
    CallWait, NO_CHILD, NextState, PendingCall, PendingMmap, StopWait, ThreadState,
};
use crate::syscall::at_home::{self, Scope};
use crate::syscall::marshal::PiecewiseKind;
use crate::syscall::{describe, name};

/// The permissions that home grants a family.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct FamilyPermissions {
    /// Home takes the family back on request.
    pub allows_coming_home: bool,
    /// Whether the guest may answer file system calls from home's promises.
    pub file_cache: file_cache::Mode,
}

/// Why a system call needs the program to be at home, as `homing why` shows it, and the errno with which the call fails
/// if the program may not come home.
pub(crate) type ComeHomeReason = (&'static str, i32);

const LARGE_MAPPING_REASON: &str = "mmap of more than 64 pages of shared memory that others use";
const _: () = assert!(HOME_SHARED_PAGES_MAX == 64, "LARGE_MAPPING_REASON names this limit");

impl GuestFamily {
    /// Handles home's reply that only the program itself can make this call.
    pub(crate) fn on_come_home_reply(&mut self, tid: HomePid, seq: u64, is_mapping_too_large: bool) {
        let bodies = &mut self.bodies;
        let Some(thread) = bodies.threads.get_mut(&tid).filter(|thread| thread.seq == seq) else { return };
        let next = match thread.take_state() {
            ThreadState::Waiting(task, call) => {
                let reason = match call.wait_state {
                    CallWait::Forwarded { split: Some(split), .. }
                        if matches!(split.kind, PiecewiseKind::Write | PiecewiseKind::Send) =>
                    {
                        "a write of more than 256 KiB that must stay whole"
                    }
                    _ => name(call.nr),
                };
                come_home_for_call(bodies, task, call, (reason, libc::EIO))
            }
            ThreadState::Trapped(task, StopWait::MmapReply(map)) => {
                let reason = if is_mapping_too_large {
                    request_home_for_shared(bodies, tid, LARGE_MAPPING_REASON);
                    LARGE_MAPPING_REASON
                } else if task.registers().is_ok_and(|call| call.r10 & libc::MAP_SHARED as u64 == 0) {
                    "a private mapping of a file that may change"
                } else {
                    "mmap of a shared writable file"
                };
                come_home_for_mmap(bodies, tid, task, map, (reason, libc::ENODEV))
            }
            // Home recalls the family by itself in this case, so no request is needed.
            ThreadState::Trapped(task, StopWait::Clone(pending_clone)) if pending_clone.tid == NO_CHILD => {
                hold_until_home(Trap { tid, task, registers: pending_clone.registers })
            }
            // The thread is frozen. Restart the call wherever it resumes.
            other => {
                thread.state = other;
                return self.on_reply(tid, seq, Reply::without_outputs(ERESTARTNOINTR));
            }
        };
        self.bodies.set_state(tid, next);
    }
}

/// Brings the family home for a system call that is waiting in a seccomp notification. If `reason` is just the call's
/// name, the argument that requires home is added to it. A program that may not come home gets `errno`.
pub(crate) fn come_home_for_call(
    bodies: &mut Bodies,
    task: Running,
    call: PendingCall,
    (reason, errno): ComeHomeReason,
) -> NextState {
    if reason == name(call.nr) && bodies.can_come_home(call.tid) {
        bodies.uplink.request_come_home(describe(call.nr, &call.args));
    }
    if try_come_home(bodies, call.tid, reason) {
        return call.keep_waiting(task, CallWait::ComingHome);
    }
    bodies.return_from_call(task, &call, -i64::from(errno))
}

/// Brings the family home for a call that ptrace has stopped. A program that may not come home gets `errno`.
pub(crate) fn come_home_for_trap(
    bodies: &mut Bodies,
    trap: Trap,
    (reason, errno): ComeHomeReason,
) -> NextState {
    if !try_come_home(bodies, trap.tid, reason) {
        return trap.skip_call(-i64::from(errno));
    }
    hold_until_home(trap)
}

/// Unmaps the addresses reserved for a mapping, if any, and brings the family home so that the program makes the
/// `mmap` there.
pub(crate) fn come_home_for_mmap(
    bodies: &mut Bodies,
    tid: HomePid,
    mut task: Stopped,
    map: PendingMmap,
    requirement: ComeHomeReason,
) -> NextState {
    if map.is_reserved {
        let mut remote =
            Injector::with_trap_code(&bodies.waiter, task, bodies.reserved_region.code_address())?;
        unmap_placeholder(&mut remote, map)?;
        task = remote.restore()?;
    }
    come_home_for_trap(bodies, Trap::new(tid, task)?, requirement)
}

/// Asks home to take the family back. Returns false, and counts the refusal, if this thread may not bring it home.
pub(crate) fn try_come_home(bodies: &mut Bodies, tid: HomePid, reason: &'static str) -> bool {
    if !bodies.can_come_home(tid) {
        *bodies.uplink.statistics.refused_calls.entry(reason).or_default() += 1;
        return false;
    }
    bodies.uplink.request_come_home(reason.to_owned());
    true
}

/// Asks home to take the family back for shared memory that has stayed there, if this thread may bring it home.
pub(crate) fn request_home_for_shared(bodies: &mut Bodies, tid: HomePid, reason: &str) {
    if bodies.can_come_home(tid) {
        bodies.uplink.request_come_home_for_shared(reason.to_owned());
    }
}

/// Rewinds a thread in a seccomp stop and holds it until the family is home.
pub(crate) fn hold_until_home(trap: Trap) -> NextState {
    Ok(ThreadState::Trapped(trap.rewind_to_syscall()?, StopWait::ComingHome))
}

/// Returns why a call that could be forwarded must still be made by the program itself, and the errno if it may not
/// come home.
pub(crate) fn reason_to_come_home(nr: u32, image: &[u8]) -> Option<ComeHomeReason> {
    if opens_proc_mem(nr, image) {
        return Some(("/proc/self/mem", libc::ENOENT));
    }
    is_mq_notify_thread(nr, image).then_some(("mq_notify", libc::ENOSYS))
}

/// Returns whether a call may open `/proc/PID/mem`, by any path. Writes to that file must reach the memory that the
/// program runs in. For confined programs, home itself denies the open.
fn opens_proc_mem(nr: u32, image: &[u8]) -> bool {
    let is_open = || at_home::call_properties(nr).is_some_and(|call| matches!(call.scope, Scope::File(_)));
    let is_mem_path = |path: &[u8]| path == b"mem" || path.ends_with(b"/mem") && path != b"/dev/mem";
    image.len() >= 3 && is_open() && image.split(|byte| *byte == 0).any(is_mem_path)
}

/// Returns whether this is an `mq_notify` with `SIGEV_THREAD`, whose event points to a cookie that the kernel reads
/// from the program's memory.
fn is_mq_notify_thread(nr: u32, image: &[u8]) -> bool {
    let notify = image.get(12..16).and_then(|word| word.try_into().ok()).map(i32::from_le_bytes);
    i64::from(nr) == libc::SYS_mq_notify && notify == Some(libc::SIGEV_THREAD)
}
