//! Calls that remove mappings which the deputy has too: `munmap`, and `mmap` of anonymous memory with `MAP_FIXED`.
//!
//! The mapping is replaced in the body first, so that no fork can copy a mapping whose file home has dropped. The
//! addresses stay reserved until home replies, so that no other thread can map a file there that home would then unmap.
//! A thread that is alone in its address space needs no such reservation.
//!
//! The thread waits for the reply. The last mapping of a file holds its locks, and a direct channel could
//! otherwise tell another process of the unmapping before home has released them. Only the unmapping of the dynamic
//! linker's cache is not awaited.

use std::ops::Range;

use machine::pid::HomePid;
use migration::process::tracee::Stopped;
use migration::travel::pages::PAGE;
use rangemap::RangeSet;
use syscalls::abi::USER_SPACE_END;

use super::mapping::{inject, run_local_mmap};
use crate::guest::calls::trap::{Trap, resume};
use crate::guest::home_shared;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{NextState, StopWait, ThreadState};
use crate::protocol::FromBody;

/// Handles a thread stopped before `munmap`. The call returns once home has unmapped its parts of the range.
pub(crate) fn on_munmap(bodies: &mut Bodies, trap: Trap) -> NextState {
    let (tid, start, length) = (trap.tid, trap.registers.rdi, trap.registers.rsi);
    let parts = ranges_mapped_at_home(bodies, tid, start, length);
    let (is_forking, is_alone) = (bodies.is_forking(tid), bodies.is_alone_in_memory(tid));
    let thread = bodies.thread_mut(tid)?;
    if thread.munmap_done_at_home.take() == Some((start, length)) || parts.is_empty() {
        return trap.resume();
    }
    if is_alone {
        return run_local_mmap(trap.task, trap.registers.arguments());
    }
    // During a fork the parts stay in the lists, so without this record the restarted call would be sent home
    // forever.
    thread.munmap_done_at_home = is_forking.then_some((start, length));
    // Replace the parts with inaccessible memory. A part that the kernel rejects, at the limit on mappings, is omitted
    // and stays mapped in the deputy until the family comes home.
    let mut replaced = Vec::new();
    let (trap, ()) = inject(bodies, trap, |_, remote| {
        for part in parts {
            let args = [part.start, part.end - part.start, 0, PLACEHOLDER_MMAP_FLAGS, u64::MAX, 0];
            if remote.call(libc::SYS_mmap, args)?.is_ok() {
                replaced.push(part);
            }
        }
        Ok(())
    })?;
    on_home_mappings_replaced(bodies, tid, trap.rewind_to_syscall()?, replaced)
}

/// Handles the completion of the `munmap` of a thread that is alone in its address space.
pub(crate) fn on_local_munmap_exit(bodies: &mut Bodies, trap: Trap) -> NextState {
    if trap.registers.rax != 0 {
        return trap.resume();
    }
    let parts = ranges_mapped_at_home(bodies, trap.tid, trap.registers.rdi, trap.registers.rsi);
    on_home_mappings_replaced(bodies, trap.tid, trap.task, parts)
}

/// Returns the parts of an address range that the deputy has mapped too. It is empty if the kernel will reject the
/// range.
pub(crate) fn ranges_mapped_at_home(
    bodies: &Bodies,
    tid: HomePid,
    start: u64,
    length: u64,
) -> Vec<Range<u64>> {
    let end = start.checked_add(length).and_then(|end| end.checked_next_multiple_of(PAGE));
    let end = end.filter(|end| start.is_multiple_of(PAGE) && *end <= USER_SPACE_END);
    let (Some(process), Some(end)) = (bodies.process_of(tid), end) else { return Vec::new() };
    let parts = process.home_mappings.all_ranges().map(|range| range.start.max(start)..range.end.min(end));
    parts.filter(|part| !part.is_empty()).collect::<RangeSet<u64>>().into_iter().collect()
}

/// Handles ranges of the deputy's mappings that the body has unmapped or replaced with anonymous memory. The thread
/// resumes when home has unmapped them.
pub(crate) fn on_home_mappings_replaced(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    parts: Vec<Range<u64>>,
) -> NextState {
    parts.iter().for_each(|part| home_shared::remove_range(bodies, tid, part));
    // A child that the kernel may already have created has these mappings, and has yet to inherit the lists.
    let is_forking = bodies.is_forking(tid);
    if let Some(process) = bodies.process_of_mut(tid) {
        for part in &parts {
            process.home_mappings.page_fetches.mark_outdated(part.clone());
            if is_forking {
                process.home_mappings.contents.replace(part, None);
            } else {
                process.home_mappings.remove_range(part);
            }
        }
    }
    unmap_at_home(bodies, tid, task, parts)
}

/// Asks home to unmap the last of these ranges in the deputy, or resumes the thread if none is left.
pub(crate) fn unmap_at_home(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    parts: Vec<Range<u64>>,
) -> NextState {
    let Some(&Range { start, end }) = parts.last() else { return resume(task, 0) };
    let seq = bodies.next_seq(tid)?;
    bodies.uplink.send(tid, FromBody::Unmap { seq, start, end });
    Ok(ThreadState::Trapped(task, StopWait::Unmap(parts)))
}

const PLACEHOLDER_MMAP_FLAGS: u64 =
    (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE) as u64;
