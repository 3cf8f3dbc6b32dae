//! Anchors: call buffers that the deputy places at the program's own addresses while the call runs.
//!
//! An interrupted `poll` or sleep resumes from its restart block, in which the kernel keeps the call's pointers. When
//! the family comes home, the shadow thread becomes the program's thread again and keeps that block, so its pointers
//! must be valid in the program.

use std::ops::Range;

use machine::sys::{Errno, procvm};
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Stopped;
use migration::travel::pages::{PAGE, PAGE_BYTES};
use syscalls::abi::USER_SPACE_END;

use super::{DeputyMemory, Tracer};
use crate::deputy::TraceResult;
use crate::deputy::home_shared::HomeSharedRanges;
use crate::syscall::marshal::{RelocatedCall, RestartBuffer};

impl DeputyMemory {
    /// Records that the deputy is about to unmap a range, including any pages that it had mapped there for call
    /// buffers.
    pub(crate) fn forget_restart_buffer_pages(&mut self, range: &Range<u64>) {
        self.restart_buffer_pages.retain(|page| !range.contains(page));
    }

    /// Copies the buffer that the kernel needs for restarting an interrupted call into the deputy, at the address that
    /// it has in the program. If that is impossible, it stays in the reserved region, and an interrupted call then
    /// restarts with its full timeout.
    pub(super) fn place_restart_buffer(
        &mut self,
        tracer: &Tracer,
        task: Stopped,
        placed: &mut RelocatedCall,
    ) -> TraceResult<(Stopped, Option<RestartBuffer>)> {
        let Some(anchor) = placed.restart_buffer else { return Ok((task, None)) };
        let pages = restart_buffer_pages(anchor, tracer.reserved_region);
        let Some(pages) = pages else { return Ok((task, None)) };
        let new_pages: Vec<u64> = pages.filter(|page| !self.restart_buffer_pages.contains(page)).collect();
        let is_being_freed = new_pages.iter().any(|page| self.freeing.overlaps(&(*page..*page + PAGE)));
        if is_being_freed || self.restart_buffer_pages.len() + new_pages.len() > RESTART_BUFFER_PAGES_MAX {
            return Ok((task, None));
        }
        let task = if new_pages.is_empty() { task } else { map_pages(tracer, task, &new_pages)? };
        self.restart_buffer_pages.extend(new_pages);
        let (start, end) = (anchor.offset as usize, (anchor.offset + anchor.len) as usize);
        // An output buffer lies past the end of the input bytes, so it has no initial content.
        let content = placed.input.get(start..end).map_or_else(|| vec![0; end - start], <[u8]>::to_vec);
        if procvm::write(task.tid(), anchor.addr, &content).is_err() {
            return Ok((task, None));
        }
        placed.args[usize::from(anchor.arg)] = anchor.addr.get();
        Ok((task, Some(anchor)))
    }
}

/// Returns whether a call's anchor would overwrite shared memory that other processes are using.
pub(super) fn is_anchor_home_shared(placed: &RelocatedCall, home_shared: &HomeSharedRanges) -> bool {
    placed.restart_buffer.is_some_and(|RestartBuffer { addr, len, .. }| {
        home_shared.overlaps(&(addr.get()..addr.get().saturating_add(len.into())))
    })
}

/// Maps the given pages in the deputy. Pages that are already mapped are used as they are.
fn map_pages(tracer: &Tracer, task: Stopped, pages: &[u64]) -> TraceResult<Stopped> {
    let mask = task.signal_mask()?;
    let mut remote = tracer.syscall_injector(task)?;
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
    let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    for page in pages {
        match remote.call(libc::SYS_mmap, [*page, PAGE, protection, flags, u64::MAX, 0])? {
            Ok(_) | Err(Errno(libc::EEXIST)) => {}
            // The caller's write to the page will fail too, which it handles.
            Err(errno) => {
                tracing::debug!(page, %errno, "cannot map a call buffer at the program's address")
            }
        }
    }
    let task = remote.into_thread()?;
    task.set_signal_mask(mask)?;
    Ok(task)
}

/// Returns the pages for a call buffer that must be at the program's own address, or `None` if they are outside user
/// space or in the reserved region.
fn restart_buffer_pages(
    anchor: RestartBuffer,
    reserved_region: ReservedRegion,
) -> Option<impl Iterator<Item = u64>> {
    let reserved = reserved_region.range();
    let end = anchor.addr.checked_add(u64::from(anchor.len))?.get();
    let pages = (anchor.addr.get() & !(PAGE - 1))..end.checked_next_multiple_of(PAGE)?;
    let is_outside_reserved = pages.end <= reserved.start || reserved.end <= pages.start;
    let is_free = pages.start > 0 && pages.end <= USER_SPACE_END && is_outside_reserved;
    is_free.then(|| pages.step_by(PAGE_BYTES))
}

/// Maximum number of pages that a deputy maps at the program's own addresses for call buffers, which keeps it small.
const RESTART_BUFFER_PAGES_MAX: usize = 64;
