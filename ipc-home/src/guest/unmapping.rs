//! Calls that remove mappings which the deputy has too: `munmap`, and `mmap` of anonymous memory with `MAP_FIXED`.
//!
//! The mapping is replaced in the body first, so that no fork can copy a mapping whose file home has dropped. The
//! addresses stay reserved until home replies, so that no other thread can map a file there that home would then unmap.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use machine::pid::HomePid;
use machine::sys::ptrace::{Registers, Resume};
use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::pages::PAGE;
use rangemap::RangeSet;

use super::bodies::Bodies;
use super::calls::rewind_to_syscall;
use super::state::{ThreadState, TrapWait};
use super::state_after_resume;
use crate::protocol::FromBody;

/// Handles a thread stopped before `munmap`. The call is restarted once home has unmapped its parts of the range.
pub(super) fn unmap(bodies: &mut Bodies, tid: HomePid, task: Stopped, registers: &Registers) -> ThreadState {
    let parts = parts_at_home(bodies, tid, registers.rdi, registers.rsi);
    // During a fork the parts stay in the lists, so without this record the restarted call would be sent home
    // forever.
    let call = (registers.rdi, registers.rsi);
    let is_forking = bodies.is_forking(tid);
    let Some(thread) = bodies.threads.get_mut(&tid) else { return ThreadState::Lost };
    if thread.unmapped_at_home.take() == Some(call) || parts.is_empty() {
        return state_after_resume(task.resume(Resume::Cont, 0));
    }
    thread.unmapped_at_home = is_forking.then_some(call);
    match reserve(bodies, task, parts)
        .and_then(|(task, parts)| Ok((rewind_to_syscall(task, registers)?, parts)))
    {
        Ok((task, parts)) => on_parts_replaced(bodies, tid, task, parts),
        Err(_) => ThreadState::Lost,
    }
}

/// Returns the parts of a range that the deputy has mapped. It is empty if the kernel will reject the range.
pub(super) fn parts_at_home(bodies: &Bodies, tid: HomePid, start: u64, length: u64) -> Vec<Range<u64>> {
    let end = start.checked_add(length).and_then(|end| end.checked_next_multiple_of(PAGE));
    let end = end.filter(|end| start.is_multiple_of(PAGE) && *end <= USER_END);
    let (Some(process), Some(end)) = (bodies.process_of(tid), end) else { return Vec::new() };
    let mapped = process.mappings.from_home.iter().chain(&process.mappings.shared_ranges);
    let parts = mapped.map(|range| range.start.max(start)..range.end.min(end));
    parts.filter(|part| !part.is_empty()).collect::<RangeSet<u64>>().into_iter().collect()
}

/// Handles parts that the body has replaced with anonymous memory. The thread resumes when home has unmapped them.
pub(super) fn on_parts_replaced(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    parts: Vec<Range<u64>>,
) -> ThreadState {
    let Some(pid) = bodies.threads.get(&tid).map(|thread| thread.pid) else { return ThreadState::Lost };
    // A child that the kernel may already have created has these mappings, and has yet to inherit the lists.
    let is_forking = bodies.is_forking(tid);
    if let Some(process) = bodies.processes.get_mut(&pid).filter(|_| !is_forking) {
        parts.iter().for_each(|part| process.mappings.forget(part));
    }
    unmap_at_home(bodies, tid, task, parts)
}

/// Asks home to unmap the last of these parts.
pub(super) fn unmap_at_home(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    parts: Vec<Range<u64>>,
) -> ThreadState {
    let Some(&Range { start, end }) = parts.last() else {
        return state_after_resume(task.resume(Resume::Cont, 0));
    };
    let Some(seq) = bodies.next_seq(tid) else { return ThreadState::Lost };
    bodies.outbox.send(tid, FromBody::Unmap { seq, start, end }, Bytes::new());
    ThreadState::Trapped(task, TrapWait::Unmap(parts))
}

/// Replaces the parts with inaccessible memory. A part that the kernel rejects, at the limit on mappings, is
/// omitted and stays mapped in the deputy until the family comes home.
fn reserve(
    bodies: &Bodies,
    task: Stopped,
    parts: Vec<Range<u64>>,
) -> Result<(Stopped, Vec<Range<u64>>), TraceError> {
    let waiter = Rc::clone(&bodies.waiter);
    let mut remote = Remote::trapping(&waiter, task, bodies.reserved_region.code())?;
    let mut reserved = Vec::new();
    for part in parts {
        if remote
            .call(libc::SYS_mmap, [part.start, part.end - part.start, 0, RESERVATION_FLAGS, u64::MAX, 0])?
            .is_ok()
        {
            reserved.push(part);
        }
    }
    Ok((remote.restore()?, reserved))
}

const RESERVATION_FLAGS: u64 =
    (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE) as u64;
/// End of the address space that a program can map.
const USER_END: u64 = 0x7fff_ffff_f000;
