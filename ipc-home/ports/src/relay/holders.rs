//! Finds the process that holds a socket. That takes a scan of all descriptors on the node, which queries in quick
//! succession share.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use machine::procfs;
use machine::sockets::{self, FdTarget};

use crate::users::{PeerProcess, User};

/// The oldest process that holds each socket, by inode, as of the last scan.
#[derive(Default)]
pub(super) struct SocketHolders {
    by_inode: HashMap<u64, PeerProcess>,
    scanned_at: Option<Instant>,
    /// Whether the current query has scanned. A socket that is missing even then has no holder.
    is_current: bool,
}

impl SocketHolders {
    /// Starts a query, which scans at most once.
    pub(super) fn begin_query(&mut self) {
        self.is_current = false;
        if self.scanned_at.is_none_or(|at| at.elapsed() >= SCAN_LIFETIME) {
            self.by_inode.clear();
        }
    }

    /// Returns the holder of a socket on this node, whose name is `node`.
    pub(super) fn find(&mut self, node: &str, inode: u64) -> Option<PeerProcess> {
        if !self.is_current && !self.by_inode.contains_key(&inode) {
            *self =
                SocketHolders { by_inode: scan(node), scanned_at: Some(Instant::now()), is_current: true };
        }
        self.by_inode.get(&inode).cloned()
    }
}

fn scan(node: &str) -> HashMap<u64, PeerProcess> {
    let (mut holders, mut processes) = (HashMap::new(), procfs::processes());
    processes.sort_by_key(|process| process.start_ticks);
    for process in processes {
        let user = User::new(process.uids[1], process.gids[1]);
        let holder = PeerProcess { node: node.into(), pid: process.pid, program: process.comm.into(), user };
        for (_, open) in sockets::fd_targets(process.pid) {
            if let FdTarget::Socket(inode) = open {
                holders.entry(inode).or_insert_with(|| holder.clone());
            }
        }
    }
    holders
}

/// How long a scan is used for the sockets that it has found.
const SCAN_LIFETIME: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use super::*;

    #[test]
    fn a_socket_that_is_newer_than_the_last_scan_is_found() {
        let mut holders = SocketHolders::default();
        for _ in 0..2 {
            let socket = UnixDatagram::unbound().unwrap();
            holders.begin_query();
            let holder = holders.find("n1", rustix::fs::fstat(&socket).unwrap().st_ino);
            assert_eq!(holder.map(|holder| holder.pid), Some(std::process::id()));
        }
    }
}
