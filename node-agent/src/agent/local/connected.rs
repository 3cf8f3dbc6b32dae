//! The process at the other end of the agent's socket.
//!
//! A connection outlives the process that made it, if that has handed it to a child. Then nobody can tell what limits the
//! child is to have, and the number may belong to another process.

use std::os::fd::{AsFd, OwnedFd};

use cluster::queue::ResourceLimit;
use migration::sys::pidfd;
use nix::errno::Errno;
use nix::sys::socket::{getsockopt, sockopt::PeerPidfd};

use jobs::limits;

/// Who has connected.
#[derive(Debug)]
pub(super) struct Connected {
    /// In the agent's pid namespace, and a descriptor by which this process is told from any later one; `None` if it has no
    /// pid there or has ended.
    process: Option<(u32, OwnedFd)>,
}

impl Connected {
    /// Of a connection that has just been accepted.
    pub(super) fn of(stream: &impl AsFd, pid: Option<i32>) -> Connected {
        let pid = pid.and_then(|pid| u32::try_from(pid).ok()).filter(|pid| *pid > 0);
        let process = pid.and_then(|pid| match getsockopt(stream, PeerPidfd) {
            Ok(process) => Some((pid, process)),
            // Before Linux 6.5 the kernel only says the number.
            Err(Errno::ENOPROTOOPT) => Some((pid, pidfd::open(pid).ok()?)),
            Err(_) => None,
        });
        Connected { process }
    }

    /// Its pid, as long as it is its own.
    pub(super) fn pid(&self) -> Option<u32> {
        let (pid, process) = self.process.as_ref()?;
        let is_there =
            pidfd::send_signal(process.as_fd(), 0).map_or_else(|error| error.0 != libc::ESRCH, |()| true);
        is_there.then_some(*pid)
    }

    /// Its resource limits; `None` if nobody can tell them any more.
    pub(super) fn limits(&self) -> Option<Vec<ResourceLimit>> {
        let limits = limits::of(self.pid()?);
        // Read before it ended, and not from another one after it.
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
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let own = std::process::id();
        let client = Connected::of(&ours, own.try_into().ok());
        assert_eq!((client.pid(), client.limits()), (Some(own), Some(limits::of(own))));
        assert!(Connected::of(&ours, None).limits().is_none());
    }

    #[test]
    fn one_that_has_ended_has_neither_limits_nor_a_number() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let client = Connected { process: Some((child.id(), pidfd::open(child.id()).unwrap())) };
        assert!(client.limits().is_some());
        drop(child.stdin.take());
        child.stdout.take().unwrap().read_to_end(&mut Vec::new()).unwrap();
        // As long as nobody has buried it, its number is its own, and so are its limits.
        assert_eq!(client.pid(), Some(child.id()));
        child.wait().unwrap();
        assert_eq!((client.pid(), client.limits()), (None, None));
    }
}
