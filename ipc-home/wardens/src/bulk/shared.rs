//! Sends shared memory. Each object is read and sent once, however many processes map it.
//!
//! Writes can come through the page tables of several processes, through system calls, or through an open file, so
//! dirty tracking is not possible. Changes are instead detected by rereading the pages and comparing digests, at about
//! a microsecond per 4 KiB.

use std::fs::File;
use std::io;
use std::ops::Range;

use machine::pid::{HomePid, LocalPid};
use migration::travel::digest;
use migration::travel::image::{Advice, Backing, Layout, Vma};
use migration::travel::layout::InspectedAt;
use migration::travel::pages::{self, PAGE, PAGE_BYTES, PageRun};
use migration::travel::shared;
use migration::travel::tracking::PageChanges;
use rangemap::RangeSet;

use super::page_digests::DigestMap;
use super::process::PageSource;
use crate::memory::{FIRST_SHARED_OBJECT_ID, LayoutPlan, shared_object_index};

/// The shared memory objects of one transfer, in order of discovery.
#[derive(Default)]
pub(super) struct SharedMemory(Vec<SharedObject>);

/// One shared memory object, with the record of what the receiver already has.
pub(super) struct SharedObject {
    id: u64,
    /// The file that holds the object's content, in the byte range `range`.
    file: File,
    range: Range<u64>,
    /// Whether `range` follows the size of the file, which the program can change until it is frozen.
    is_whole_file: bool,
    /// The digest of each page that the receiver has, by offset.
    digests: DigestMap<()>,
    /// The single-mapping layout with which this shared memory object was last announced to the receiver.
    layout: Option<Layout>,
}

impl SharedMemory {
    /// Adds the shared memory objects that a process maps at home. At a guest it adds all objects, because the guest
    /// holds the only copy even of those that are currently unmapped.
    ///
    /// # Errors
    /// Fails if an object cannot be opened.
    pub(super) fn discover_objects(
        &mut self,
        host_pid: LocalPid,
        side: &InspectedAt,
        layout: &Layout,
    ) -> io::Result<()> {
        if let InspectedAt::Guest { shared, .. } = side {
            for number in shared.object_ids() {
                if let Some(range) = shared.range_of(number).filter(|_| !self.contains(number)) {
                    self.add(number, shared.file().try_clone()?, Some(range));
                }
            }
            return Ok(());
        }
        for vma in &layout.vmas {
            let Backing::Shared { memory: number, .. } = vma.backing else { continue };
            if !self.contains(number) {
                self.add(number, shared::open(host_pid, vma.start..vma.end, number, false)?, None);
            }
        }
        Ok(())
    }

    fn contains(&self, number: u64) -> bool {
        self.0.iter().any(|object| object.id == number)
    }

    fn add(&mut self, number: u64, file: File, range: Option<Range<u64>>) {
        let (is_whole_file, range) = (range.is_none(), range.unwrap_or(0..0));
        self.0.push(SharedObject {
            id: number,
            file,
            range,
            is_whole_file,
            digests: DigestMap::default(),
            layout: None,
        });
    }

    /// Returns the object with this wire ID, the number that stands in for a PID in memory messages.
    pub(super) fn by_wire_id(&mut self, wire_id: HomePid) -> Option<&mut SharedObject> {
        self.0.get_mut(usize::try_from(shared_object_index(wire_id)?).ok()?)
    }

    /// Returns the numbers that identify the shared memory objects in the PID field of memory messages.
    pub(super) fn wire_ids(&self) -> impl Iterator<Item = HomePid> + use<> {
        (FIRST_SHARED_OBJECT_ID..).take(self.0.len()).map(HomePid::new)
    }
}

impl SharedObject {
    /// Returns the pages that changed since they were sent, and a layout update to send first if one is needed.
    ///
    /// # Errors
    /// Fails if the object's file cannot be read.
    pub(super) fn scan_changes(&mut self, is_frozen: bool) -> io::Result<(Option<LayoutPlan>, PageChanges)> {
        if self.is_whole_file {
            self.range.end = self.file.metadata()?.len();
        }
        let Range { start: base, end } = self.range;
        let bytes = (end - base).next_multiple_of(PAGE);
        let written = shared::data_ranges(&self.file, self.range.clone())?;
        let written = written.iter().map(|part| part.start - base..(part.end - base).next_multiple_of(PAGE));
        let written: RangeSet<u64> = written.collect();
        let mut changes = PageChanges::default();
        for part in written.gaps(&(0..bytes)) {
            self.digests
                .clear((), part, |page| pages::append_range(&mut changes.discarded, page, page + PAGE));
        }
        let mut buffer = vec![0; READ_BLOCK_BYTES];
        for part in written.iter() {
            let mut at = part.start;
            while at < part.end {
                let end = part.end.min((at + 1).next_multiple_of(READ_BLOCK_BYTES as u64));
                let data = &mut buffer[..usize::try_from(end - at).unwrap_or(READ_BLOCK_BYTES)];
                shared::read(&self.file, base + at, data)?;
                for (page, content) in (at..).step_by(PAGE_BYTES).zip(data.chunks(PAGE_BYTES)) {
                    if self.digests.get((), page) != digest::of_page(content) {
                        pages::append_range(&mut changes.send, page, page + PAGE);
                    }
                }
                at = end;
            }
        }
        let layout = shared_object_layout(self.id, bytes);
        let needs_update =
            is_frozen || self.layout.as_ref() != Some(&layout) || !changes.discarded.is_empty();
        let is_new_program = self.layout.is_none();
        let plan = needs_update.then(|| LayoutPlan {
            layout: layout.clone(),
            is_new_program,
            empty_pages: changes.discarded.clone(),
            is_frozen,
        });
        self.layout = Some(layout);
        Ok((plan, changes))
    }
}

impl PageSource for SharedObject {
    fn read(&self, runs: &[PageRun]) -> io::Result<Vec<u8>> {
        pages::read_runs_with(runs, |start, part| shared::read(&self.file, self.range.start + start, part))
    }

    fn mark_sent(&mut self, runs: &[PageRun], data: &[u8]) {
        for (page, content) in pages::with_content(runs, data) {
            self.digests.set((), page, digest::of_page(content));
        }
    }

    fn mark_corrupted(&mut self, runs: &[PageRun]) {
        runs.iter().for_each(|run| self.digests.clear((), run.start..run.end(), |_| ()));
    }
}

/// Returns the layout that announces a shared memory object: a pseudo-process with a single mapping at address zero.
fn shared_object_layout(number: u64, bytes: u64) -> Layout {
    let backing = Backing::Shared { memory: number, offset: 0, writes: true };
    let vma = Vma { start: 0, end: bytes.max(PAGE), protection: 0, backing, advice: Advice::default() };
    Layout { vmas: vec![vma], ..Layout::default() }
}

/// Size of one read of a shared memory object, chosen so that the data stays in the CPU cache until it is hashed.
const READ_BLOCK_BYTES: usize = 256 << 10;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn pages_are_resent_only_if_changed() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(8 * PAGE).unwrap();
        file.write_all_at(&[1; 2 * PAGE_BYTES], 2 * PAGE).unwrap();
        let mut memory = SharedObject {
            id: 7,
            file,
            is_whole_file: false,
            range: 0..8 * PAGE,
            digests: DigestMap::default(),
            layout: None,
        };
        let (plan, changes) = memory.scan_changes(false).unwrap();
        assert_eq!(plan.as_ref().and_then(LayoutPlan::announced_shared_object), Some((7, 8 * PAGE)));
        assert_eq!(changes.send, [PageRun { start: 2 * PAGE, pages: 2 }]);
        let data = memory.read(&changes.send).unwrap();
        memory.mark_sent(&changes.send, &data);
        let (plan, changes) = memory.scan_changes(false).unwrap();
        assert_eq!((plan, changes), (None, PageChanges::default()));
        memory.file.write_all_at(&[2], 3 * PAGE + 9).unwrap();
        shared::punch_hole(&memory.file, 2 * PAGE..3 * PAGE).unwrap();
        let (plan, changes) = memory.scan_changes(true).unwrap();
        assert_eq!(changes.send, [PageRun { start: 3 * PAGE, pages: 1 }]);
        assert_eq!(plan.unwrap().empty_pages, [PageRun { start: 2 * PAGE, pages: 1 }]);
    }
}
