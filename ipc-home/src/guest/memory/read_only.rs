//! Shared mappings of files that were opened for reading, which `mprotect` must not make writable.
//!
//! At a guest they are anonymous memory, so its kernel would allow that. It would refuse for a read-only descriptor,
//! but userfaultfd does not serve such mappings. So the filter traces `mprotect(PROT_WRITE)` near them, and home's
//! kernel answers the call.
//!
//! A mapping of a file on a `noexec` mount must not become executable either. Only home knows the mounts, so it is asked
//! before `mprotect(PROT_EXEC)` on any mapping that it has too.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::seccomp;
use migration::process::remote::Injector;
use migration::travel::image::{Backing, ProcessImage};
use migration::travel::pages::PAGE;
use rangemap::RangeSet;
use syscalls::abi::low_i32;

use super::mapping::is_mapped_at_home;
use crate::guest::calls::come_home::come_home_for_trap;
use crate::guest::calls::trap::Trap;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::process::overlaps;
use crate::guest::tasks::state::{NextState, StopWait, ThreadLost};
use crate::protocol::CallAttempt;
use crate::syscall::filter::{Instruction, filter_guarding_ranges, read_only_filter};
use crate::syscall::marshal::Request;

/// The shared file mappings of one process that `mprotect` must not make writable.
#[derive(Clone, Debug, Default)]
pub struct ReadOnlyMappings {
    /// The mapped ranges. Some may since have been replaced by anonymous memory.
    mapped_ranges: RangeSet<u64>,
    /// The ranges in which the seccomp filters of the process trap `mprotect`. A filter cannot be removed.
    mprotect_trapped: RangeSet<u64>,
    /// Number of seccomp filters that were added after the process's initial one.
    added_filter_count: u32,
}

impl ReadOnlyMappings {
    /// Returns the read-only mappings of an arriving process.
    #[must_use]
    pub fn from_image(image: &ProcessImage) -> ReadOnlyMappings {
        let files = image.layout.vmas.iter().filter(|vma| vma.backing == Backing::HomeFile);
        let files: RangeSet<u64> = files.map(|vma| vma.start..vma.end).collect();
        let listed = image.restrictions.read_only_ranges.iter().filter(|range| !range.is_empty());
        let mapped: RangeSet<u64> = files.intersection(&listed.cloned().collect()).collect();
        ReadOnlyMappings { mprotect_trapped: mapped.clone(), mapped_ranges: mapped, added_filter_count: 0 }
    }

    /// Returns the initial seccomp filter of the process.
    #[must_use]
    pub fn seccomp_filter(&self) -> Vec<Instruction> {
        filter_guarding_ranges(&self.mprotect_trapped.iter().cloned().collect::<Vec<_>>())
    }

    /// Records that another mapping has replaced whatever was in `range`.
    pub(crate) fn remove_range(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.mapped_ranges.remove(range);
        }
    }
}

/// Records a new file mapping. For a read-only one, it adds a seccomp filter that traps `mprotect` on it, unless
/// one does already. Returns false if that fails.
pub(crate) fn record_file_mapping(
    bodies: &mut Bodies,
    tid: HomePid,
    remote: &mut Injector<'_>,
    range: Range<u64>,
    is_read_only: bool,
) -> bool {
    let (is_forking, scratch) = (bodies.is_forking(tid), bodies.reserved_region.scratch_address());
    let Some(process) = bodies.process_of_mut(tid) else { return false };
    let known = &mut process.home_mappings.read_only;
    if !is_read_only {
        known.remove_range(range);
        return true;
    }
    known.mapped_ranges.insert(range.clone());
    if known.mprotect_trapped.gaps(&range).next().is_none() {
        return true;
    }
    let traced = if known.added_filter_count < SECCOMP_FILTERS_MAX { range } else { 0..u64::MAX };
    let code = read_only_filter(std::slice::from_ref(&traced));
    let is_added = add_filter(&process.files.memory, remote, scratch, &code);
    known.added_filter_count += u32::from(is_added);
    // A child that the kernel has already created lacks this filter, and has yet to inherit the range sets.
    if is_added && !is_forking {
        known.mprotect_trapped.insert(traced);
    }
    is_added
}

/// Adds a seccomp filter to all threads of a body, by way of its scratch memory. Returns false if that fails.
pub(crate) fn add_filter(
    memory: &File,
    remote: &mut Injector<'_>,
    scratch: u64,
    code: &[Instruction],
) -> bool {
    // `struct sock_fprog`, followed by its instructions.
    let mut program = [code.len() as u64, scratch + 16].map(u64::to_le_bytes).concat();
    program.extend(code.iter().copied().flat_map(Instruction::to_bytes));
    let args = [seccomp::SET_MODE_FILTER, seccomp::TSYNC_FLAGS.into(), scratch, 0, 0, 0];
    memory.write_all_at(&program, scratch).is_ok()
        && matches!(remote.call(libc::SYS_seccomp, args), Ok(Ok(_)))
}

/// Handles a thread that is stopped on entry to an `mprotect`.
pub(crate) fn on_mprotect(bodies: &mut Bodies, trap: Trap) -> NextState {
    let (tid, start, length) = (trap.tid, trap.registers.rdi, trap.registers.rsi);
    // The filter for home-shared memory traces all protections.
    let protection = low_i32(trap.registers.rdx);
    let mappings = &bodies.process_of(tid).ok_or(ThreadLost)?.home_mappings;
    // The kernel refuses an invalid range before it looks at any mapping.
    let end = start.checked_add(length).filter(|_| start.is_multiple_of(PAGE)).unwrap_or(start);
    let may_be_noexec = protection & libc::PROT_EXEC != 0
        && mappings.all_ranges().any(|range| overlaps(range, &(start..end)));
    let parts = mappings.read_only.mapped_ranges.overlapping(start..end);
    let parts: Vec<_> = parts.map(|part| part.start.max(start)..part.end.min(end)).collect();
    let mut parts = parts.iter().filter(|part| !part.is_empty() && protection & libc::PROT_WRITE != 0);
    if parts.any(|part| is_mapped_at_home(bodies, tid, part.start, part.end - part.start)) {
        return come_home_for_trap(bodies, trap, ("mprotect of a shared file mapping", libc::EACCES));
    }
    if !may_be_noexec {
        return trap.resume();
    }
    let query = Request::without_pointers(libc::SYS_mprotect, [start, length, 0, 0, 0, 0]);
    bodies.send_call(tid, query, Bytes::new(), CallAttempt::First);
    trap.wait_for(StopWait::ExecPermission)
}

/// Handles home's reply to the query of [`on_mprotect`]. A refused call may still change a part of its range, so it runs at
/// home.
pub(crate) fn on_exec_permission(bodies: &mut Bodies, trap: Trap, result: i64) -> NextState {
    match result {
        0 => trap.resume(),
        _ => come_home_for_trap(bodies, trap, ("mprotect of a file on a noexec mount", libc::EACCES)),
    }
}

/// Limit on the seccomp filters added for read-only mappings, each of which slows every trapped call a little. The
/// next filter covers all addresses.
const SECCOMP_FILTERS_MAX: u32 = 32;
