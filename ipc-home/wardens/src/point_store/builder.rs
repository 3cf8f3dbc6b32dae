//! Writes the memory of a recovery point. It never changes a slot of the previous point, which stays usable meanwhile.

use std::collections::HashMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use machine::pid::HomePid;
use migration::travel::digest;
use migration::travel::image::{Backing, Vma};
use migration::travel::pages::{PAGE, PAGE_BYTES, PageRun, append_range};
use parking_lot::Mutex;
use rangemap::RangeSet;

use super::pages::{Extent, PointFile, SLOT_BYTES, StoredMemory, StoredProcess, UnnamedFile, WriteAccess};
use super::{Destination, SHARED_BYTES_MAX, StoreError};
use crate::memory::{LayoutPlan, is_shared_object};

/// A point that is being written.
pub(super) struct MemoryBuilder {
    file: Arc<PointFile>,
    /// The right to write the file, which `drop` returns to it.
    access: Option<WriteAccess>,
    previous: Option<Arc<StoredMemory>>,
    last_inherited_write: u64,
    processes: HashMap<HomePid, StoredProcess>,
    /// The empty pages of all layouts so far, which keep sparse memory from becoming huge pages.
    holes: HashMap<HomePid, RangeSet<u64>>,
    /// The locked mappings of the latest layouts.
    locked: HashMap<HomePid, RangeSet<u64>>,
    free_slots: RangeSet<u64>,
    /// The size to which the file returns if this point is not finished.
    previous_bytes: Option<u64>,
}

impl MemoryBuilder {
    pub(super) fn new(destination: Destination) -> Result<MemoryBuilder, StoreError> {
        let (file, previous) = match destination {
            Destination::NewFile(quota) => {
                let slots = UnnamedFile(Some(quota.create_file()?));
                let write_access = Mutex::new(Some(WriteAccess { quota, write_count: 0 }));
                (Arc::new(PointFile { slots, locked_pages: Mutex::default(), write_access }), None)
            }
            Destination::Beside(previous) => (Arc::clone(&previous.file), Some(previous)),
        };
        // The disk may still hold up the writer of an abandoned point.
        let access = file.write_access.lock().take().ok_or(StoreError::Incomplete)?;
        let mut free_slots: RangeSet<u64> = std::iter::once(0..u64::MAX).collect();
        for process in previous.iter().flat_map(|previous| previous.processes.values()) {
            process.extents.iter().for_each(|(range, extent)| free_slots.remove(extent.slots(range)));
        }
        file.locked_pages.lock().retain(|slot, _| !free_slots.contains(slot));
        Ok(MemoryBuilder {
            previous_bytes: free_slots.last().map(|rest| rest.start * SLOT_BYTES as u64),
            file,
            last_inherited_write: access.write_count,
            access: Some(access),
            previous,
            processes: HashMap::new(),
            holes: HashMap::new(),
            locked: HashMap::new(),
            free_slots,
        })
    }

    /// Applies a layout.
    pub(super) fn set_layout(&mut self, pid: HomePid, mut plan: LayoutPlan) -> Result<(), StoreError> {
        // A deputy cannot drop the pages that later calls write in a locked mapping of a file.
        let is_unsupported = |vma: &Vma| vma.advice.locked && vma.backing == Backing::HomeFile;
        if plan.layout.vmas.iter().any(is_unsupported) {
            return Err(StoreError::UnsupportedMemory);
        }
        let locked = plan.layout.vmas.iter().filter(|vma| vma.advice.locked);
        self.locked.insert(pid, locked.map(|vma| vma.start..vma.end).collect());
        plan.emptied_ranges().into_iter().for_each(|range| self.discard(pid, range));
        let mut holes = self.holes.remove(&pid).unwrap_or_default();
        holes.extend(plan.empty_pages.drain(..).map(|run| run.start..run.end()));
        if !plan.is_frozen {
            self.holes.insert(pid, holes);
            return Ok(());
        }
        for hole in holes.intersection(&plan.transferred_ranges()) {
            append_range(&mut plan.empty_pages, hole.start, hole.end);
        }
        self.processes.entry(pid).or_default().final_plan = Some(LayoutPlan { is_new_program: true, ..plan });
        Ok(())
    }

    /// Stores a batch of pages in place of their earlier content.
    pub(super) fn write(&mut self, pid: HomePid, runs: &[PageRun], data: &[u8]) -> Result<(), StoreError> {
        if data.len() != runs.iter().map(|run| run.bytes()).sum::<usize>() {
            return Err(StoreError::Damaged);
        }
        let (mut pages, mut content) = (data.chunks(PAGE_BYTES), Vec::new());
        for run in runs {
            self.discard(pid, run.start..run.end());
            let mut start = run.start;
            while start < run.end() {
                let access = self.access.as_mut().ok_or(StoreError::Incomplete)?;
                let free = self.free_slots.first().ok_or(StoreError::NoSpace)?;
                let range = start..start + (free.end - free.start).min((run.end() - start) / PAGE) * PAGE;
                access.write_count += 1;
                let extent =
                    Extent { first_address: start, first_slot: free.start, write_number: access.write_count };
                access.quota.allow(extent.slots(&range).end * SLOT_BYTES as u64)?;
                content.clear();
                let mut locked_pages = self.file.locked_pages.lock();
                for ((address, page), slot) in
                    range.clone().step_by(PAGE_BYTES).zip(&mut pages).zip(extent.slots(&range))
                {
                    content.extend_from_slice(&extent.stored_digest(digest::of_page_at(pid, address, page)));
                    if is_shared_object(pid)
                        || self.locked.get(&pid).is_some_and(|locked| locked.contains(&address))
                    {
                        locked_pages.insert(slot, page.into());
                        content.extend_from_slice(&[0; PAGE_BYTES]);
                    } else {
                        locked_pages.remove(&slot);
                        content.extend_from_slice(page);
                    }
                }
                if locked_pages.len() as u64 > LOCKED_PAGES_MAX {
                    return Err(StoreError::UnsupportedMemory);
                }
                drop(locked_pages);
                self.file.slots.write_all_at(&content, extent.first_slot * SLOT_BYTES as u64)?;
                self.free_slots.remove(extent.slots(&range));
                start = range.end;
                self.processes.entry(pid).or_default().extents.insert(range, extent);
            }
        }
        Ok(())
    }

    /// Takes over pages from the previous point. `digest` is the sum of their digests.
    pub(super) fn inherit(&mut self, pid: HomePid, runs: &[PageRun], digest: u64) -> Result<(), StoreError> {
        let previous = self.previous.as_ref().and_then(|previous| previous.processes.get(&pid));
        let previous = &previous.ok_or(StoreError::Damaged)?.extents;
        let process = self.processes.entry(pid).or_default();
        for range in runs.iter().map(|run| run.start..run.end()) {
            if previous.gaps(&range).next().is_some() {
                return Err(StoreError::Damaged);
            }
            for (part, extent) in previous.overlapping(&range) {
                process.extents.insert(intersect(part, &range), *extent);
            }
        }
        process.inherited_digest = process.inherited_digest.wrapping_add(digest);
        Ok(())
    }

    pub(super) fn finish(mut self) -> StoredMemory {
        self.previous_bytes = None;
        StoredMemory {
            file: Arc::clone(&self.file),
            processes: std::mem::take(&mut self.processes),
            last_inherited_write: self.last_inherited_write,
        }
    }

    fn discard(&mut self, pid: HomePid, range: Range<u64>) {
        let Some(process) = self.processes.get_mut(&pid) else { return };
        for (part, extent) in process.extents.overlapping(&range) {
            if extent.write_number > self.last_inherited_write {
                self.free_slots.insert(extent.slots(&intersect(part, &range)));
            }
        }
        process.extents.remove(range);
    }
}

impl Drop for MemoryBuilder {
    fn drop(&mut self) {
        if let Some((bytes, access)) = self.previous_bytes.zip(self.access.as_mut())
            && let Err(error) = self.file.slots.set_len(bytes).and_then(|()| access.quota.shrink(bytes))
        {
            tracing::debug!(%error, "cannot free the space of an abandoned recovery point");
        }
        *self.file.write_access.lock() = self.access.take();
    }
}

fn intersect(one: &Range<u64>, other: &Range<u64>) -> Range<u64> {
    one.start.max(other.start)..one.end.min(other.end)
}

/// Maximum number of locked and shared pages that a warden keeps in its own memory, for two successive points.
const LOCKED_PAGES_MAX: u64 = 2 * SHARED_BYTES_MAX / PAGE;
