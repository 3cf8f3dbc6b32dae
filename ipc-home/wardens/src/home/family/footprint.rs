//! Measures how much memory a process would take to another node.

use std::io;

use machine::pid::LocalPid;
use machine::procfs;

/// The memory of one process. Pages in swap count, since they are sent like all others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::home) struct Footprint {
    /// Resident plus swapped memory.
    pub(super) total_bytes: u64,
    /// Anonymous private memory, including swap.
    pub(super) private_bytes: u64,
    /// Resident shared memory that the process has touched.
    pub(super) shared_bytes: u64,
}

impl Footprint {
    pub(crate) fn read(pid: LocalPid) -> io::Result<Footprint> {
        Ok(Footprint::parse(&procfs::read_text(format!("/proc/{pid}/status"))?))
    }

    fn parse(status: &str) -> Footprint {
        let bytes = |key| procfs::status_bytes(status, key).unwrap_or(0);
        Footprint {
            total_bytes: bytes("VmRSS") + bytes("VmSwap"),
            private_bytes: bytes("RssAnon") + bytes("VmSwap"),
            shared_bytes: bytes("RssShmem"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapped_memory_counts() {
        let status =
            "VmRSS:\t    1300 kB\nRssAnon:\t     100 kB\nRssShmem:\t       8 kB\nVmSwap:\t   65536 kB\n";
        let expected =
            Footprint { total_bytes: 66_836 << 10, private_bytes: 65_636 << 10, shared_bytes: 8 << 10 };
        assert_eq!(Footprint::parse(status), expected);
        assert!(Footprint::read(LocalPid::own()).unwrap().private_bytes > 0);
    }
}
