//! The file of a recovery point and its index. Each *slot* of the file holds a digest and a page.

use std::collections::HashMap;
use std::fs::File;
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::{io, thread};

use machine::pid::HomePid;
use migration::travel::digest;
use migration::travel::pages::{PAGE, PAGE_BYTES, PageRun, append_range};
use parking_lot::Mutex;
use rangemap::RangeMap;

use super::quota::spare_bytes;
use super::{DiskQuota, StoreError};
use crate::memory::{LayoutPlan, is_shared_object};

/// The layouts and pages of a family's processes and shared memory objects.
pub(crate) struct StoredMemory {
    pub(super) file: Arc<PointFile>,
    pub(super) processes: HashMap<HomePid, StoredProcess>,
    /// The pages of all writes up to this one are inherited from an earlier point.
    pub(super) last_inherited_write: u64,
}

/// A file that successive points share, so that they store only the pages that have changed.
pub(super) struct PointFile {
    pub(super) slots: UnnamedFile,
    /// The pages of locked mappings and shared memory, by slot. They often hold keys, so the file has zeros in their place.
    pub(super) locked_pages: Mutex<HashMap<u64, Box<[u8]>>>,
    /// This is taken out while a point is being written.
    pub(super) write_access: Mutex<Option<WriteAccess>>,
}

/// A file that is closed on another thread, because that frees its pages and waits for those that are being written.
pub(super) struct UnnamedFile(pub(super) Option<File>);

impl Deref for UnnamedFile {
    type Target = File;

    fn deref(&self) -> &File {
        self.0.as_ref().expect("the file is only taken on drop")
    }
}

impl Drop for UnnamedFile {
    fn drop(&mut self) {
        let file = self.0.take();
        // If the thread cannot start, the file is closed here.
        drop(thread::Builder::new().name("close-point".to_owned()).spawn(move || drop(file)));
    }
}

/// The right to write a [`PointFile`].
pub(super) struct WriteAccess {
    pub(super) quota: DiskQuota,
    pub(super) write_count: u64,
}

#[derive(Default)]
pub(super) struct StoredProcess {
    /// The stored pages, by address.
    pub(super) extents: RangeMap<u64, Extent>,
    /// The sum of the inherited pages' digests, as the guest has computed it.
    pub(super) inherited_digest: u64,
    pub(super) final_plan: Option<LayoutPlan>,
}

/// Consecutive pages in consecutive slots, from one write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) first_address: u64,
    pub(super) first_slot: u64,
    /// The write's sequence number. It is mixed into the stored digests, so that a lost write is detected.
    pub(super) write_number: u64,
}

impl Extent {
    pub(super) fn slots(self, addresses: &Range<u64>) -> Range<u64> {
        let slot = |address| self.first_slot + (address - self.first_address) / PAGE;
        slot(addresses.start)..slot(addresses.end)
    }

    pub(super) fn stored_digest(self, page_digest: u64) -> [u8; DIGEST_BYTES] {
        (page_digest ^ self.write_number).to_le_bytes()
    }
}

impl StoredMemory {
    /// Returns the size of all pages.
    pub(crate) fn bytes(&self) -> u64 {
        let extents = self.processes.values().flat_map(|process| process.extents.iter());
        extents.map(|(range, _)| range.end - range.start).sum()
    }

    /// Returns whether the file system has become so full that the point must give its space back.
    pub(crate) fn is_disk_short(&self) -> bool {
        rustix::fs::fstatvfs(&*self.file.slots).is_ok_and(|disk| spare_bytes(&disk) == 0)
    }

    /// Returns the mappings that a process needs before its pages are written.
    pub(crate) fn plan(&self, pid: HomePid) -> Result<&LayoutPlan, StoreError> {
        self.processes.get(&pid).and_then(|process| process.final_plan.as_ref()).ok_or(StoreError::Incomplete)
    }

    /// Iterates over the shared memory objects: the number that stands for the PID of each, and its ID.
    pub(crate) fn shared_objects(&self) -> impl Iterator<Item = (HomePid, u64)> {
        let objects = self.processes.iter().filter(|(pid, _)| is_shared_object(**pid));
        objects.filter_map(|(pid, object)| {
            Some((*pid, object.final_plan.as_ref()?.announced_shared_object()?.0))
        })
    }

    /// Passes the pages of a process to `consume`, at most one batch at a time. They are valid only if this succeeds.
    pub(crate) fn read(
        &self,
        pid: HomePid,
        mut consume: impl FnMut(&[PageRun], &[u8]) -> io::Result<()>,
    ) -> Result<(), StoreError> {
        let process = self.processes.get(&pid).ok_or(StoreError::Incomplete)?;
        let mut inherited_digest = 0_u64;
        for (range, extent) in process.extents.iter() {
            let addresses = range.clone().step_by(PAGE_BYTES);
            let mut slots = vec![0; addresses.clone().count() * SLOT_BYTES];
            self.file.slots.read_exact_at(&mut slots, extent.slots(range).start * SLOT_BYTES as u64)?;
            let (mut runs, mut data) = (Vec::new(), Vec::with_capacity(slots.len()));
            let locked_pages = self.file.locked_pages.lock();
            for ((address, slot), number) in addresses.zip(slots.chunks(SLOT_BYTES)).zip(extent.slots(range))
            {
                let (stored, page) = slot.split_at(DIGEST_BYTES);
                let page = locked_pages.get(&number).map_or(page, |page| page);
                let page_digest = digest::of_page_at(pid, address, page);
                if stored != extent.stored_digest(page_digest) {
                    return Err(StoreError::Damaged);
                }
                if extent.write_number <= self.last_inherited_write {
                    inherited_digest = inherited_digest.wrapping_add(page_digest);
                }
                data.extend_from_slice(page);
            }
            append_range(&mut runs, range.start, range.end);
            consume(&runs, &data)?;
        }
        if inherited_digest == process.inherited_digest { Ok(()) } else { Err(StoreError::Damaged) }
    }
}

const DIGEST_BYTES: usize = size_of::<u64>();
pub(super) const SLOT_BYTES: usize = DIGEST_BYTES + PAGE_BYTES;
