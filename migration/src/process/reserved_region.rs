//! The reserved region: an address range that homing uses in every process of a family, the same on every node.
//!
//! ```text
//! base            +0x1000           +0x10000         + n * SLOT_BYTES     after the last slot
//! code (r-x)      scratch (rw-)     slot 0 (rw-)     slot n ...           thread pages (r-x)
//! ```
//! A body has the code page and the scratch area, followed by the guest kernel's vDSO if needed. A deputy has the code
//! page and one slot per shadow thread for the buffers of its calls. A thread that accesses shared memory that stays at
//! home also has a *thread page*, with a copy of its robust list head and the code of its latest access.

use std::ops::Range;

use machine::remote_addr::RemoteAddr;
use serde::{Deserialize, Serialize};

use crate::travel::image::{InvalidMemoryRange, Layout, check_range};
use crate::travel::layout;
use crate::travel::pages::PAGE;

/// The location of the reserved region.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedRegion")]
pub struct ReservedRegion {
    base: u64,
}

/// A reserved region as received from a peer, before its address is validated.
#[derive(Deserialize)]
struct UncheckedRegion {
    base: u64,
}

impl TryFrom<UncheckedRegion> for ReservedRegion {
    type Error = InvalidMemoryRange;

    fn try_from(UncheckedRegion { base }: UncheckedRegion) -> Result<ReservedRegion, InvalidMemoryRange> {
        check_range(base, base.saturating_add(REGION_BYTES)).map(|()| ReservedRegion { base })
    }
}

impl ReservedRegion {
    /// Finds free addresses between the mappings of a process. Returns `None` if its address space is full.
    #[must_use]
    pub fn find(layout: &Layout) -> Option<ReservedRegion> {
        layout::free_range_excluding(layout, &(0..0), REGION_BYTES).map(|base| ReservedRegion { base })
    }

    /// Like [`ReservedRegion::find`], for addresses that are free in several processes.
    #[must_use]
    pub fn find_for_all<'a>(layouts: impl Iterator<Item = &'a Layout>) -> Option<ReservedRegion> {
        let mut all = Layout::default();
        for layout in layouts {
            all.vmas.extend_from_slice(&layout.vmas);
            all.special_vmas.extend_from_slice(&layout.special_vmas);
        }
        ReservedRegion::find(&all)
    }

    /// Returns the address of the page that contains [`crate::process::call_site::SYSCALL_INT3_CODE`].
    #[must_use]
    pub fn code_address(self) -> u64 {
        self.base
    }

    /// Returns the address of the scratch area for the arguments of injected calls.
    #[must_use]
    pub fn scratch_address(self) -> u64 {
        self.base + PAGE
    }

    /// Returns the address of one shadow thread's call buffer.
    #[must_use]
    pub fn slot(self, index: u32) -> RemoteAddr {
        RemoteAddr::new(self.base + SLOTS_OFFSET + u64::from(index) * SLOT_BYTES)
    }

    /// Returns the address of the page of the shadow thread that has this slot, if there is such a slot.
    pub(crate) fn thread_page(self, slot: u32) -> Option<u64> {
        (slot < SLOTS_MAX).then(|| self.base + THREAD_PAGES_OFFSET + u64::from(slot) * PAGE)
    }

    /// Returns where a body keeps the guest's own vDSO if it differs from home's. This reuses the slots, which a body
    /// does not need.
    pub(crate) fn guest_vdso_address(self) -> u64 {
        self.slot(0).get()
    }

    /// Returns whether a range that a peer has named touches the region. Homing runs the code there without a seccomp
    /// filter, and in a new stub process as root.
    #[must_use]
    pub fn overlaps(self, range: Range<u64>) -> bool {
        range.start < self.range().end && self.base < range.end
    }

    /// Returns the address range of the whole region.
    #[must_use]
    pub fn range(self) -> Range<u64> {
        self.base..self.base + REGION_BYTES
    }
}

/// Size of the scratch area.
pub const SCRATCH_BYTES: u64 = SLOTS_OFFSET - PAGE;

/// Size of one slot: 256 KiB of payload, 128 KiB for everything else.
pub const SLOT_BYTES: u64 = 384 * 1024;

/// Maximum number of threads of one process that can be in forwarded calls at the same time.
pub const SLOTS_MAX: u32 = 4096;

/// Offset in bytes of the code in a thread page, which starts with the robust list head.
pub const THREAD_CODE_OFFSET: u64 = 64;

const SLOTS_OFFSET: u64 = 0x10000;
const THREAD_PAGES_OFFSET: u64 = SLOTS_OFFSET + SLOTS_MAX as u64 * SLOT_BYTES;
const REGION_BYTES: u64 = THREAD_PAGES_OFFSET + SLOTS_MAX as u64 * PAGE;
