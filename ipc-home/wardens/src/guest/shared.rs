//! The family's shared memory at the guest: where incoming content is stored, and what happens to objects that are no
//! longer mapped.

use std::io;

use migration::travel::image::{Backing, FamilyImage};
use migration::travel::shared;

use super::error::StepError;
use super::family::Family;
use super::home_link::HomeLink;
use crate::bulk::PageSink;
use crate::memory::LayoutPlan;
use crate::messages::{SharedMemoryChunk, ToHome};

impl Family {
    /// Frees those of the given shared memory objects that no process has mapped, and reports them to home.
    pub(super) fn release_shared_objects(&self, mut numbers: Vec<u64>, home: &HomeLink) {
        let Some(mapped) = self.supervisor.bodies.mapped_shared_objects() else { return };
        numbers.retain(|number| !mapped.contains(number) && self.init.shared().release(*number));
        home.send(ToHome::Released(numbers));
    }

    /// Sends home the next range of a shared memory object that holds data, starting the search at offset `from`.
    pub(super) fn send_shared_chunk(&self, memory: u64, from: u64, home: &HomeLink) {
        match self.read_shared_chunk(memory, from) {
            Ok(chunk) => home.send(ToHome::Shared(chunk)),
            // Home reports the failure when its wait times out.
            Err(error) => tracing::error!(%error, "cannot read shared memory to send it home"),
        }
    }

    /// Allocates space for an incoming shared memory object and returns the target for its pages.
    pub(super) fn allocate_shared(&self, memory: u64, bytes: u64, plan: &LayoutPlan) -> io::Result<PageSink> {
        let store = self.init.shared();
        let range = store.allocate(memory, bytes)?;
        if plan.is_new_program {
            shared::punch_hole(store.file(), range.clone())?;
        }
        let mut holes = plan.empty_pages.iter().map(|run| range.start + run.start..range.start + run.end());
        holes.try_for_each(|part| shared::punch_hole(store.file(), part))?;
        Ok(PageSink::for_object(store.file().try_clone()?, bytes, range.start))
    }

    /// Frees shared memory objects that were unmapped after their transfer from home began, and that therefore stayed
    /// at home. Home would not take this copy back, and a process that maps the object again must not see it.
    pub(super) fn free_stale_shared_copies(&self, image: &FamilyImage) -> Result<(), StepError> {
        let vmas = || image.processes.iter().flat_map(|process| &process.layout.vmas);
        let is_mapped = |number| {
            vmas().any(|vma| matches!(vma.backing, Backing::Shared { memory, .. } if memory == number))
        };
        let store = self.init.shared();
        let mut unmapped =
            store.object_ids().into_iter().filter(|number| self.is_from_home && !is_mapped(*number));
        unmapped.all(|number| store.release(number)).then_some(()).ok_or(StepError::FreeSharedMemory)
    }

    fn read_shared_chunk(&self, memory: u64, from: u64) -> io::Result<Option<SharedMemoryChunk>> {
        let store = self.init.shared();
        let Some(range) = store.range_of(memory) else { return Ok(None) };
        let written = shared::next_data_offset(store.file(), range.start.saturating_add(from))?;
        let start = written.unwrap_or(range.end).min(range.end);
        let mut content = vec![0; usize::try_from(range.end - start).unwrap_or(0).min(SHARED_CHUNK_BYTES)];
        shared::read(store.file(), start, &mut content)?;
        Ok(Some(SharedMemoryChunk { offset: start - range.start, content }))
    }
}

/// Maximum size of one chunk of shared memory that is sent home: half the message size limit.
const SHARED_CHUNK_BYTES: usize = 512 << 10;
