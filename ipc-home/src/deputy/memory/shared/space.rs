//! Keeps the [space](migration::travel::shared_space) that a family's shared memory needs to come home.

use std::io;
use std::ops::Range;

use machine::pid::LocalPid;
use machine::user_files::Credentials;
use migration::arrive::cgroups::MemoryPools;
use migration::travel::shared;
use migration::travel::shared_space::{self, Allowance, SpaceError};

use super::{MemoryObject, SharedMemory};

/// Whether an object keeps its pages at home while its content is at a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    /// Its pages may be freed.
    Unreserved,
    /// The program had allocated all pages itself.
    Allocated,
    /// The warden has allocated this many missing bytes.
    Reserved(u64),
}

impl SharedMemory {
    /// Reserves space for all objects that the family can write, within the quota of the user of process `pid`.
    ///
    /// # Errors
    /// Fails if there is too little space. The family must not migrate then.
    pub fn reserve_space(&mut self, pid: LocalPid) -> Result<(), SpaceError> {
        let mut total = self.reserved_bytes();
        let reserved = self.objects.values_mut().try_for_each(|memory| {
            memory.place_sentinel().map_err(SpaceError::Io)?;
            total += memory.reserve_space(pid, total, self.is_balanced)?;
            Ok(())
        });
        reserved.inspect_err(|_| self.release_space())
    }

    pub(super) fn reserved_bytes(&self) -> u64 {
        self.objects
            .values()
            .map(|memory| if let Space::Reserved(bytes) = memory.space { bytes } else { 0 })
            .sum()
    }

    /// Frees the reserved pages that the family has not used. Call it only while none of its processes runs at home.
    pub fn release_space(&mut self) {
        for memory in self.objects.values_mut().filter(|memory| matches!(memory.space, Space::Reserved(_))) {
            memory.space = Space::Unreserved;
            if let Err(error) = shared_space::release(&memory.file, memory.bytes) {
                tracing::warn!(%error, "cannot free the space that was reserved for shared memory");
            }
        }
    }
}

impl MemoryObject {
    /// Allocates the missing pages for a family that has reserved `total` bytes so far, and returns their size.
    pub(super) fn reserve_space(
        &mut self,
        pid: LocalPid,
        total: u64,
        is_balanced: bool,
    ) -> Result<u64, SpaceError> {
        if !self.is_file || !self.is_writable || self.space != Space::Unreserved {
            return Ok(0);
        }
        let allowance = if is_balanced { Allowance::Balanced { reserved: total } } else { Allowance::Manual };
        // The sentinel counts among the file's allocated pages.
        let size = self.file.metadata().map_err(SpaceError::Io)?.len().max(self.bytes);
        let size = size + self.sentinel.as_ref().map_or(0, |sentinel| sentinel.bytes);
        let missing = shared_space::bytes_to_reserve(&self.file, size, allowance)?;
        self.space = match missing {
            None => Space::Unreserved,
            Some(0) => Space::Allocated,
            Some(needed) => {
                // The pages are charged to the warden, so the kernel does not apply the program's limits.
                let allowed = MemoryPools::of_process(pid.get()).spare_bytes().saturating_sub(total);
                if needed > allowed {
                    return Err(SpaceError::TooLarge { needed, allowed });
                }
                let user = Credentials::of_process(pid).map_err(SpaceError::Io)?;
                user.run_as(|| shared_space::reserve(&self.file, self.bytes)).map_err(SpaceError::Io)?;
                Space::Reserved(needed)
            }
        };
        Ok(missing.unwrap_or(0))
    }

    /// Makes `part` read as zero.
    pub(super) fn clear(&self, part: Range<u64>) -> io::Result<()> {
        match self.space {
            Space::Unreserved => shared::punch_hole(&self.file, part),
            Space::Allocated | Space::Reserved(_) => shared_space::fill_with_zeros(&self.file, part),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const BYTES: u64 = 64 << 10;

    fn sparse(space: Space) -> MemoryObject {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(BYTES).unwrap();
        let initial_content = BTreeMap::new();
        MemoryObject {
            file,
            is_writable: true,
            bytes: BYTES,
            is_file: true,
            blocks_opens: false,
            space,
            sentinel: None,
            first_version: None,
            initial_content,
        }
    }

    #[test]
    fn a_truncated_object_counts_with_its_earlier_size() {
        let mut object = sparse(Space::Unreserved);
        object.file.set_len(0).unwrap();
        assert_eq!(object.reserve_space(LocalPid::own(), 0, false).unwrap(), BYTES);
    }

    #[test]
    fn earlier_reservations_count_against_the_spare_memory() {
        let mut memory = SharedMemory::default();
        memory.objects.extend([(1, sparse(Space::Unreserved)), (2, sparse(Space::Unreserved))]);
        memory.reserve_space(LocalPid::own()).unwrap();
        assert_eq!(memory.reserved_bytes(), 2 * BYTES);

        let all_memory = Space::Reserved(machine::procfs::memory_bytes());
        memory.objects.extend([(3, sparse(all_memory)), (4, sparse(Space::Unreserved))]);
        let refusal = memory.reserve_space(LocalPid::own());
        assert!(matches!(refusal, Err(SpaceError::TooLarge { needed: BYTES, allowed: 0 })), "{refusal:?}");
        assert_eq!(memory.reserved_bytes(), 0);
    }
}
