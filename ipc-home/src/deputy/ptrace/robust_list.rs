//! Mirrors the head of a body thread's [robust list](migration::leave::robust_lists) to its shadow thread, from the
//! first time that the list is in use.

use std::ops::Range;

use machine::sys::ptrace;
use migration::leave::robust_lists::{self, each_page};

use super::{DeputyMemory, Shadow};
use crate::deputy::TraceResult;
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

impl RobustList {
    pub(crate) fn is_registered(&self) -> bool {
        self.registered_at != 0
    }

    /// Gives a parked thread the latest list head of its body thread. `others` are the other lists of its process.
    pub(crate) fn mirror<'a>(
        &mut self,
        shadow: &mut Shadow,
        memory: &mut DeputyMemory,
        mut others: impl Iterator<Item = &'a RobustList>,
        is_recalled: bool,
    ) -> TraceResult {
        let RobustList { head, registered_at } = *self;
        if registered_at == 0 && head.is_unused() {
            return Ok(());
        }
        // A new thread can reuse the stack of one whose shadow thread has yet to exit and release its locks.
        let is_taken =
            registered_at != head.address && others.any(|other| other.registered_at == head.address);
        let copy_at = match head.address {
            0 => None,
            // A return home replaces the deputy's memory at the program's addresses.
            address if !is_recalled && !is_taken && self.prepare_head_address(shadow, memory)? => {
                Some(address)
            }
            _ => shadow.thread_page()?,
        };
        let copy_at = copy_at.filter(|at| head.write(&memory.proc_mem, *at).is_ok()).unwrap_or(0);
        if copy_at != registered_at {
            shadow.inject(|remote| robust_lists::register(remote, copy_at))?;
            self.registered_at = copy_at;
        }
        Ok(())
    }

    /// Returns whether the head can be written at the program's own address, and maps its pages there if necessary.
    fn prepare_head_address(&self, shadow: &mut Shadow, memory: &mut DeputyMemory) -> TraceResult<bool> {
        let Some(pages) = self.head.pages(shadow.tracer.reserved_region) else { return Ok(false) };
        memory.freeing.free_if_overlapping(shadow, &pages)?;
        let known = &mut memory.list_head_pages;
        for page in each_page(pages) {
            if !known.contains_key(&page) && known.len() < LIST_HEAD_PAGES_MAX {
                known.insert(page, shadow.inject(|remote| robust_lists::map_head_page(remote, page))?);
            }
            if known.get(&page) != Some(&true) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Maximum number of pages at the program's own addresses that hold list heads in one deputy.
const LIST_HEAD_PAGES_MAX: usize = 4096;
