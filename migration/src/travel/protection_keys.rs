//! The protection keys of mappings; see pkeys(7).
//!
//! A body gets the keys of generated code, such as V8's for WebAssembly. Those of other memory keep a process at home,
//! because a forwarded call would reach its buffers there whatever the thread's rights are. The deputy keeps the
//! record of which keys are allocated.

use std::collections::BTreeSet;
use std::ops::Range;

use machine::sys::Errno;
use serde::{Deserialize, Serialize};

use crate::process::batch::SyscallBatch;
use crate::process::remote::Injector;
use crate::process::tracee::TraceError;
use crate::travel::image::{Backing, Layout, Vma};

/// The start and the key of each mapping whose key migrates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u64, u64)>", into = "Vec<(u64, u64)>")]
pub struct MappingKeys(Option<Vec<(u64, u64)>>);

impl From<Vec<(u64, u64)>> for MappingKeys {
    fn from(keys: Vec<(u64, u64)>) -> MappingKeys {
        MappingKeys(Some(keys))
    }
}

impl From<MappingKeys> for Vec<(u64, u64)> {
    fn from(keys: MappingKeys) -> Vec<(u64, u64)> {
        keys.0.unwrap_or_default()
    }
}

impl Default for MappingKeys {
    fn default() -> MappingKeys {
        MappingKeys(Some(Vec::new()))
    }
}

impl MappingKeys {
    /// Takes the keys out of a layout. The kernel gives execute-only memory its key by itself.
    pub(crate) fn take_from(layout: &mut Layout) -> MappingKeys {
        let mut keys = std::mem::take(&mut layout.keys);
        keys.retain(|(start, _)| layout.vma_at(*start).is_some_and(|vma| !vma.is_execute_only()));
        MappingKeys(Some(keys))
    }

    /// Returns the value of a checkpoint, which stores keys elsewhere. The encoding of messages cannot omit a field, so
    /// no message decodes to it.
    pub(crate) fn omitted() -> MappingKeys {
        MappingKeys(None)
    }

    pub(crate) fn is_omitted(&self) -> bool {
        self.0.is_none()
    }

    /// Gives the mappings their keys. This changes the thread's rights, so its registers must be restored afterwards.
    pub(crate) fn restore(&self, remote: &mut Injector<'_>, layout: &Layout) -> Result<(), TraceError> {
        let Some(keys) = self.0.as_ref().filter(|keys| !keys.is_empty()) else { return Ok(()) };
        allocate(remote, &keys.iter().map(|(_, key)| *key).collect())?;
        let mut batch = SyscallBatch::default();
        for (vma, key) in keys.iter().filter_map(|(start, key)| Some((layout.vma_at(*start)?, *key))) {
            let args = [vma.start, vma.len(), vma.protection.into(), key];
            batch.push_required("restoring a protection key", libc::SYS_pkey_mprotect, args);
        }
        batch.run(remote)
    }
}

/// Returns whether a mapping can leave home although it has a key.
pub(super) fn may_leave(vma: &Vma) -> bool {
    vma.is_execute_only() || vma.backing == Backing::Anonymous && (vma.is_executable() || vma.protection == 0)
}

/// Returns the keys that a process has allocated.
///
/// # Errors
/// Fails if the thread dies.
pub fn allocated(remote: &mut Injector<'_>) -> Result<BTreeSet<u64>, TraceError> {
    let mut allocated = BTreeSet::new();
    for key in ALLOCATABLE_KEYS {
        // The kernel checks the key before it finds that nothing is mapped there.
        let result = remote.call(libc::SYS_pkey_mprotect, [KERNEL_ADDRESS, 1, 0, key])?;
        allocated.extend((result == Err(Errno(libc::ENOMEM))).then_some(key));
    }
    Ok(allocated)
}

/// Allocates those of the `wanted` keys that are free, and returns whether all were.
///
/// # Errors
/// Fails if the thread dies.
pub fn allocate(remote: &mut Injector<'_>, wanted: &BTreeSet<u64>) -> Result<bool, TraceError> {
    // The kernel chooses the key, so the others are allocated too.
    let mut allocated = BTreeSet::new();
    while allocated.last() < wanted.last()
        && let Ok(key) = remote.call(libc::SYS_pkey_alloc, [0, 0])?
        && ALLOCATABLE_KEYS.contains(&key)
        && allocated.insert(key)
    {}
    for key in allocated.difference(wanted) {
        remote.call_checked("freeing a protection key", libc::SYS_pkey_free, [*key])?;
    }
    Ok(allocated.is_superset(wanted))
}

/// The protection keys of x86 that a process can allocate.
const ALLOCATABLE_KEYS: Range<u64> = 1..16;
const KERNEL_ADDRESS: u64 = 0xffff_8000_0000_0000;
