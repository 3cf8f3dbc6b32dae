//! Applies confinement to the calls of a family before the deputy executes them.

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use migration::process::reserved_region::SLOT_BYTES;
use migration::travel::pages::PAGE;

use super::work::MMAP_NR;
use crate::confinement::{Confinement, ConfinementPolicy};
use crate::deputy::Deputy;
use crate::deputy::memory::{MAP_ANONYMOUS, MAP_SHARED};
use crate::syscall::marshal::RelocatedCall;

impl Deputy {
    /// Confines the family from now on, for as long as it is away.
    pub fn confine(&mut self, policy: ConfinementPolicy) {
        self.confinement = Some(Confinement::new(policy));
    }

    /// Returns whether the family is confined.
    #[must_use]
    pub fn is_confined(&self) -> bool {
        self.confinement.is_some()
    }

    /// Returns the number of calls that confinement has denied, for each system call name.
    pub fn denied_calls(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.confinement.iter().flat_map(Confinement::denied_calls)
    }

    /// Checks a call against the confinement policy before it is executed. Its buffers are at address `buffer`.
    pub(super) fn authorize(
        &mut self,
        (pid, tid): (LocalPid, LocalPid),
        buffer: RemoteAddr,
        nr: u32,
        placed: &mut RelocatedCall,
    ) -> Result<(), i32> {
        let Some(confinement) = &mut self.confinement else { return Ok(()) };
        // A buffer at an address of the guest's choice (an anchor) would let the guest overwrite the deputy's memory.
        // It is also useless, because a confined family never comes home.
        placed.restart_buffer = None;
        let is_family = |id| id == tid || self.processes.contains_key(&id) || self.threads.contains_key(&id);
        confinement.authorize((pid, buffer..buffer + SLOT_BYTES), nr, placed, is_family)
    }

    /// Returns whether this `mmap` is allowed. A confined family must not map over the reserved region with homing's
    /// code and buffers.
    pub(super) fn authorize_mmap(&mut self, [addr, length, _, flags, ..]: &[u64; 6]) -> bool {
        let Some(confinement) = &mut self.confinement else { return true };
        let reserved = self.tracer.reserved_region.range();
        let end = addr.checked_add(*length).and_then(|end| end.checked_next_multiple_of(PAGE));
        let is_outside_reserved = end.is_some_and(|end| end <= reserved.start || reserved.end <= *addr);
        // The only anonymous memory that a deputy maps is the counterpart of the family's shared memory.
        let is_file_or_shared = flags & (MAP_ANONYMOUS | MAP_SHARED) != MAP_ANONYMOUS;
        let is_allowed =
            is_outside_reserved && is_file_or_shared && flags & (MAP_FIXED | MAP_GROWSDOWN) == MAP_FIXED;
        if !is_allowed {
            confinement.count_denied(MMAP_NR);
        }
        is_allowed
    }
}

const MAP_FIXED: u64 = libc::MAP_FIXED as u64;
const MAP_GROWSDOWN: u64 = libc::MAP_GROWSDOWN as u64;
