//! File mappings made while away: addresses are the guest's, pages are home's.
//!
//! The body takes anonymous memory at an address that its own kernel finds; home maps the file at the same address in
//! the deputy; the pages are fetched when they are touched.

use std::collections::HashSet;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use bytes::Bytes;
use migration::process::remote::Remote;
use migration::process::tracee::{Running, Stopped};
use migration::procfs;
use migration::sys::ptrace::{Registers, Resume};
use migration::sys::seccomp::Answer;
use migration::sys::uffd::{self, Watch};
use migration::sys::wait::Event;
use migration::travel::image::{Advice, Backing, Vma};
use migration::travel::layout;

use super::calls::skip;
use super::state::{Standing, Trapped, Waiting};
use super::{Guest, running, waits};
use crate::protocol::{FromBody, SharedPart};

impl Guest {
    /// A thread stands before an `mmap` of a file, or of memory that may replace one or would tie the body to this guest.
    pub(super) fn map_file(&mut self, tid: u32, task: Stopped, registers: &Registers) -> Standing {
        let args = registers.arguments();
        let [addr, length, protection, flags, ..] = args;
        if let Some(tie) = tie(protection, flags, self.terms.shares_memory) {
            return self.trap_at_home(tid, task, registers, tie);
        }
        if is_private_memory(flags) {
            if self.parts_at_home(tid, addr, length).is_empty() {
                return running(task.resume(Resume::Cont, 0));
            }
            return task
                .resume(Resume::Syscall, 0)
                .map_or(Standing::Lost, |task| Standing::Mapping(task, args));
        }
        if flags & FIXED != 0 && flags & FIXED_NOREPLACE != FIXED_NOREPLACE {
            // What is there now must stay if home refuses, so home goes first.
            return self.map_at_home(tid, task, addr, length, args, false);
        }
        // The body's own kernel finds the place.
        let anonymous =
            Registers { r10: flags & !TYPE | PRIVATE | ANONYMOUS, r8: u64::MAX, r9: 0, ..*registers };
        if task.set_registers(&anonymous).is_err() {
            return Standing::Lost;
        }
        task.resume(Resume::Syscall, 0).map_or(Standing::Lost, |task| Standing::Mapping(task, args))
    }

    /// The body's kernel has given addresses (or not).
    pub(super) fn mapped_here(&mut self, tid: u32, task: Stopped, args: [u64; 6], event: Event) -> Standing {
        if event != Event::Syscall {
            return task
                .resume(Resume::Syscall, 0)
                .map_or(Standing::Lost, |task| Standing::Mapping(task, args));
        }
        let Ok(registers) = task.registers() else { return Standing::Lost };
        let [_, length, _, flags, fd, offset] = args;
        // The argument registers must not show what was done to them.
        let restored = Registers { r10: flags, r8: fd, r9: offset, ..registers };
        if task.set_registers(&restored).is_err() {
            return Standing::Lost;
        }
        match registers.rax.cast_signed() {
            // An earlier home may recall the family for the descriptor alone.
            ..0 if flags & ANONYMOUS != 0 || !self.terms.unmaps => running(task.resume(Resume::Cont, 0)),
            failure @ ..0 => {
                // A bad descriptor takes precedence over other errors. Without a length home maps nothing.
                self.send_map(tid, [0, 0, 0, PRIVATE | FIXED, fd, offset]);
                waits(task, Trapped::Unmappable(failure))
            }
            _ if is_private_memory(flags) => {
                let parts = self.parts_at_home(tid, registers.rax, length);
                self.replaced(tid, task, parts)
            }
            _ => self.map_at_home(tid, task, registers.rax, length, args, true),
        }
    }

    fn map_at_home(
        &mut self,
        tid: u32,
        task: Stopped,
        addr: u64,
        length: u64,
        args: [u64; 6],
        at_exit: bool,
    ) -> Standing {
        let [_, _, protection, flags, fd, offset] = args;
        self.send_map(
            tid,
            [addr, length, protection, flags & !FIXED_NOREPLACE & !POPULATE | FIXED, fd, offset],
        );
        waits(task, Trapped::Map { addr, length, at_exit })
    }

    fn send_map(&mut self, tid: u32, args: [u64; 6]) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        thread.seq += 1;
        let seq = thread.seq;
        self.send(tid, FromBody::MapFile { seq, args }, Bytes::new());
    }

    /// Home has mapped the file (or not).
    pub(super) fn mapped_at_home(
        &mut self,
        tid: u32,
        task: Stopped,
        (addr, length, at_exit): (u64, u64, bool),
        (result, shared): (i64, Option<SharedPart>),
    ) -> Standing {
        let length = length.next_multiple_of(PAGE);
        let Ok(registers) = task.registers() else { return Standing::Lost };
        let refused = (-4095..0).contains(&result);
        if let Some(part) = shared.filter(|_| !refused) {
            return self.share(tid, task, (addr, length, at_exit), part);
        }
        if refused && !at_exit {
            return skip(task, &registers, result);
        }
        let waiter = Rc::clone(&self.waiter);
        let Ok(mut remote) = Remote::trapping(&waiter, task, self.foothold.code()) else {
            return Standing::Lost;
        };
        let done = if refused {
            remote.must("giving addresses back", libc::SYS_munmap, [addr, length, 0, 0, 0, 0])
        } else if at_exit {
            Ok(addr)
        } else {
            let flags = PRIVATE | ANONYMOUS | FIXED;
            remote.must("mapping", libc::SYS_mmap, [addr, length, registers.rdx, flags, u64::MAX, 0])
        };
        let is_read_only = registers.r10 & SHARED != 0 && registers.rdx & WRITE == 0;
        let watched = refused
            || done.is_ok()
                && self.watch(tid, addr, length)
                && self.note_file_mapping(tid, &mut remote, addr..addr + length, is_read_only);
        // Whoever reads the body's memory for a move may have read here a moment ago, and that leaves pages of zeros.
        let clean = match &done {
            Ok(_) if !refused => {
                remote.must("beginning without pages", libc::SYS_madvise, [addr, length, DROP, 0, 0, 0])
            }
            _ => done,
        };
        let Ok(task) = clean.and_then(|_| remote.leave()) else { return Standing::Lost };
        if !watched {
            return skip(task, &registers, -i64::from(libc::ENOMEM));
        }
        if at_exit && !refused {
            return running(task.resume(Resume::Cont, 0));
        }
        skip(task, &registers, result)
    }

    /// Home has made memory that others can have, too: here it is the family's.
    fn share(
        &mut self,
        tid: u32,
        task: Stopped,
        (start, length, at_exit): (u64, u64, bool),
        SharedPart { memory, offset, writes, bytes, content }: SharedPart,
    ) -> Standing {
        let (Ok(registers), Some(process)) = (task.registers(), self.process_of(tid)) else {
            return Standing::Lost;
        };
        let protection = u32::try_from(registers.rdx & 7).unwrap_or(0);
        let backing = Backing::Shared { memory, offset, writes };
        let vma = Vma { start, end: start + length, protection, backing, advice: Advice::default() };
        let (all, waiter) = (process.shared.clone(), Rc::clone(&self.waiter));
        let is_known = self.terms.fills_once && all.place(memory).is_some();
        let room = all.make_room(memory, bytes.next_multiple_of(PAGE)).and_then(|place| {
            let mut pages = content.iter().filter(|_| !is_known);
            pages.try_for_each(|(at, page)| all.file().write_all_at(page, place.start + at))
        });
        if let Err(error) = room {
            tracing::warn!(tid, %error, "no room for shared memory");
            let need = ("more shared memory than its guest gives", libc::ENOMEM);
            return self.map_itself(tid, task, at_exit.then_some((start, length)), need);
        }
        let mapped = Remote::trapping(&waiter, task, self.foothold.code()).and_then(|mut remote| {
            all.map(&mut remote, &vma)?;
            remote.leave()
        });
        let Ok(task) = mapped else { return Standing::Lost };
        if let Some(process) = self.threads.get(&tid).and_then(|thread| self.processes.get_mut(&thread.pid)) {
            process.sharing.push(vma.start..vma.end);
            process.read_only.forget(vma.start..vma.end);
        }
        if at_exit {
            running(task.resume(Resume::Cont, 0))
        } else {
            skip(task, &registers, start.cast_signed())
        }
    }

    /// The numbers of the shared memory that any process has mapped; `None` while that cannot be told for sure.
    #[must_use]
    pub fn mapped_memory(&self) -> Option<HashSet<u64>> {
        let mut mapped = HashSet::new();
        for process in self.processes.values() {
            mapped.extend(process.shared.mapped_in(process.outer).ok()?);
        }
        // A child may have what its parent has unmapped since.
        (!self.gives_birth()).then_some(mapped)
    }

    /// Whether some of these addresses are mapped at home, too: pages of a file, or memory that others may share.
    pub(super) fn touches_home(&mut self, tid: u32, start: u64, length: u64) -> bool {
        let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) else { return false };
        let Some(process) = self.processes.get_mut(&pid) else { return false };
        let touches = |ranges: &[Range<u64>]| {
            ranges.iter().any(|range| range.start < start.saturating_add(length) && start < range.end)
        };
        if !touches(&process.from_home) && !touches(&process.sharing) {
            return false;
        }
        // What is known may be out of date.
        let side = process.side(self.foothold);
        if let Ok((layout, _)) = layout::read(process.outer, &side) {
            let home = layout.vmas.iter().filter(|vma| vma.backing == Backing::Home);
            process.from_home = home.map(|vma| vma.start..vma.end).collect();
            let shared = layout.vmas.iter().filter(|vma| matches!(vma.backing, Backing::Shared { .. }));
            process.sharing = shared.map(|vma| vma.start..vma.end).collect();
        }
        touches(&process.from_home) || touches(&process.sharing)
    }

    /// Lets the guest's kernel run an `mremap` of anonymous memory.
    pub(super) fn remap(&mut self, tid: u32, task: Running, call: &Waiting) -> Standing {
        let [start, length, new_length, ..] = call.args;
        let growth = start.saturating_add(length)..start.saturating_add(new_length);
        // Tracked memory that grows in place stays registered, so it would accept the pages of a file that was unmapped there.
        if let Some(process) = self.threads.get(&tid).and_then(|thread| self.processes.get_mut(&thread.pid))
            && process.fetches.overlap(&growth)
            && is_unmapped(process.outer, &growth)
        {
            process.fetches.invalidate(growth);
        }
        self.answer(tid, task, call.notification, Answer::Continue)
    }

    /// From now on, missing pages of this range are asked of home.
    fn watch(&mut self, tid: u32, addr: u64, length: u64) -> bool {
        let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) else { return false };
        let Some(process) = self.processes.get_mut(&pid) else { return false };
        process.from_home.push(addr..addr + length);
        process.fetches.invalidate(addr..addr + length);
        let watched = uffd::register(process.reports.uffd(), addr, length, Watch::MissingAndWrites)
            .inspect_err(|errno| tracing::error!(pid, addr, length, %errno, "a mapping cannot be watched"))
            .is_ok();
        process.written.renew(addr..addr + length);
        watched
    }
}

fn is_private_memory(flags: u64) -> bool {
    flags & (ANONYMOUS | SHARED) == ANONYMOUS
}

fn is_unmapped(outer: u32, range: &Range<u64>) -> bool {
    let maps = procfs::maps(outer).unwrap_or_default();
    !maps.iter().any(|map| map.start < range.end && range.start < map.end)
}

/// What a body must not map at a guest: its name for `homing why`, and the errno for whoever may not come home for it.
fn tie(protection: u64, flags: u64, may_share: bool) -> Option<(&'static str, i32)> {
    let (anonymous, shared) = (flags & ANONYMOUS != 0, flags & SHARED != 0);
    if anonymous && shared && may_share && flags & HUGE == 0 {
        None
    } else if anonymous && shared {
        Some(("mmap of shared memory", libc::ENOSYS))
    } else if shared && protection & WRITE != 0 && !may_share {
        Some(("mmap of a shared writable file", libc::ENOSYS))
    } else if anonymous && flags & HUGE != 0 {
        // What a pool without free pages says; programs have an answer to that.
        Some(("mmap of huge pages", libc::ENOMEM))
    } else {
        None
    }
}

const DROP: u64 = libc::MADV_DONTNEED as u64;
const PAGE: u64 = 4096;
const WRITE: u64 = libc::PROT_WRITE as u64;
const SHARED: u64 = libc::MAP_SHARED as u64;
const PRIVATE: u64 = libc::MAP_PRIVATE as u64;
const ANONYMOUS: u64 = libc::MAP_ANONYMOUS as u64;
const HUGE: u64 = libc::MAP_HUGETLB as u64;
const FIXED: u64 = libc::MAP_FIXED as u64;
const FIXED_NOREPLACE: u64 = libc::MAP_FIXED_NOREPLACE as u64;
const POPULATE: u64 = libc::MAP_POPULATE as u64;
/// `MAP_TYPE`: shared, private, shared-validated.
const TYPE: u64 = 0x0f;
