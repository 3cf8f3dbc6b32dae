//! Memory use of a process, with shared pages divided among the processes that map them.

use super::{field, short};

/// Totals from `/proc/PID/smaps_rollup`, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Resident set size.
    pub resident_bytes: u64,
    /// Proportional set size: a page that `n` processes map counts `1/n`.
    pub proportional_bytes: u64,
    /// Dirty pages that another process maps too: shared memory, and private memory that relatives have shared since `fork`.
    pub shared_bytes: u64,
}

impl Memory {
    /// Measures a process. The kernel walks its page tables under its address-space lock, so this may block.
    #[must_use]
    pub fn of(pid: u32) -> Option<Memory> {
        let text = short(&format!("/proc/{pid}/smaps_rollup"))?;
        let bytes = |name| field(&text, name).map(|kib| kib.saturating_mul(1024));
        Some(Memory {
            resident_bytes: bytes("Rss:")?,
            proportional_bytes: bytes("Pss:")?,
            shared_bytes: bytes("Shared_Dirty:")?,
        })
    }

    /// Returns the sum of the proportional set sizes of those processes that still exist.
    #[must_use]
    pub fn proportional_sum(pids: &[u32]) -> u64 {
        pids.iter().filter_map(|pid| Memory::of(*pid)).map(|memory| memory.proportional_bytes).sum()
    }
}
