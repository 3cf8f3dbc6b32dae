//! The memory of this machine, and that of a process with shared pages divided among the processes that map them.
//!
//! File-backed pages are excluded: the kernel can drop them, and all readers of the file share them. Measuring walks
//! page tables under the process's address-space lock, so it may block.

use std::io;

use super::{read_small_file, read_text, status_bytes};

/// Returns the total memory of this machine, in bytes.
#[must_use]
pub fn memory_bytes() -> u64 {
    meminfo_bytes("MemTotal").unwrap_or(0)
}

/// Returns the memory that is available without swapping, in bytes.
///
/// # Errors
/// Fails if `/proc/meminfo` cannot be read.
pub fn available_memory_bytes() -> io::Result<u64> {
    let zfs_cache_bytes =
        read_text("/proc/spl/kstat/zfs/arcstats").ok().and_then(|text| reclaimable_arc_bytes(&text));
    Ok(meminfo_bytes("MemAvailable")? + zfs_cache_bytes.unwrap_or(0))
}

/// Returns the part of its cache that ZFS gives up under pressure, which the kernel does not count as available.
fn reclaimable_arc_bytes(arcstats: &str) -> Option<u64> {
    let value = |name| {
        let line = arcstats.lines().find(|line| line.split(' ').next() == Some(name))?;
        line.split_whitespace().nth(2)?.parse::<u64>().ok()
    };
    Some(value("size")?.saturating_sub(value("c_min")?))
}

/// Returns whether less than a sixteenth of the machine's memory is available, so that caches should give way.
#[must_use]
pub fn is_memory_short() -> bool {
    available_memory_bytes().is_ok_and(|available| available < memory_bytes() / 16)
}

fn meminfo_bytes(key: &str) -> io::Result<u64> {
    Ok(status_bytes(&read_text("/proc/meminfo")?, key).unwrap_or(0))
}

/// Anonymous and shared memory of a process at home, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessMemory {
    /// Proportional set size: a page that `n` processes map counts `1/n`.
    pub proportional_bytes: u64,
    /// Dirty pages that another process maps too: shared memory, and private memory that relatives have shared since
    /// `fork`.
    pub shared_bytes: u64,
}

impl ProcessMemory {
    /// Reads the memory usage of a process that runs at its home node from `/proc/PID/smaps_rollup`.
    #[must_use]
    pub fn measure(pid: u32) -> Option<ProcessMemory> {
        let text = read_small_file(&format!("/proc/{pid}/smaps_rollup"))?;
        let bytes = |key| status_bytes(&text, key);
        Some(ProcessMemory {
            proportional_bytes: bytes("Pss_Anon")? + bytes("Pss_Shmem")?,
            shared_bytes: bytes("Shared_Dirty")?,
        })
    }

    /// Returns the proportional set size of a body at its guest.
    #[must_use]
    pub fn body_pss_bytes(pid: u32) -> Option<u64> {
        Some(pss_without_file_mappings(&read_text(format!("/proc/{pid}/smaps")).ok()?))
    }
}

/// Sums the PSS of all mappings except a body's file mappings. Those are anonymous memory whose missing pages are
/// fetched from home, which `smaps` flags as `um`.
fn pss_without_file_mappings(smaps: &str) -> u64 {
    let (mut total_bytes, mut mapping_bytes) = (0_u64, 0);
    for line in smaps.lines() {
        if let Some(bytes) = status_bytes(line, "Pss") {
            mapping_bytes = bytes;
        } else if let Some(flags) = line.strip_prefix("VmFlags:")
            && !flags.split_whitespace().any(|flag| flag == "um")
        {
            total_bytes = total_bytes.saturating_add(mapping_bytes);
        }
    }
    total_bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_zfs_cache_is_reclaimable_above_its_minimum() {
        let stats =
            "name    type data\nc       4    900\nc_min   4    100\nsize    4    700\nl2_size 4    5\n";
        assert_eq!(reclaimable_arc_bytes(stats), Some(600));
        assert_eq!(reclaimable_arc_bytes(""), None);
    }
}
