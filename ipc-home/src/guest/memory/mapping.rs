//! File mappings that are created on a guest: the guest chooses the address, and home supplies the pages.
//!
//! The body maps anonymous memory at an address that the local kernel chooses. Home maps the file at the same address
//! in the deputy, and the pages are fetched on first access.

use std::collections::HashSet;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use machine::pid::HomePid;
use machine::sys::ptrace::{Registers, ResumeMode};
use machine::sys::uffd::{self, RegisterMode};
use migration::process::remote::Injector;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::image::{Advice, Backing, Vma};
use migration::travel::layout;
use migration::travel::pages::PAGE;

use super::Pager;
use super::read_only::record_file_mapping;
use super::stored_pages::record_content;
use super::unmapping::{on_home_mappings_replaced, on_local_munmap_exit, ranges_mapped_at_home};
use crate::guest::calls::come_home::{ComeHomeReason, come_home_for_mmap, come_home_for_trap};
use crate::guest::calls::replies::Reply;
use crate::guest::calls::trap::Trap;
use crate::guest::home_shared;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::process::overlaps;
use crate::guest::tasks::state::{NextState, PendingMmap, StopWait, ThreadLost, ThreadState};
use crate::protocol::{FileClass, FromBody, SharedMapping};

impl Bodies {
    /// Returns the IDs of the shared memory objects that any process has mapped, or `None` while that is uncertain.
    #[must_use]
    pub fn mapped_shared_objects(&self) -> Option<HashSet<u64>> {
        let mut mapped = HashSet::new();
        for process in self.processes.values() {
            mapped.extend(process.shared.objects_mapped_by(process.outer_pid).ok()?);
        }
        // A child that is being created may have a mapping that its parent has since removed.
        (!self.has_clone_in_progress()).then_some(mapped)
    }
}

impl Pager {
    /// Handles the completion of a call that [`run_local_mmap`] has started.
    pub(crate) fn on_mapping_call_exit(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        args: [u64; 6],
    ) -> NextState {
        let trap = Trap::new(tid, task)?;
        if trap.registers.orig_rax.cast_signed() == libc::SYS_munmap {
            return on_local_munmap_exit(bodies, trap);
        }
        let [addr, length, _, flags, fd, offset] = args;
        // Restore the argument registers, so that the program does not see the changes.
        let registers = Registers { r10: flags, r8: fd, r9: offset, ..trap.registers };
        trap.task.set_registers(&registers)?;
        let trap = Trap { registers, ..trap };
        if is_private_memory(flags) || !replaces_mappings(flags) {
            return on_local_mmap_exit(bodies, trap, args);
        }
        // Home has mapped the file already, so the length is valid.
        let length = length.next_multiple_of(PAGE);
        let map = PendingMmap { addr, length, is_reserved: trap.registers.rax == addr };
        let (trap, is_registered) = set_up_file_mapping(bodies, trap, map)?;
        // This is how a loader maps the segments of a library, which it uses at once.
        if let Some(pid) = bodies.pid_of(tid).filter(|_| is_registered) {
            self.install_ahead(bodies, pid, std::iter::once(addr..addr + length));
        }
        return_from_mmap(trap, map, is_registered)
    }
}

/// Handles a thread stopped before an `mmap` of a file, or of anonymous memory that may replace a file mapping or
/// prevent migration.
pub(crate) fn on_mmap(bodies: &mut Bodies, trap: Trap) -> NextState {
    let args = trap.registers.arguments();
    let [addr, length, _, flags, ..] = args;
    if let Some(requirement) = unsupported_mapping(flags) {
        return come_home_for_trap(bodies, trap, requirement);
    }
    if is_private_memory(flags) {
        if ranges_mapped_at_home(bodies, trap.tid, addr, length).is_empty() {
            return trap.resume();
        }
        if let Some(process) = bodies.process_of(trap.tid) {
            process.write_history.begin_file_replacement(addr..addr + length.next_multiple_of(PAGE));
        }
        return run_local_mmap(trap.task, args);
    }
    if replaces_mappings(flags) {
        // The existing mapping must survive if home refuses, so map at home first.
        return map_at_home(bodies, trap, PendingMmap { addr, length, is_reserved: false }, args);
    }
    // Let the local kernel choose the address.
    let anonymous_flags = flags & !MAP_TYPE | MAP_PRIVATE | MAP_ANONYMOUS;
    trap.task.set_registers(&Registers { r10: anonymous_flags, r8: u64::MAX, r9: 0, ..trap.registers })?;
    run_local_mmap(trap.task, args)
}

/// Resumes a thread until its `mmap` or `munmap` returns from the guest's kernel. `args` are the program's original
/// arguments.
pub(crate) fn run_local_mmap(task: Stopped, args: [u64; 6]) -> NextState {
    Ok(ThreadState::InMmap(task.resume(ResumeMode::Syscall, 0)?, args))
}

/// Handles the completion of the local `mmap`, which has chosen an address or failed.
fn on_local_mmap_exit(bodies: &mut Bodies, trap: Trap, args: [u64; 6]) -> NextState {
    let tid = trap.tid;
    let [addr, length, _, flags, fd, offset] = args;
    if let Some(process) = bodies.process_of(tid).filter(|_| is_private_memory(flags)) {
        // The range is valid, because it had parts at home.
        process.write_history.end_file_replacement(addr..addr + length.next_multiple_of(PAGE));
    }
    let addr = trap.registers.rax;
    match addr.cast_signed() {
        ..0 if flags & MAP_ANONYMOUS != 0 => trap.resume(),
        failure @ ..0 => {
            // EBADF takes precedence over other errors, so have home check the descriptor. With a zero length it
            // maps nothing.
            let seq = bodies.next_seq(tid)?;
            let args = [0, 0, 0, MAP_PRIVATE | MAP_FIXED, fd, offset];
            bodies.uplink.send(tid, FromBody::MapFile { seq, args });
            trap.wait_for(StopWait::FailedMmapCheck(failure))
        }
        _ if is_private_memory(flags) => {
            let parts = ranges_mapped_at_home(bodies, tid, addr, length);
            on_home_mappings_replaced(bodies, tid, trap.task, parts)
        }
        _ => map_at_home(bodies, trap, PendingMmap { addr, length, is_reserved: true }, args),
    }
}

/// Asks home to map the file in the deputy, at the address of `map`, and keeps the thread stopped until the reply.
fn map_at_home(bodies: &mut Bodies, trap: Trap, map: PendingMmap, args: [u64; 6]) -> NextState {
    let [_, _, protection, flags, fd, offset] = args;
    let flags = flags & !MAP_FIXED_NOREPLACE & !MAP_POPULATE | MAP_FIXED;
    let args = [map.addr, map.length, protection, flags, fd, offset];
    let seq = bodies.next_seq(trap.tid)?;
    bodies.uplink.send(trap.tid, FromBody::MapFile { seq, args });
    trap.wait_for(StopWait::MmapReply(map))
}

/// Unmaps the anonymous memory with which the body has reserved the addresses for a file mapping.
pub(crate) fn unmap_placeholder(remote: &mut Injector<'_>, map: PendingMmap) -> Result<u64, TraceError> {
    let args = [map.addr, map.length, 0, 0, 0, 0];
    remote.call_checked("unmapping the placeholder for a file mapping", libc::SYS_munmap, args)
}

/// Handles home's reply to a request to map a file.
pub(crate) fn on_map_reply(bodies: &mut Bodies, trap: Trap, map: PendingMmap, reply: Reply<'_>) -> NextState {
    // Home has refused a length that overflows.
    let map = PendingMmap { length: map.length.checked_next_multiple_of(PAGE).unwrap_or(map.length), ..map };
    let is_refused = (-4095..0).contains(&reply.result);
    let is_shared = trap.registers.r10 & MAP_SHARED != 0;
    if reply.file == FileClass::HomeShared && !is_refused {
        return map_home_shared_memory(bodies, trap, map);
    }
    let is_memory = reply.file == FileClass::SharedMemory;
    if !is_refused {
        let tail: &[u8] = if is_memory { &[] } else { reply.tail };
        record_content(bodies, trap.tid, &(map.addr..map.addr.saturating_add(map.length)), tail);
    }
    if let Some(shared) = SharedMapping::decode(reply.tail).filter(|_| is_memory && is_shared && !is_refused)
    {
        return map_shared_memory(bodies, Trap::new(trap.tid, trap.task)?, map, shared);
    }
    if is_refused && !map.is_reserved {
        return trap.skip_call(reply.result);
    }
    if is_refused {
        let (trap, _) = inject(bodies, trap, |_, remote| unmap_placeholder(remote, map))?;
        return trap.skip_call(reply.result);
    }
    // The thread's own call is cheaper than an injected one. But the memory reads as zeros until its end is handled,
    // which another thread could see or copy with a fork.
    if !map.is_reserved && !is_shared && bodies.is_alone_in_memory(trap.tid) {
        let flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED;
        trap.task.set_registers(&Registers { r10: flags, r8: u64::MAX, r9: 0, ..trap.registers })?;
        return run_local_mmap(trap.task, trap.registers.arguments());
    }
    let (trap, is_registered) = set_up_file_mapping(bodies, trap, map)?;
    return_from_mmap(trap, map, is_registered)
}

/// Prepares the body's memory for the pages of a file that home has mapped. Also returns whether that has succeeded.
fn set_up_file_mapping(
    bodies: &mut Bodies,
    trap: Trap,
    map: PendingMmap,
) -> Result<(Trap, bool), ThreadLost> {
    let PendingMmap { addr, length, is_reserved } = map;
    let (tid, protection, range) = (trap.tid, trap.registers.rdx, addr..addr + length);
    let is_read_only = trap.registers.r10 & MAP_SHARED != 0 && protection & PROT_WRITE == 0;
    let (mut trap, is_registered) = if is_reserved && !is_read_only {
        bodies.process_of_mut(tid).ok_or(ThreadLost)?.home_mappings.read_only.remove_range(range.clone());
        (trap, register_with_uffd(bodies, tid, addr, length))
    } else {
        inject(bodies, trap, |bodies, remote| {
            if !is_reserved {
                let args = [addr, length, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, u64::MAX, 0];
                remote.call_checked("mapping memory for a file", libc::SYS_mmap, args)?;
            }
            Ok(register_with_uffd(bodies, tid, addr, length)
                && record_file_mapping(bodies, tid, remote, range.clone(), is_read_only))
        })?
    };
    // A migration may just have read this range of the body, which leaves zero pages that would hide the file's
    // content. Once the range is registered, no more can appear.
    if !bodies.process_of(tid).is_some_and(|process| process.is_unpopulated(&range)) {
        let args = [addr, length, MADV_DONTNEED_LOCKED, 0, 0, 0];
        (trap, _) = inject(bodies, trap, |_, remote| {
            remote.call_checked("discarding the pages of a new file mapping", libc::SYS_madvise, args)
        })?;
    }
    Ok((trap, is_registered))
}

/// Creates the body's empty mapping for shared memory that stays at home, which home has just mapped.
fn map_home_shared_memory(bodies: &mut Bodies, trap: Trap, map: PendingMmap) -> NextState {
    let (tid, range) = (trap.tid, map.addr..map.addr + map.length);
    if !bodies.process_of(tid).ok_or(ThreadLost)?.write_history.forbid_blocking_reads(range.clone()) {
        let requirement = ("mmap of shared memory during a migration", libc::ENOMEM);
        return come_home_for_mmap(bodies, tid, trap.task, map, requirement);
    }
    let (trap, is_guarded) = inject(bodies, trap, |bodies, remote| {
        Ok(home_shared::filter::install(bodies, tid, remote, range.clone()))
    })?;
    if !is_guarded {
        let requirement = ("too many new mappings of shared memory", libc::ENOMEM);
        return come_home_for_mmap(bodies, tid, trap.task, map, requirement);
    }
    let (trap, is_registered) = set_up_file_mapping(bodies, trap, map)?;
    let mappings = &mut bodies.process_of_mut(tid).ok_or(ThreadLost)?.home_mappings;
    mappings.remove_range(&range);
    mappings.home_shared.insert(range);
    return_from_mmap(trap, map, is_registered)
}

fn return_from_mmap(trap: Trap, map: PendingMmap, is_registered: bool) -> NextState {
    if !is_registered {
        return trap.skip_call(-i64::from(libc::ENOMEM));
    }
    if map.is_reserved { trap.resume() } else { trap.skip_call(map.addr.cast_signed()) }
}

/// Lets `calls` inject system calls into a trapped thread, and restores the thread's registers afterwards.
pub(super) fn inject<T>(
    bodies: &mut Bodies,
    Trap { tid, task, registers }: Trap,
    calls: impl FnOnce(&mut Bodies, &mut Injector<'_>) -> Result<T, TraceError>,
) -> Result<(Trap, T), TraceError> {
    let waiter = Rc::clone(&bodies.waiter);
    let mut remote = Injector::with_trap_code(&waiter, task, bodies.reserved_region.code_address())?;
    let result = calls(bodies, &mut remote)?;
    Ok((Trap { tid, task: remote.restore()?, registers }, result))
}

/// Maps the family's local copy of a shared memory object that home has just mapped.
fn map_shared_memory(bodies: &mut Bodies, trap: Trap, map: PendingMmap, shared: SharedMapping) -> NextState {
    let tid = trap.tid;
    let SharedMapping { object_id: memory, offset, may_write, object_bytes, content } = shared;
    let shared_memory = bodies.process_of(tid).ok_or(ThreadLost)?.shared.clone();
    let protection = u32::try_from(trap.registers.rdx & 7).unwrap_or(0);
    let backing = Backing::Shared { memory, offset, writes: may_write };
    let (start, end) = (map.addr, map.addr + map.length);
    let vma = Vma { start, end, protection, backing, advice: Advice::default() };
    let is_known = shared_memory.range_of(memory).is_some();
    let allocated = shared_memory.allocate(memory, object_bytes.next_multiple_of(PAGE)).and_then(|place| {
        let mut pages = content.iter().filter(|_| !is_known);
        pages.try_for_each(|(at, page)| shared_memory.file().write_all_at(page, place.start + at))
    });
    if let Err(error) = allocated {
        tracing::warn!(?tid, %error, "cannot allocate shared memory on this guest");
        let requirement = ("more shared memory than its guest allows", libc::ENOMEM);
        return come_home_for_mmap(bodies, tid, trap.task, map, requirement);
    }
    let (trap, ()) = inject(bodies, trap, |_, remote| shared_memory.map(remote, &vma))?;
    home_shared::remove_range(bodies, tid, &(start..end));
    if let Some(process) = bodies.process_of_mut(tid) {
        process.home_mappings.shared_ranges.push(start..end);
        process.home_mappings.read_only.remove_range(start..end);
    }
    return_from_mmap(trap, map, true)
}

/// Returns whether part of this range is also mapped at home, as a file or as shared memory.
pub(crate) fn is_mapped_at_home(bodies: &mut Bodies, tid: HomePid, start: u64, length: u64) -> bool {
    let (range, reserved_region) = (start..start.saturating_add(length), bodies.reserved_region);
    let Some(process) = bodies.process_of_mut(tid) else { return false };
    if !process.home_mappings.all_ranges().any(|mapped| overlaps(mapped, &range)) {
        return false;
    }
    // The cached ranges may be out of date, so read the current layout.
    if let Ok((layout, _)) = layout::read(process.outer_pid, &process.layout_context(reserved_region)) {
        process.home_mappings.set_ranges(&layout.vmas);
    }
    process.home_mappings.all_ranges().any(|mapped| overlaps(mapped, &range))
}

/// Registers a range with the userfaultfd, so that its missing pages are fetched from home.
fn register_with_uffd(bodies: &mut Bodies, tid: HomePid, addr: u64, length: u64) -> bool {
    let Some(pid) = bodies.pid_of(tid) else { return false };
    home_shared::remove_range(bodies, tid, &(addr..addr + length));
    let Some(process) = bodies.processes.get_mut(&pid) else { return false };
    process.home_mappings.file_ranges.push(addr..addr + length);
    process.home_mappings.page_fetches.mark_outdated(addr..addr + length);
    let registered = uffd::register(process.uffd_events.uffd(), addr, length, RegisterMode::MissingAndWrites);
    if let Err(errno) = &registered {
        tracing::error!(?pid, addr, length, %errno, "cannot register a mapping with the userfaultfd");
    }
    process.write_history.mark_remapped(addr..addr + length);
    registered.is_ok()
}

fn replaces_mappings(flags: u64) -> bool {
    flags & (MAP_FIXED | MAP_FIXED_NOREPLACE) == MAP_FIXED
}

fn is_private_memory(flags: u64) -> bool {
    flags & (MAP_ANONYMOUS | MAP_SHARED) == MAP_ANONYMOUS
}

/// Checks for a mapping that a body must not create on a guest. Returns its description for `homing why`, and the errno
/// if the program may not come home.
fn unsupported_mapping(flags: u64) -> Option<ComeHomeReason> {
    if flags & (MAP_ANONYMOUS | MAP_HUGETLB) != MAP_ANONYMOUS | MAP_HUGETLB {
        None
    } else if flags & MAP_SHARED != 0 {
        Some(("mmap of shared memory", libc::ENOSYS))
    } else {
        // ENOMEM is what an exhausted hugetlb pool returns, so programs handle it.
        Some(("mmap of huge pages", libc::ENOMEM))
    }
}

const MADV_DONTNEED_LOCKED: u64 = libc::MADV_DONTNEED_LOCKED as u64;
const PROT_WRITE: u64 = libc::PROT_WRITE as u64;
const MAP_SHARED: u64 = libc::MAP_SHARED as u64;
const MAP_PRIVATE: u64 = libc::MAP_PRIVATE as u64;
const MAP_ANONYMOUS: u64 = libc::MAP_ANONYMOUS as u64;
const MAP_HUGETLB: u64 = libc::MAP_HUGETLB as u64;
const MAP_FIXED: u64 = libc::MAP_FIXED as u64;
const MAP_FIXED_NOREPLACE: u64 = libc::MAP_FIXED_NOREPLACE as u64;
const MAP_POPULATE: u64 = libc::MAP_POPULATE as u64;
/// The bits of the `mmap` flags that say whether a mapping is shared or private.
const MAP_TYPE: u64 = 0x0f;
