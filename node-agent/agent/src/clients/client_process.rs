//! Identifies the process at the other end of the agent's socket.
//!
//! A connection can outlive the process that opened it, if a child has inherited it. The child's resource limits are
//! then unknown, and the PID may have been reused.

use std::os::fd::{AsFd, OwnedFd};

use cluster::queue::ResourceLimit;
use jobs::limits;
use machine::sys::pidfd;
use nix::errno::Errno;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerPidfd;

/// The process that opened a client connection.
#[derive(Debug)]
pub(super) struct ClientProcess {
    /// PID in the agent's PID namespace, and a pidfd that guards against PID reuse; `None` if the process is not
    /// visible there or has exited.
    pid_and_pidfd: Option<(u32, OwnedFd)>,
}

impl ClientProcess {
    /// Identifies the peer process of a newly accepted connection.
    pub(super) fn from_stream(stream: &impl AsFd, pid: Option<i32>) -> ClientProcess {
        let pid = pid.and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid > 0);
        let process = pid.and_then(|pid| match getsockopt(stream, PeerPidfd) {
            Ok(process) => Some((pid, process)),
            // Before Linux 6.5 there is no `SO_PEERPIDFD`, so open a pidfd from the PID.
            Err(Errno::ENOPROTOOPT) => Some((pid, pidfd::open(pid).ok()?)),
            Err(_) => None,
        });
        ClientProcess { pid_and_pidfd: process }
    }

    /// Returns the PID, or `None` once the process has been reaped.
    pub(super) fn pid(&self) -> Option<u32> {
        let (pid, process) = self.pid_and_pidfd.as_ref()?;
        let exists =
            pidfd::send_signal(process.as_fd(), 0).map_or_else(|error| error.0 != libc::ESRCH, |()| true);
        exists.then_some(*pid)
    }

    /// Returns the process's resource limits, or `None` if they can no longer be read.
    pub(super) fn limits(&self) -> Option<Vec<ResourceLimit>> {
        let limits = limits::read_process_limits(self.pid()?);
        // Check again that the process exists, so that the limits are not those of a process that reused its PID.
        self.pid().filter(|_| !limits.is_empty())?;
        Some(limits)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn the_limits_are_those_of_the_process_that_connected() {
        let (local_end, _peer_end) = UnixStream::pair().unwrap();
        let own = std::process::id();
        let client = ClientProcess::from_stream(&local_end, own.try_into().ok());
        assert_eq!((client.pid(), client.limits()), (Some(own), Some(limits::read_process_limits(own))));
        assert!(ClientProcess::from_stream(&local_end, None).limits().is_none());
    }

    #[test]
    fn reaped_process_has_no_pid_or_limits() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let client = ClientProcess { pid_and_pidfd: Some((child.id(), pidfd::open(child.id()).unwrap())) };
        assert!(client.limits().is_some());
        drop(child.stdin.take());
        child.stdout.take().unwrap().read_to_end(&mut Vec::new()).unwrap();
        // Until the process is reaped, its PID cannot be reused and its limits are still its own.
        assert_eq!(client.pid(), Some(child.id()));
        child.wait().unwrap();
        assert_eq!((client.pid(), client.limits()), (None, None));
    }
}
