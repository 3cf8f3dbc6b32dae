//! What only the program itself can do at home: its thread waits before the call, and the family asks to be brought home,
//! where the call is made again. To home that is an ordinary return; if it fails, the threads go on here, and the call asks again.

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

/// What home does for the family. One of the first version does nothing of it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Terms {
    /// It takes the family back when that asks for it.
    pub takes_back: bool,
    /// It mirrors the memory that processes share here.
    pub shares_memory: bool,
    /// It lets a program look into others of its user.
    pub opens_families: bool,
    /// It executes the calls of [`syscalls::earlier`], and takes supplements to images and to files under `/proc`.
    pub supplements: bool,
    /// It lends pipes and connections to [direct ways](crate::ways).
    pub ways: bool,
    /// Its deputies unmap what their bodies have unmapped.
    pub unmaps: bool,
    /// A guest gives shared memory its content when that is new to it, and passes over it later.
    pub fills_once: bool,
    /// A guest can map shared memory so that `mprotect` cannot make it writable.
    pub maps_read_only: bool,
    /// A guest lets a thread wait before a fork when home answers it with `ComeHome`.
    pub waits_at_forks: bool,
    /// Home accepts the commands of [`syscalls::earlier::ioctl_class`].
    pub more_ioctls: bool,
    /// Home accepts a list of mappings in several frames.
    pub long_layouts: bool,
}

impl Guest {
    /// A call that waits for its answer: `what` is its name for `homing why`, the errno for whoever may not come home.
    /// The mere name of the call is completed with the argument that is the cause.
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

    /// The same for a thread that the filter has stopped.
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

    /// Home says that only the program itself can make this call.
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
            // Home recalls the family on its own for this, so it is not asked to.
            Standing::Trapped(task, Trapped::Birth(birth)) if birth.tid == 0 => {
                wait_for_home(task, &birth.registers)
            }
            // It stands still: the call is made again wherever it goes on.
            other => {
                thread.standing = other;
                return self.returned(tid, seq, RESTART_ALWAYS, FileClass::Other, &Bytes::new());
            }
        };
        self.stand(tid, next);
    }

    /// Gives back the addresses that were taken for a mapping, if any, and has the program make it at home.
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
                remote.must("giving addresses back", libc::SYS_munmap, [start, length, 0, 0, 0, 0])?;
                remote.leave()
            }),
        };
        let registers = task.and_then(|task| Ok((task.registers()?, task)));
        let Ok((registers, task)) = registers else { return Standing::Lost };
        self.trap_at_home(tid, task, &registers, need)
    }

    /// The parent of a child of `vfork` stands still until that has a program of its own, and could not come.
    pub(super) fn can_come_home(&self, tid: u32) -> bool {
        self.terms.takes_back && self.process_of(tid).is_some_and(|process| !process.borrows_memory)
    }

    /// Asks for it once; false if this thread has to do without.
    pub(super) fn comes_home(&mut self, tid: u32, what: &'static str) -> bool {
        if !self.can_come_home(tid) {
            *self.refused.entry(what).or_default() += 1;
            return false;
        }
        self.ask_for_home(what.to_owned());
        true
    }

    /// Only the first reason is sent.
    pub(super) fn ask_for_home(&mut self, what: String) {
        if !std::mem::replace(&mut self.has_asked_home, true) {
            self.effects.push_back(Effect::ComeHome { what });
        }
    }
}

/// A thread that the filter has stopped waits before its call until the family is home.
pub(super) fn wait_for_home(task: Stopped, registers: &Registers) -> Standing {
    before_call(task, registers).map_or(Standing::Lost, |task| waits(task, Trapped::Homeward))
}

/// Why a call that can be gathered must still be made by the program itself, and the errno for whoever may not come home.
pub(super) fn need(nr: u32, image: &[u8]) -> Option<(&'static str, i32)> {
    if opens_memory(nr, image) {
        return Some(("/proc/self/mem", libc::ENOENT));
    }
    names_cookie(nr, image).then_some(("mq_notify", libc::ENOSYS))
}

/// Whether a call opens the memory of a process as a file, by whatever path it does. What is written there must be
/// what the program executes; home itself refuses it to whoever is confined.
fn opens_memory(nr: u32, image: &[u8]) -> bool {
    let is_open = || at_home::at_home(nr).is_some_and(|call| matches!(call.reach, Reach::File(_)));
    let names = |path: &[u8]| path == b"mem" || path.ends_with(b"/mem") && path != b"/dev/mem";
    image.len() >= 3 && is_open() && image.split(|byte| *byte == 0).any(names)
}

/// Whether a call has the kernel read the text that a notification by a new thread carries: its event only points there.
fn names_cookie(nr: u32, image: &[u8]) -> bool {
    let notify = image.get(12..16).and_then(|word| word.try_into().ok()).map(i32::from_le_bytes);
    i64::from(nr) == libc::SYS_mq_notify && notify == Some(libc::SIGEV_THREAD)
}
