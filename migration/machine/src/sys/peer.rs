//! Credentials of the peer of a Unix socket.

use std::os::fd::BorrowedFd;

use super::{Errno, GROUPS_MAX, sockopt};

/// Returns the supplementary groups that the peer had when it connected.
///
/// # Errors
/// The errno of getsockopt(2).
pub fn groups(socket: BorrowedFd<'_>) -> Result<Vec<u32>, Errno> {
    let mut bytes = vec![0; GROUPS_MAX * size_of::<libc::gid_t>()];
    let length = sockopt::get(socket, libc::SO_PEERGROUPS, &mut bytes)?;
    bytes.truncate(length as usize);
    Ok(bytes.as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect())
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn the_peer_groups_match_those_of_the_process() {
        let (socket, _other) = UnixStream::pair().unwrap();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("Groups:")).unwrap();
        let mut own: Vec<u32> = line.split_whitespace().map(|gid| gid.parse().unwrap()).collect();
        let mut found = groups(socket.as_fd()).unwrap();
        own.sort_unstable();
        found.sort_unstable();
        assert_eq!(found, own);
    }
}
