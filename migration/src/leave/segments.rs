//! Shared memory of System V, and when it may leave.
//!
//! The kernel tells nobody when a process attaches a segment, so a newcomer at home cannot be made to wait for the content, as one
//! who opens a file is. A segment therefore leaves only if no newcomer is expected: it was removed, and ends with its last mapping.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use crate::procfs::{self, MapLine};

/// Whether the segment that a process has mapped here may leave with it.
pub(crate) fn may_leave(pid: u32, map: &MapLine, memory: &File) -> bool {
    let table = procfs::text("/proc/sysvipc/shm").unwrap_or_default();
    let Some((mode, bytes)) = map.segment().and_then(|id| find(&table, id)) else { return false };
    are_ours(pid) && (mode & REMOVED != 0 || is_interlock(bytes, map.start, memory))
}

/// Whether the segments of a process have the ids of this node: each IPC namespace counts its own.
pub(crate) fn are_ours(pid: u32) -> bool {
    fs::read_link(format!("/proc/{pid}/ns/ipc")).ok() == fs::read_link("/proc/self/ns/ipc").ok()
}

/// PostgreSQL keeps a header in a segment, written once, only so that a second server can count who is attached. Both stay true
/// at home: deputies are attached, and a single page is not given back.
fn is_interlock(bytes: u64, at: u64, memory: &File) -> bool {
    let mut magic = [0; 4];
    bytes <= INTERLOCK_BYTES_MAX
        && memory.read_exact_at(&mut magic, at).is_ok()
        && u32::from_le_bytes(magic) == INTERLOCK_MAGIC
}

/// Mode and size of a segment in the kernel's table.
fn find(table: &str, id: u64) -> Option<(u32, u64)> {
    table.lines().find_map(|line| {
        let mut words = line.split_whitespace().skip(1);
        words.next().filter(|word| word.parse() == Ok(id))?;
        Some((u32::from_str_radix(words.next()?, 8).ok()?, words.next()?.parse().ok()?))
    })
}

/// `SHM_DEST`.
const REMOVED: u32 = 0o1000;

/// `PGShmemMagic`, and room for a `PGShmemHeader`.
const INTERLOCK_MAGIC: u32 = 679_834_894;
const INTERLOCK_BYTES_MAX: u64 = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_found_by_its_id_and_not_by_its_key() {
        let table = "  key  shmid perms  size  cpid\n    7      0   600    56   411\n    0      7  1600  5000   412\n";
        assert_eq!([0, 7, 8].map(|id| find(table, id)), [Some((0o600, 56)), Some((0o1600, 5000)), None]);
    }
}
