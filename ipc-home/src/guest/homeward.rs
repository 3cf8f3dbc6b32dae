//! Handles calls that only the program itself can make at home. The thread waits before the call, the family requests
//! to come home, and the call is restarted there. For home this is an ordinary migration. If it fails, the threads
//! resume here and the call requests it again.

use std::rc::Rc;

use bytes::Bytes;
use migration::process::remote::Remote;
use migration::process::tracee::{Running, Stopped};
use migration::sys::ptrace::{RESTART_ALWAYS, Registers};
use migration::sys::seccomp::Answer;

use super::calls::{before_call, skip};
use super::effect::Effect;
use super::state::{Kind, Standing, Trapped, Waiting};
use super::{Guest, waits};
use crate::protocol::FileClass;
use crate::syscall::at_home::{self, Reach};
use crate::syscall::marshal::{Split, SplitKind};
use crate::syscall::{describe, name};

/// The features that home and guest have negotiated for a family. The first protocol version has none of them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// Home takes the family back on request.
    pub takes_back: bool,
    /// Home mirrors the memory that processes share on the guest.
    pub shares_memory: bool,
    /// Home lets a program access the memory of other processes of its user.
    pub opens_families: bool,
    /// Home executes the calls listed in [`syscalls::earlier`], and accepts supplements to images and to files under
    /// `/proc`.
    pub supplements: bool,
    /// Home offloads pipes and connections to [direct channels](crate::ways).
    pub ways: bool,
    /// Home's deputies unmap what their bodies have unmapped.
    pub unmaps: bool,
    /// The guest applies the initial content of shared memory only the first time and ignores it in later replies.
    pub fills_once: bool,
    /// The guest can map shared memory so that `mprotect` cannot make it writable.
    pub maps_read_only: bool,
    /// The guest holds a thread before a fork when home replies with `ComeHome`.
    pub waits_at_forks: bool,
    /// Home accepts the commands of [`syscalls::earlier::ioctl_class`].
    pub more_ioctls: bool,
    /// Home accepts a list of mappings in several frames.
    pub long_layouts: bool,
}

impl Guest {
    /// Brings the family home for a call that is waiting in a seccomp notification. `reason` is shown by `homing why`;
    /// if it is just the call's name, the responsible argument is added. A program that may not come home gets `errno`.
    pub(super) fn call_at_home(
        &mut self,
        tid: u32,
        task: Running,
        call: Waiting,
        (what, errno): (&'static str, i32),
    ) -> Standing {
        if what == name(call.nr) && self.can_come_home(tid) {
            self.ask_for_home(describe(call.nr, &call.args));
        }
        if self.comes_home(tid, what) {
            return Standing::Waiting(task, Waiting { kind: Kind::Homeward, ..call });
        }
        self.answer(tid, task, call.notification, Answer::Return(-i64::from(errno)))
    }

    /// Like `come_home_for_call`, for a thread in a seccomp stop.
    pub(super) fn trap_at_home(
        &mut self,
        tid: u32,
        task: Stopped,
        registers: &Registers,
        (what, errno): (&'static str, i32),
    ) -> Standing {
        if !self.comes_home(tid, what) {
            return skip(task, registers, -i64::from(errno));
        }
        wait_for_home(task, registers)
    }

    /// Handles home's reply that only the program itself can make this call.
    pub(super) fn sent_home(&mut self, tid: u32, seq: u64) {
        self.direct.recalled.remove(&tid);
        let Some(thread) = self.threads.get_mut(&tid).filter(|thread| thread.seq == seq) else { return };
        let next = match std::mem::replace(&mut thread.standing, Standing::Lost) {
            Standing::Waiting(task, call) => {
                let what = match call.kind {
                    Kind::Forwarded {
                        split: Some(Split { kind: SplitKind::Write | SplitKind::Send, .. }),
                        ..
                    } => "a write of more than 256 KiB that must stay whole",
                    _ => name(call.nr),
                };
                self.call_at_home(tid, task, call, (what, libc::EIO))
            }
            Standing::Trapped(task, Trapped::Map { addr, length, at_exit }) => self.map_itself(
                tid,
                task,
                at_exit.then_some((addr, length)),
                ("mmap of a shared writable file", libc::ENODEV),
            ),
            // Home recalls the family by itself in this case, so no request is needed.
            Standing::Trapped(task, Trapped::Birth(birth)) if birth.tid == 0 => {
                wait_for_home(task, &birth.registers)
            }
            // The thread is frozen. Restart the call wherever it resumes.
            other => {
                thread.standing = other;
                return self.returned(tid, seq, RESTART_ALWAYS, FileClass::Other, &Bytes::new());
            }
        };
        self.stand(tid, next);
    }

    /// Unmaps the addresses reserved for a mapping, if any, and brings the family home so that the program makes the
    /// `mmap` there.
    pub(super) fn map_itself(
        &mut self,
        tid: u32,
        task: Stopped,
        taken: Option<(u64, u64)>,
        need: (&'static str, i32),
    ) -> Standing {
        let (waiter, code) = (Rc::clone(&self.waiter), self.foothold.code());
        let task = match taken {
            None => Ok(task),
            Some((start, length)) => Remote::trapping(&waiter, task, code).and_then(|mut remote| {
                remote.must("unmapping the reserved addresses", libc::SYS_munmap, [start, length, 0, 0, 0, 0])?;
                remote.leave()
            }),
        };
        let registers = task.and_then(|task| Ok((task.registers()?, task)));
        let Ok((registers, task)) = registers else { return Standing::Lost };
        self.trap_at_home(tid, task, &registers, need)
    }

    /// Returns whether this thread may bring the family home. A `vfork` child may not, because its parent is blocked
    /// until the exec and could not migrate.
    pub(super) fn can_come_home(&self, tid: u32) -> bool {
        self.terms.takes_back && self.process_of(tid).is_some_and(|process| !process.borrows_memory)
    }

    /// Requests to come home. Returns false, and counts the refusal, if this thread may not.
    pub(super) fn comes_home(&mut self, tid: u32, what: &'static str) -> bool {
        if !self.can_come_home(tid) {
            *self.refused.entry(what).or_default() += 1;
            return false;
        }
        self.ask_for_home(what.to_owned());
        true
    }

    /// Sends the request to come home, unless one was already sent. Only the first reason is reported.
    pub(super) fn ask_for_home(&mut self, what: String) {
        if !std::mem::replace(&mut self.has_asked_home, true) {
            self.effects.push_back(Effect::ComeHome { what });
        }
    }
}

/// Rewinds a thread in a seccomp stop and holds it until the family is home.
pub(super) fn wait_for_home(task: Stopped, registers: &Registers) -> Standing {
    before_call(task, registers).map_or(Standing::Lost, |task| waits(task, Trapped::Homeward))
}

/// Returns why a call that could be forwarded must still be made by the program itself, and the errno if it may not
/// come home.
pub(super) fn need(nr: u32, image: &[u8]) -> Option<(&'static str, i32)> {
    if opens_memory(nr, image) {
        return Some(("/proc/self/mem", libc::ENOENT));
    }
    names_cookie(nr, image).then_some(("mq_notify", libc::ENOSYS))
}

/// Returns whether a call may open `/proc/PID/mem`, by any path. Writes to that file must reach the memory that the
/// program runs in. For confined programs, home itself denies the open.
fn opens_memory(nr: u32, image: &[u8]) -> bool {
    let is_open = || at_home::at_home(nr).is_some_and(|call| matches!(call.reach, Reach::File(_)));
    let names = |path: &[u8]| path == b"mem" || path.ends_with(b"/mem") && path != b"/dev/mem";
    image.len() >= 3 && is_open() && image.split(|byte| *byte == 0).any(names)
}

/// Returns whether this is an `mq_notify` with `SIGEV_THREAD`, whose event points to a cookie that the kernel reads
/// from the program's memory.
fn names_cookie(nr: u32, image: &[u8]) -> bool {
    let notify = image.get(12..16).and_then(|word| word.try_into().ok()).map(i32::from_le_bytes);
    i64::from(nr) == libc::SYS_mq_notify && notify == Some(libc::SIGEV_THREAD)
}
