//! The memory of this machine, and that of a process with shared pages divided among the processes that map them.
//!
//! File-backed pages and those given back with `MADV_FREE` are excluded, because the kernel can drop them. Measuring walks
//! page tables under the process's address-space lock, so it may block.

use std::fs::File;
use std::io;
use std::ops::Range;

use super::{parse_map_line, read_small_file, read_text, status_bytes, threads};
use crate::sys::{kernel, pagemap};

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
        let read =
            |tid: u32| read_small_file(&format!("/proc/{tid}/smaps_rollup")).filter(|text| !text.is_empty());
        // The first thread has no memory once it has exited.
        let text = read(pid).or_else(|| threads(pid).ok()?.into_iter().find_map(read))?;
        let bytes = |key| status_bytes(&text, key);
        Some(ProcessMemory {
            proportional_bytes: bytes("Pss_Anon")?.saturating_sub(bytes("LazyFree")?) + bytes("Pss_Shmem")?,
            shared_bytes: bytes("Shared_Dirty")?,
        })
    }

    /// Returns the proportional set size of a body at its guest.
    #[must_use]
    pub fn body_pss_bytes(pid: u32) -> Option<u64> {
        let smaps = read_text(format!("/proc/{pid}/smaps")).ok()?;
        // An older kernel does not show which pages of a file mapping have been written.
        let pagemap = kernel::has_async_write_tracking()
            .then(|| File::open(format!("/proc/{pid}/pagemap")).ok())
            .flatten();
        Some(pss_without_file_pages(&smaps, |range| {
            let written =
                pagemap::Query { all_of: pagemap::PRESENT | pagemap::PAGE_IS_WRITTEN, ..Default::default() };
            let regions =
                pagemap.as_ref().and_then(|file| pagemap::scan(file, range.start, range.end, written).ok());
            regions.iter().flatten().map(|region| region.end - region.start).sum()
        }))
    }
}

/// Sums the PSS of a body's mappings. Its file mappings are anonymous memory whose missing pages are fetched from home,
/// which `smaps` flags as `um`. Only their written pages count.
fn pss_without_file_pages(smaps: &str, written_bytes: impl Fn(Range<u64>) -> u64) -> u64 {
    let (mut total_bytes, mut range, mut rss, mut pss) = (0_u64, 0..0, 0, 0);
    for line in smaps.lines() {
        if let Some(bytes) = status_bytes(line, "Rss") {
            rss = bytes;
        } else if let Some(bytes) = status_bytes(line, "Pss") {
            pss = bytes;
        } else if let Some(bytes) = status_bytes(line, "LazyFree") {
            pss = pss.saturating_sub(bytes);
        } else if let Some(flags) = line.strip_prefix("VmFlags:") {
            let has = |wanted| flags.split_whitespace().any(|flag| flag == wanted);
            total_bytes = total_bytes.saturating_add(match (has("um"), has("uw")) {
                (false, _) => pss,
                // Forked processes are assumed to share written pages as they share the others.
                (true, true) if rss >= SCANNED_BYTES_MIN => {
                    (written_bytes(range.clone()).min(rss) >> 10).saturating_mul(pss >> 10) / (rss >> 10)
                        * 1024
                }
                (true, _) => 0,
            });
        } else if let Some(map) = parse_map_line(line) {
            range = map.start..map.end;
        }
    }
    total_bytes
}

/// The many small mappings of libraries are not scanned for written pages.
const SCANNED_BYTES_MIN: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_charged_for_written_file_pages_but_not_for_freed_ones() {
        let mapping = |start: u64, lazy_kib, flags| {
            let head = format!("{start:x}-{:x} rw-p 00000000 00:00 0", start + (8 << 20));
            format!("{head}\nRss: 8192 kB\nPss: 4096 kB\nLazyFree: {lazy_kib} kB\nVmFlags: rd wr {flags}\n")
        };
        let smaps =
            [mapping(1 << 30, 1024, ""), mapping(2 << 30, 0, "um uw"), mapping(3 << 30, 0, "um")].concat();
        let written = |range: Range<u64>| if range.start == 2 << 30 { 2 << 20 } else { u64::MAX };
        assert_eq!(pss_without_file_pages(&smaps, written), (3 + 1) << 20);
    }

    #[test]
    fn the_zfs_cache_is_reclaimable_above_its_minimum() {
        let stats =
            "name    type data\nc       4    900\nc_min   4    100\nsize    4    700\nl2_size 4    5\n";
        assert_eq!(reclaimable_arc_bytes(stats), Some(600));
        assert_eq!(reclaimable_arc_bytes(""), None);
    }
}
