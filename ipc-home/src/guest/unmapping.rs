//! Calls that remove mappings which the deputy has too: `munmap`, and `mmap` of anonymous memory with `MAP_FIXED`.
//!
//! The mapping is replaced in the body first, so that no fork can copy a mapping whose file home has dropped. The
//! addresses stay reserved until home replies, so that no other thread can map a file there that home would then unmap.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use machine::sys::ptrace::{Registers, Resume};
use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::pages::PAGE;
use rangemap::RangeSet;

use super::calls::rewind_to_syscall;
use super::state::{BodyProcess, ThreadState, TrapWait};
use super::{Guest, state_after_resume, trapped_state};
use crate::protocol::FromBody;

impl Guest {
    /// Handles a thread stopped before `munmap`. The call is restarted once home has unmapped its parts of the range.
    pub(super) fn unmap(&mut self, tid: u32, task: Stopped, registers: &Registers) -> ThreadState {
        let parts = self.parts_at_home(tid, registers.rdi, registers.rsi);
        // During a fork the parts stay in the lists, so without this record the restarted call would be sent home
        // forever.
        let call = (registers.rdi, registers.rsi);
        let is_forking = self.is_forking(tid);
        let Some(thread) = self.threads.get_mut(&tid) else { return ThreadState::Lost };
        if thread.unmapped_at_home.take() == Some(call) || parts.is_empty() {
            return state_after_resume(task.resume(Resume::Cont, 0));
        }
        thread.unmapped_at_home = is_forking.then_some(call);
        match self
            .reserve(task, parts)
            .and_then(|(task, parts)| Ok((rewind_to_syscall(task, registers)?, parts)))
        {
            Ok((task, parts)) => self.on_parts_replaced(tid, task, parts),
            Err(_) => ThreadState::Lost,
        }
    }

    /// Returns the parts of a range that the deputy has mapped. It is empty if the kernel will reject the range.
    pub(super) fn parts_at_home(&self, tid: u32, start: u64, length: u64) -> Vec<Range<u64>> {
        let end = start.checked_add(length).and_then(|end| end.checked_next_multiple_of(PAGE));
        let end = end.filter(|end| start.is_multiple_of(PAGE) && *end <= USER_END);
        let (Some(process), Some(end)) = (self.process_of(tid), end) else { return Vec::new() };
        let mapped = process.from_home.iter().chain(&process.shared_ranges);
        let parts = mapped.map(|range| range.start.max(start)..range.end.min(end));
        parts.filter(|part| !part.is_empty()).collect::<RangeSet<u64>>().into_iter().collect()
    }

    /// Handles parts that the body has replaced with anonymous memory. The thread resumes when home has unmapped them.
    pub(super) fn on_parts_replaced(
        &mut self,
        tid: u32,
        task: Stopped,
        parts: Vec<Range<u64>>,
    ) -> ThreadState {
        let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) else { return ThreadState::Lost };
        // A child that the kernel may already have created has these mappings, and has yet to inherit the lists.
        let is_forking = self.is_forking(tid);
        if let Some(process) = self.processes.get_mut(&pid).filter(|_| !is_forking) {
            parts.iter().for_each(|part| process.forget(part));
        }
        self.unmap_at_home(tid, task, parts)
    }

    pub(super) fn is_forking(&self, tid: u32) -> bool {
        let pid = self.threads.get(&tid).map(|thread| thread.pid);
        self.threads.values().any(|thread| Some(thread.pid) == pid && thread.pending_clone.is_some())
    }

    /// Asks home to unmap the last of these parts.
    pub(super) fn unmap_at_home(&mut self, tid: u32, task: Stopped, parts: Vec<Range<u64>>) -> ThreadState {
        let Some(&Range { start, end }) = parts.last() else {
            return state_after_resume(task.resume(Resume::Cont, 0));
        };
        let Some(thread) = self.threads.get_mut(&tid) else { return ThreadState::Lost };
        thread.seq += 1;
        let seq = thread.seq;
        self.send(tid, FromBody::Unmap { seq, start, end }, Bytes::new());
        trapped_state(task, TrapWait::Unmap(parts))
    }

    /// Replaces the parts with inaccessible memory. A part that the kernel rejects, at the limit on mappings, is
    /// omitted and stays mapped in the deputy until the family comes home.
    fn reserve(
        &self,
        task: Stopped,
        parts: Vec<Range<u64>>,
    ) -> Result<(Stopped, Vec<Range<u64>>), TraceError> {
        let waiter = Rc::clone(&self.waiter);
        let mut remote = Remote::trapping(&waiter, task, self.reserved_region.code())?;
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
}

impl BodyProcess {
    /// Records that home no longer has a mapping in this range.
    fn forget(&mut self, unmapped: &Range<u64>) {
        for ranges in [&mut self.from_home, &mut self.shared_ranges] {
            let overlapping: Vec<_> = ranges
                .extract_if(.., |range| range.start < unmapped.end && unmapped.start < range.end)
                .collect();
            let remainders = overlapping
                .into_iter()
                .flat_map(|range| [range.start..unmapped.start, unmapped.end..range.end]);
            ranges.extend(remainders.filter(|remainder| !remainder.is_empty()));
        }
    }
}

const RESERVATION_FLAGS: u64 =
    (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE) as u64;
/// End of the address space that a program can map.
const USER_END: u64 = 0x7fff_ffff_f000;
