//! The family's shared memory at the guest: where incoming content is stored, and what happens to objects that are no
//! longer mapped.

use std::io;

use bytes::Bytes;
use migration::back::staging::Piece;
use migration::travel::image::{Backing, FamilyImage};
use migration::travel::shared;

use super::{Family, GuestWarden, Stage};
use crate::bulk::Target;
use crate::handoff::{Stretch, ToHome};
use crate::memory::Plan;

impl GuestWarden {
    /// Frees those of the given objects that no process has mapped, and reports them to home.
    pub(super) fn release_shared(&self, mut numbers: Vec<u64>) {
        let Stage::Living(family) = &self.stage else { return };
        let Some(mapped) = family.guest.mapped_memory() else { return };
        numbers.retain(|number| !mapped.contains(number) && family.init.shared().release(*number));
        self.control.send(ToHome::Released(numbers), Bytes::new());
    }

    /// Sends home the next written range of a shared memory object.
    pub(super) fn read_shared(&self, memory: u64, from: u64) {
        let Stage::Living(family) = &self.stage else { return };
        match family.stretch(memory, from) {
            Ok(stretch) => self.control.send(ToHome::Shared(stretch), Bytes::new()),
            // Home reports the failure when its wait times out.
            Err(error) => tracing::error!(%error, "cannot read shared memory"),
        }
    }
}

impl Family {
    /// Allocates space for an incoming shared memory object and returns the target for its pages.
    pub(super) fn room_for_shared(&self, memory: u64, bytes: u64, plan: &Plan) -> io::Result<Target> {
        let all = self.init.shared();
        let place = all.make_room(memory, bytes)?;
        if plan.fresh {
            shared::free(all.file(), place.clone())?;
        }
        let gone = plan.gone.iter().map(|run| place.start + run.start..place.start + run.end());
        gone.into_iter().try_for_each(|part| shared::free(all.file(), part))?;
        let staged = Some(vec![Piece { start: 0, end: bytes, at: place.start }]);
        Ok(Target { memory: all.file().try_clone()?, uffd: None, staged })
    }

    /// Frees objects that were unmapped after their transfer from home began, and that therefore stayed at home. Home
    /// would not take this copy back, and a process that maps the object again must not see it.
    pub(super) fn forget_what_stayed(&self, image: &FamilyImage) -> Result<(), String> {
        let vmas = || image.processes.iter().flat_map(|process| &process.layout.vmas);
        let is_mapped = |number| {
            vmas().any(|vma| matches!(vma.backing, Backing::Shared { memory, .. } if memory == number))
        };
        let all = self.init.shared();
        let mut stayed = all.numbers().into_iter().filter(|number| self.is_from_home && !is_mapped(*number));
        stayed
            .all(|number| all.release(number))
            .then_some(())
            .ok_or_else(|| "cannot free unused shared memory".to_owned())
    }

    fn stretch(&self, memory: u64, from: u64) -> io::Result<Option<Stretch>> {
        let all = self.init.shared();
        let Some(place) = all.place(memory) else { return Ok(None) };
        let written = shared::next_written(all.file(), place.start.saturating_add(from))?;
        let start = written.unwrap_or(place.end).min(place.end);
        let mut content = vec![0; usize::try_from(place.end - start).unwrap_or(0).min(STRETCH_BYTES)];
        shared::read(all.file(), start, &mut content)?;
        Ok(Some(Stretch { start: start - place.start, content }))
    }
}

/// Maximum size of one chunk: half the message size limit.
const STRETCH_BYTES: usize = 512 << 10;
