//! Decides when a System V shared memory segment may migrate.
//!
//! The kernel sends no notification when a process attaches a segment. A process that attaches at home therefore cannot
//! be made to wait for the content, as one that opens a file can. So a segment migrates only if no new attachment is
//! expected: it is marked for removal, and ends with its last mapping.

use std::fs::File;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};

/// Returns whether the System V shared memory segment behind this mapping may migrate with the process.
pub(crate) fn may_migrate_shm(pid: LocalPid, map: &MapLine, memory: &File) -> bool {
    let table = procfs::read_text("/proc/sysvipc/shm").unwrap_or_default();
    let Some((mode, bytes)) = map.sysv_segment_id().and_then(|id| find_segment(&table, id)) else {
        return false;
    };
    is_in_our_ipc_namespace(pid) && (mode & SHM_DEST != 0 || is_postgres_interlock(bytes, map.start, memory))
}

/// Returns whether a process is in this process's IPC namespace, since segment IDs are valid only within one.
pub(crate) fn is_in_our_ipc_namespace(pid: LocalPid) -> bool {
    procfs::namespace(pid, "ipc") == procfs::namespace("self", "ipc")
}

/// Detects PostgreSQL's interlock segment. It holds only a header that is written once, and exists so that a second
/// server can count the attachments. Both stay correct at home: deputies remain attached, and a single page is never
/// freed.
fn is_postgres_interlock(bytes: u64, address: u64, memory: &File) -> bool {
    let mut magic = [0; 4];
    bytes <= POSTGRES_HEADER_BYTES_MAX
        && memory.read_exact_at(&mut magic, address).is_ok()
        && u32::from_le_bytes(magic) == POSTGRES_MAGIC
}

/// Looks up the mode and size of a segment in the text of `/proc/sysvipc/shm`.
fn find_segment(table: &str, id: u64) -> Option<(u32, u64)> {
    table.lines().find_map(|line| {
        let mut words = line.split_whitespace().skip(1);
        words.next().filter(|word| word.parse() == Ok(id))?;
        Some((u32::from_str_radix(words.next()?, 8).ok()?, words.next()?.parse().ok()?))
    })
}

/// The mode bit of a System V segment that is marked for removal.
const SHM_DEST: u32 = 0o1000;

/// PostgreSQL's `PGShmemMagic`, and an upper bound for the size of its `PGShmemHeader`.
const POSTGRES_MAGIC: u32 = 679_834_894;
const POSTGRES_HEADER_BYTES_MAX: u64 = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_segment_is_found_by_its_id_and_not_by_its_key() {
        let table = "  key  shmid perms  size  cpid\n    7      0   600    56   411\n    0      7  1600  5000   412\n";
        assert_eq!(
            [0, 7, 8].map(|id| find_segment(table, id)),
            [Some((0o600, 56)), Some((0o1600, 5000)), None]
        );
    }
}
