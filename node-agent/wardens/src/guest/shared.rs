//! The shared memory of the family: where it goes when it comes, and what becomes of it when nobody has it mapped.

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
    /// Gives back those of these that no process has mapped.
    pub(super) fn release_shared(&self, mut numbers: Vec<u64>) {
        let Stage::Living(family) = &self.stage else { return };
        let Some(mapped) = family.guest.mapped_memory() else { return };
        numbers.retain(|number| !mapped.contains(number) && family.init.shared().release(*number));
        self.control.send(ToHome::Released(numbers), Bytes::new());
    }

    /// Sends home the next stretch of one.
    pub(super) fn read_shared(&self, memory: u64, from: u64) {
        let Stage::Living(family) = &self.stage else { return };
        match family.stretch(memory, from) {
            Ok(stretch) => self.control.send(ToHome::Shared(stretch), Bytes::new()),
            // Home says so when it has waited in vain.
            Err(error) => tracing::error!(%error, "shared memory cannot be read"),
        }
    }
}

impl Family {
    /// Where the content of shared memory goes.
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

    /// What was unmapped after it had begun to travel from home has stayed there. Home would not take it back, and whoever
    /// maps it again must not find this copy.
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
            .ok_or_else(|| "shared memory cannot be freed".to_owned())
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

/// Half of what a message may have.
const STRETCH_BYTES: usize = 512 << 10;
