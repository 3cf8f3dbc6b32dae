//! Handles calls that only the program itself can make at home. The thread waits before the call, the family requests
//! to come home, and the call is restarted there. For home this is an ordinary migration. If it fails, the threads
//! resume here and the call requests it again.

use std::rc::Rc;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::ptrace::{RESTART_ALWAYS, Registers};
use machine::sys::seccomp::NotificationReply;
use migration::process::remote::Remote;
use migration::process::tracee::{Running, Stopped};

use super::Guest;
use super::bodies::Bodies;
use super::calls::{rewind_to_syscall, skip_call};
use super::state::{NO_CHILD, PendingCall, PendingKind, ThreadState, TrapWait};
use crate::protocol::FileClass;
use crate::syscall::at_home::{self, Reach};
use crate::syscall::marshal::{Split, SplitKind};
use crate::syscall::{describe, name};

/// The permissions that home grants a family.
#[derive(Clone, Copy, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Terms {
    /// Home takes the family back on request.
    pub allows_coming_home: bool,
    /// Home lets a program access the memory of other processes of its user.
    pub allows_process_vm: bool,
}

impl Guest {
    /// Handles home's reply that only the program itself can make this call.
    pub(super) fn on_come_home_reply(&mut self, tid: HomePid, seq: u64) {
        let Some(thread) = self.bodies.threads.get_mut(&tid).filter(|thread| thread.seq == seq) else {
            return;
        };
        let next = match std::mem::replace(&mut thread.state, ThreadState::Lost) {
            ThreadState::Waiting(task, call) => {
                let reason = match call.kind {
                    PendingKind::Forwarded {
                        split: Some(Split { kind: SplitKind::Write | SplitKind::Send, .. }),
                        ..
                    } => "a write of more than 256 KiB that must stay whole",
                    _ => name(call.nr),
                };
                come_home_for_call(&mut self.bodies, tid, task, call, (reason, libc::EIO))
            }
            ThreadState::Trapped(task, TrapWait::Map { addr, length, at_exit }) => come_home_for_mmap(
                &mut self.bodies,
                tid,
                task,
                at_exit.then_some((addr, length)),
                ("mmap of a shared writable file", libc::ENODEV),
            ),
            // Home recalls the family by itself in this case, so no request is needed.
            ThreadState::Trapped(task, TrapWait::Clone(pending_clone)) if pending_clone.tid == NO_CHILD => {
                wait_for_home(task, &pending_clone.registers)
            }
            // The thread is frozen. Restart the call wherever it resumes.
            other => {
                thread.state = other;
                return self.on_reply(tid, seq, RESTART_ALWAYS, FileClass::Other, &Bytes::new());
            }
        };
        self.bodies.set_state(tid, next);
    }
}

/// Brings the family home for a call that is waiting in a seccomp notification. `reason` is shown by `homing why`;
/// if it is just the call's name, the responsible argument is added. A program that may not come home gets `errno`.
pub(super) fn come_home_for_call(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Running,
    call: PendingCall,
    (reason, errno): (&'static str, i32),
) -> ThreadState {
    if reason == name(call.nr) && bodies.can_come_home(tid) {
        bodies.outbox.request_come_home(describe(call.nr, &call.args));
    }
    if try_come_home(bodies, tid, reason) {
        return ThreadState::Waiting(task, PendingCall { kind: PendingKind::ComingHome, ..call });
    }
    bodies.respond(tid, task, call.notification, NotificationReply::Return(-i64::from(errno)))
}

/// Like `come_home_for_call`, for a thread in a seccomp stop.
pub(super) fn come_home_for_trap(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    registers: &Registers,
    (reason, errno): (&'static str, i32),
) -> ThreadState {
    if !try_come_home(bodies, tid, reason) {
        return skip_call(task, registers, -i64::from(errno));
    }
    wait_for_home(task, registers)
}

/// Unmaps the addresses reserved for a mapping, if any, and brings the family home so that the program makes the
/// `mmap` there.
pub(super) fn come_home_for_mmap(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    reserved: Option<(u64, u64)>,
    requirement: (&'static str, i32),
) -> ThreadState {
    let (waiter, code) = (Rc::clone(&bodies.waiter), bodies.reserved_region.code());
    let task = match reserved {
        None => Ok(task),
        Some((start, length)) => Remote::trapping(&waiter, task, code).and_then(|mut remote| {
            remote.call_checked(
                "unmapping the reserved addresses",
                libc::SYS_munmap,
                [start, length, 0, 0, 0, 0],
            )?;
            remote.restore()
        }),
    };
    let registers = task.and_then(|task| Ok((task.registers()?, task)));
    let Ok((registers, task)) = registers else { return ThreadState::Lost };
    come_home_for_trap(bodies, tid, task, &registers, requirement)
}

/// Requests to come home. Returns false, and counts the refusal, if this thread may not.
pub(super) fn try_come_home(bodies: &mut Bodies, tid: HomePid, reason: &'static str) -> bool {
    if !bodies.can_come_home(tid) {
        *bodies.outbox.refused.entry(reason).or_default() += 1;
        return false;
    }
    bodies.outbox.request_come_home(reason.to_owned());
    true
}

/// Rewinds a thread in a seccomp stop and holds it until the family is home.
pub(super) fn wait_for_home(task: Stopped, registers: &Registers) -> ThreadState {
    rewind_to_syscall(task, registers)
        .map_or(ThreadState::Lost, |task| ThreadState::Trapped(task, TrapWait::ComingHome))
}

/// Returns why a call that could be forwarded must still be made by the program itself, and the errno if it may not
/// come home.
pub(super) fn home_requirement(nr: u32, image: &[u8]) -> Option<(&'static str, i32)> {
    if opens_memory(nr, image) {
        return Some(("/proc/self/mem", libc::ENOENT));
    }
    has_notify_cookie(nr, image).then_some(("mq_notify", libc::ENOSYS))
}

/// Returns whether a call may open `/proc/PID/mem`, by any path. Writes to that file must reach the memory that the
/// program runs in. For confined programs, home itself denies the open.
fn opens_memory(nr: u32, image: &[u8]) -> bool {
    let is_open = || at_home::at_home(nr).is_some_and(|call| matches!(call.reach, Reach::File(_)));
    let is_mem_path = |path: &[u8]| path == b"mem" || path.ends_with(b"/mem") && path != b"/dev/mem";
    image.len() >= 3 && is_open() && image.split(|byte| *byte == 0).any(is_mem_path)
}

/// Returns whether this is an `mq_notify` with `SIGEV_THREAD`, whose event points to a cookie that the kernel reads
/// from the program's memory.
fn has_notify_cookie(nr: u32, image: &[u8]) -> bool {
    let notify = image.get(12..16).and_then(|word| word.try_into().ok()).map(i32::from_le_bytes);
    i64::from(nr) == libc::SYS_mq_notify && notify == Some(libc::SIGEV_THREAD)
}
