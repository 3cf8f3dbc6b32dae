//! File mappings that are created on a guest: the guest chooses the address, and home supplies the pages.
//!
//! The body maps anonymous memory at an address that the local kernel chooses. Home maps the file at the same address
//! in the deputy, and the pages are fetched on first access.

use std::collections::HashSet;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::ptrace::{Registers, Resume};
use machine::sys::uffd::{self, RegisterMode};
use machine::sys::wait::Event;
use migration::process::remote::Remote;
use migration::process::tracee::Stopped;
use migration::travel::image::{Advice, Backing, Vma};
use migration::travel::layout;

use super::bodies::Bodies;
use super::calls::skip_call;
use super::come_home::{come_home_for_mmap, come_home_for_trap};
use super::read_only::note_file_mapping;
use super::state::{ThreadState, TrapWait};
use super::unmapping::{on_parts_replaced, parts_at_home};
use super::{Guest, state_after_resume};
use crate::protocol::{FromBody, SharedMapping};

impl Guest {
    /// Returns the IDs of the shared memory objects that any process has mapped, or `None` while that is uncertain.
    #[must_use]
    pub fn mapped_memory(&self) -> Option<HashSet<u64>> {
        let mut mapped = HashSet::new();
        for process in self.bodies.processes.values() {
            mapped.extend(process.shared.mapped_in(process.outer_pid).ok()?);
        }
        // A child that is being created may have a mapping that its parent has since removed.
        (!self.bodies.has_clone_in_progress()).then_some(mapped)
    }
}

/// Handles a thread stopped before an `mmap` of a file, or of anonymous memory that may replace a file mapping or
/// prevent migration.
pub(super) fn map_file(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    registers: &Registers,
) -> ThreadState {
    let args = registers.arguments();
    let [addr, length, _, flags, ..] = args;
    if let Some(requirement) = unsupported_mapping(flags) {
        return come_home_for_trap(bodies, tid, task, registers, requirement);
    }
    if is_private_memory(flags) {
        if parts_at_home(bodies, tid, addr, length).is_empty() {
            return state_after_resume(task.resume(Resume::Cont, 0));
        }
        if let Some(process) = bodies.process_of(tid) {
            process.write_history.begin_overmapping(addr..addr + length.next_multiple_of(PAGE));
        }
        return task
            .resume(Resume::Syscall, 0)
            .map_or(ThreadState::Lost, |task| ThreadState::Mapping(task, args));
    }
    if flags & FIXED != 0 && flags & FIXED_NOREPLACE != FIXED_NOREPLACE {
        // The existing mapping must survive if home refuses, so map at home first.
        return map_at_home(bodies, tid, task, addr, length, args, false);
    }
    // Let the local kernel choose the address.
    let anonymous = Registers { r10: flags & !TYPE | PRIVATE | ANONYMOUS, r8: u64::MAX, r9: 0, ..*registers };
    if task.set_registers(&anonymous).is_err() {
        return ThreadState::Lost;
    }
    task.resume(Resume::Syscall, 0).map_or(ThreadState::Lost, |task| ThreadState::Mapping(task, args))
}

/// Handles the completion of the local `mmap`, which has chosen an address or failed.
pub(super) fn on_local_mmap_exit(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    args: [u64; 6],
    event: Event,
) -> ThreadState {
    if event != Event::Syscall {
        return task
            .resume(Resume::Syscall, 0)
            .map_or(ThreadState::Lost, |task| ThreadState::Mapping(task, args));
    }
    let Ok(registers) = task.registers() else { return ThreadState::Lost };
    let [addr, length, _, flags, fd, offset] = args;
    if let Some(process) = bodies.process_of(tid).filter(|_| is_private_memory(flags)) {
        // The range is valid, because it had parts at home.
        process.write_history.end_overmapping(addr..addr + length.next_multiple_of(PAGE));
    }
    // Restore the argument registers, so that the program does not see the changes.
    let restored = Registers { r10: flags, r8: fd, r9: offset, ..registers };
    if task.set_registers(&restored).is_err() {
        return ThreadState::Lost;
    }
    match registers.rax.cast_signed() {
        ..0 if flags & ANONYMOUS != 0 => state_after_resume(task.resume(Resume::Cont, 0)),
        failure @ ..0 => {
            // EBADF takes precedence over other errors, so have home check the descriptor. With a zero length it
            // maps nothing.
            send_map(bodies, tid, [0, 0, 0, PRIVATE | FIXED, fd, offset]);
            ThreadState::Trapped(task, TrapWait::FailedMap(failure))
        }
        _ if is_private_memory(flags) => {
            let parts = parts_at_home(bodies, tid, registers.rax, length);
            on_parts_replaced(bodies, tid, task, parts)
        }
        _ => map_at_home(bodies, tid, task, registers.rax, length, args, true),
    }
}

fn map_at_home(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    addr: u64,
    length: u64,
    args: [u64; 6],
    at_exit: bool,
) -> ThreadState {
    let [_, _, protection, flags, fd, offset] = args;
    send_map(
        bodies,
        tid,
        [addr, length, protection, flags & !FIXED_NOREPLACE & !POPULATE | FIXED, fd, offset],
    );
    ThreadState::Trapped(task, TrapWait::Map { addr, length, at_exit })
}

fn send_map(bodies: &mut Bodies, tid: HomePid, args: [u64; 6]) {
    let Some(seq) = bodies.next_seq(tid) else { return };
    bodies.outbox.send(tid, FromBody::MapFile { seq, args }, Bytes::new());
}

/// Handles home's reply to a request to map a file.
pub(super) fn on_map_reply(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    (addr, length, at_exit): (u64, u64, bool),
    (result, shared): (i64, Option<SharedMapping>),
) -> ThreadState {
    // Home has refused a length that overflows.
    let length = length.checked_next_multiple_of(PAGE).unwrap_or(length);
    let Ok(registers) = task.registers() else { return ThreadState::Lost };
    let refused = (-4095..0).contains(&result);
    if let Some(part) = shared.filter(|_| !refused) {
        return map_shared_memory(bodies, tid, task, (addr, length, at_exit), part);
    }
    if refused && !at_exit {
        return skip_call(task, &registers, result);
    }
    let waiter = Rc::clone(&bodies.waiter);
    let Ok(mut remote) = Remote::trapping(&waiter, task, bodies.reserved_region.code()) else {
        return ThreadState::Lost;
    };
    let done = if refused {
        remote.call_checked("unmapping the reserved addresses", libc::SYS_munmap, [addr, length, 0, 0, 0, 0])
    } else if at_exit {
        Ok(addr)
    } else {
        let flags = PRIVATE | ANONYMOUS | FIXED;
        remote.call_checked(
            "mapping memory for a file",
            libc::SYS_mmap,
            [addr, length, registers.rdx, flags, u64::MAX, 0],
        )
    };
    let is_read_only = registers.r10 & SHARED != 0 && registers.rdx & WRITE == 0;
    let is_registered = refused
        || done.is_ok()
            && register_for_fetching(bodies, tid, addr, length)
            && note_file_mapping(bodies, tid, &mut remote, addr..addr + length, is_read_only);
    // A migration may just have read this range of the body, which leaves zero pages that would hide the file's
    // content.
    let clean = match &done {
        Ok(_) if !refused => remote.call_checked(
            "discarding the pages of a new file mapping",
            libc::SYS_madvise,
            [addr, length, MADV_DONTNEED, 0, 0, 0],
        ),
        _ => done,
    };
    let Ok(task) = clean.and_then(|_| remote.restore()) else { return ThreadState::Lost };
    if !is_registered {
        return skip_call(task, &registers, -i64::from(libc::ENOMEM));
    }
    if at_exit && !refused {
        return state_after_resume(task.resume(Resume::Cont, 0));
    }
    skip_call(task, &registers, result)
}

/// Maps the family's local copy of a shared memory object that home has just mapped.
fn map_shared_memory(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    (start, length, at_exit): (u64, u64, bool),
    SharedMapping { memory, offset, may_write, bytes, content }: SharedMapping,
) -> ThreadState {
    let (Ok(registers), Some(process)) = (task.registers(), bodies.process_of(tid)) else {
        return ThreadState::Lost;
    };
    let protection = u32::try_from(registers.rdx & 7).unwrap_or(0);
    let backing = Backing::Shared { memory, offset, writes: may_write };
    let vma = Vma { start, end: start + length, protection, backing, advice: Advice::default() };
    let (shared_memory, waiter) = (process.shared.clone(), Rc::clone(&bodies.waiter));
    let is_known = shared_memory.range_of(memory).is_some();
    let allocated = shared_memory.allocate(memory, bytes.next_multiple_of(PAGE)).and_then(|place| {
        let mut pages = content.iter().filter(|_| !is_known);
        pages.try_for_each(|(at, page)| shared_memory.file().write_all_at(page, place.start + at))
    });
    if let Err(error) = allocated {
        tracing::warn!(?tid, %error, "cannot allocate shared memory on this guest");
        let requirement = ("more shared memory than its guest allows", libc::ENOMEM);
        return come_home_for_mmap(bodies, tid, task, at_exit.then_some((start, length)), requirement);
    }
    let mapped = Remote::trapping(&waiter, task, bodies.reserved_region.code()).and_then(|mut remote| {
        shared_memory.map(&mut remote, &vma)?;
        remote.restore()
    });
    let Ok(task) = mapped else { return ThreadState::Lost };
    if let Some(process) = bodies.process_of_mut(tid) {
        process.mappings.shared_ranges.push(vma.start..vma.end);
        process.mappings.read_only.forget(vma.start..vma.end);
    }
    if at_exit {
        state_after_resume(task.resume(Resume::Cont, 0))
    } else {
        skip_call(task, &registers, start.cast_signed())
    }
}

/// Returns whether part of this range is also mapped at home, as a file or as shared memory.
pub(super) fn touches_home(bodies: &mut Bodies, tid: HomePid, start: u64, length: u64) -> bool {
    let Some(pid) = bodies.threads.get(&tid).map(|thread| thread.pid) else { return false };
    let Some(process) = bodies.processes.get_mut(&pid) else { return false };
    let touches = |ranges: &[Range<u64>]| {
        ranges.iter().any(|range| range.start < start.saturating_add(length) && start < range.end)
    };
    if !touches(&process.mappings.from_home) && !touches(&process.mappings.shared_ranges) {
        return false;
    }
    // The cached ranges may be out of date, so read the current layout.
    let side = process.side(bodies.reserved_region);
    if let Ok((layout, _)) = layout::read(process.outer_pid, &side) {
        process.mappings.set_ranges(&layout.vmas);
    }
    touches(&process.mappings.from_home) || touches(&process.mappings.shared_ranges)
}

/// Registers a range with the userfaultfd, so that its missing pages are fetched from home.
fn register_for_fetching(bodies: &mut Bodies, tid: HomePid, addr: u64, length: u64) -> bool {
    let Some(pid) = bodies.threads.get(&tid).map(|thread| thread.pid) else { return false };
    let Some(process) = bodies.processes.get_mut(&pid) else { return false };
    process.mappings.from_home.push(addr..addr + length);
    process.mappings.fetches.invalidate(addr..addr + length);
    let is_registered = uffd::register(
        process.uffd_events.uffd(),
        addr,
        length,
        RegisterMode::MissingAndWrites,
    )
    .inspect_err(
        |errno| tracing::error!(?pid, addr, length, %errno, "cannot register a mapping with the userfaultfd"),
    )
    .is_ok();
    process.write_history.mark_remapped(addr..addr + length);
    is_registered
}

fn is_private_memory(flags: u64) -> bool {
    flags & (ANONYMOUS | SHARED) == ANONYMOUS
}

/// Checks for a mapping that a body must not create on a guest. Returns its description for `homing why`, and the errno
/// if the program may not come home.
fn unsupported_mapping(flags: u64) -> Option<(&'static str, i32)> {
    if flags & (ANONYMOUS | HUGE) != ANONYMOUS | HUGE {
        None
    } else if flags & SHARED != 0 {
        Some(("mmap of shared memory", libc::ENOSYS))
    } else {
        // ENOMEM is what an exhausted hugetlb pool returns, so programs handle it.
        Some(("mmap of huge pages", libc::ENOMEM))
    }
}

const MADV_DONTNEED: u64 = libc::MADV_DONTNEED as u64;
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
