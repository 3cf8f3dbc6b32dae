//! Mirrors the head of a body thread's [robust list](migration::leave::robust_lists) to its shadow thread, from the
//! first time that the list is in use.

use std::ops::Range;

use machine::pid::LocalPid;
use machine::sys::ptrace;
use migration::leave::robust_lists::{self, each_page};

use super::{DeputyMemory, Shadow};
use crate::deputy::calls::work::Work;
use crate::deputy::state::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::protocol::RobustListHead;

/// The robust list of one thread.
#[derive(Debug, Default)]
pub(crate) struct RobustList {
    /// The latest head of the body thread.
    pub(crate) head: RobustListHead,
    /// The address of the copy that the shadow thread has registered, or 0.
    registered_at: u64,
}

impl DeputyMemory {
    /// Takes over the list that a thread has kept while it became a shadow thread. The program's head is at `address`.
    pub(crate) fn adopt_robust_list(&mut self, shadow: &Shadow, address: u64) -> RobustList {
        let registered_at = ptrace::robust_list(shadow.tid).map_or(0, |(registered_at, _)| registered_at);
        if registered_at == 0 {
            return RobustList::default();
        }
        let head = RobustListHead::read(&self.proc_mem, address, registered_at).unwrap_or_default();
        if let Some(pages) = head.pages(shadow.tracer.reserved_region).filter(|_| registered_at == address) {
            self.list_head_pages.extend(each_page(pages).map(|page| (page, true)));
        }
        RobustList { head, registered_at }
    }

    /// Records that the deputy is about to unmap or replace a range.
    pub(crate) fn forget_list_head_pages(&mut self, range: &Range<u64>) {
        self.list_head_pages.retain(|page, _| !range.contains(page));
    }
}

impl Deputy {
    /// Gives a parked thread the latest list head of its body thread.
    pub(in crate::deputy) fn mirror_robust_list(&mut self, thread: &mut Thread) -> TraceResult {
        let RobustList { head, registered_at } = thread.robust_list;
        if registered_at == 0 && head.is_unused() {
            return Ok(());
        }
        let copy_at = match head.address {
            0 => None,
            address if self.prepare_head_address(thread)? => Some(address),
            _ => thread.shadow.thread_page()?,
        };
        let Some(process) = self.processes.get(&thread.pid) else { return Ok(()) };
        let copy_at = copy_at.filter(|at| head.write(&process.memory.proc_mem, *at).is_ok()).unwrap_or(0);
        if copy_at != registered_at {
            thread.shadow.inject(|remote| robust_lists::register(remote, copy_at))?;
            thread.robust_list.registered_at = copy_at;
        }
        Ok(())
    }

    /// Returns whether the head can be written at the program's own address, and maps its pages there if necessary.
    fn prepare_head_address(&mut self, thread: &mut Thread) -> TraceResult<bool> {
        let RobustList { head, registered_at } = thread.robust_list;
        // A return home replaces the deputy's memory at the program's addresses.
        let pages = head.pages(self.tracer.reserved_region).filter(|_| !self.is_recalled);
        let Some(pages) = pages else { return Ok(false) };
        // A new thread can reuse the stack of one whose shadow thread has yet to exit and release its locks.
        let uses_address = |other: &Thread| other.robust_list.registered_at == head.address;
        if registered_at != head.address && self.threads_of(thread.pid).any(uses_address) {
            return Ok(false);
        }
        self.free_if_overlapping(thread, &pages)?;
        let Some(process) = self.processes.get_mut(&thread.pid) else { return Ok(false) };
        let known = &mut process.memory.list_head_pages;
        for page in each_page(pages) {
            if !known.contains_key(&page) && known.len() < LIST_HEAD_PAGES_MAX {
                known.insert(page, thread.shadow.inject(|remote| robust_lists::map_head_page(remote, page))?);
            }
            if known.get(&page) != Some(&true) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Moves the registered heads to the reserved region when a recall starts, and back when it is cancelled.
    pub(in crate::deputy) fn relocate_robust_lists(&mut self) {
        let registered = self.threads.iter_mut().filter(|(_, thread)| thread.robust_list.registered_at != 0);
        let mut tids: Vec<LocalPid> = Vec::new();
        for (tid, thread) in registered {
            thread.calls.enqueue(Work::RobustList);
            tids.push(*tid);
        }
        tids.into_iter().for_each(|tid| self.wake_thread(tid));
    }
}

/// Maximum number of pages at the program's own addresses that hold list heads in one deputy.
const LIST_HEAD_PAGES_MAX: usize = 4096;
