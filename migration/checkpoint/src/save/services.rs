//! Recognises the connections to the machine's name services and its log. Their clients expect the daemon to restart.

use std::os::unix::fs::FileExt;
use std::path::Path;

use machine::pid::LocalPid;
use machine::procfs::{self, BlockedCall};
use migration::process::memory::open_memory;

use super::descriptors::Opened;

/// The kind of daemon behind a Unix socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// A name service. A client that finds its connection closed makes a new one.
    Names,
    /// A log, which only receives. systemd keeps these connections through a restart, so a restore connects again.
    Log,
}

impl Service {
    /// A user who gives another socket such a name affects only their own program.
    pub(super) fn at(address: &Path) -> Option<Service> {
        let address = address.strip_prefix("/var").map_or(address.into(), |rest| Path::new("/").join(rest));
        SERVICES.iter().find(|(place, _)| address.starts_with(place)).map(|(_, service)| *service)
    }
}

/// Returns whether a thread of a frozen tree waits for a reply on a socket. Its lookup would fail after a restore.
pub(super) fn awaits_reply(socket: &Opened, members: &[LocalPid]) -> bool {
    let waits = |pid: LocalPid, tid: LocalPid| {
        let BlockedCall { nr, args: [first, count, ..], .. } = BlockedCall::read(pid, tid)?;
        let mut fd = [0; size_of::<i32>()];
        match nr.cast_signed() {
            libc::SYS_read | libc::SYS_recvfrom | libc::SYS_recvmsg => {
                fd.copy_from_slice(&first.to_le_bytes()[..4])
            }
            libc::SYS_poll | libc::SYS_ppoll | libc::SYS_restart_syscall if count == 1 => {
                open_memory(pid).ok()?.read_exact_at(&mut fd, first).ok()?;
            }
            _ => return None,
        }
        let link = std::fs::read_link(format!("/proc/{pid}/fd/{}", i32::from_le_bytes(fd)));
        Some(link.ok()? == socket.link_text)
    };
    members
        .iter()
        .any(|pid| procfs::threads(*pid).into_iter().flatten().any(|tid| waits(*pid, tid) == Some(true)))
}

/// The sockets and their directories, without a leading `/var`.
const SERVICES: [(&str, Service); 5] = [
    ("/lib/sss/pipes", Service::Names),
    ("/run/nscd", Service::Names),
    ("/run/systemd/userdb", Service::Names),
    ("/run/systemd/journal", Service::Log),
    ("/dev/log", Service::Log),
];
