//! The socket between a helper and the process that it works for.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use machine::sys::{Errno, fds};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// One end of a `SOCK_SEQPACKET` connection. Each message can carry a descriptor.
#[derive(Debug, derive_more::From, derive_more::Into)]
pub struct Link(OwnedFd);

impl Link {
    /// Creates two connected ends.
    ///
    /// # Errors
    /// Fails if the process has no free descriptors.
    pub fn pair() -> io::Result<(Link, Link)> {
        let (one, other) = fds::socket_pair()?;
        Ok((Link(one), Link(other)))
    }

    /// Sends a message.
    ///
    /// # Errors
    /// Fails if the other end is closed.
    pub fn send(&self, message: &impl Serialize, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
        Ok(retry_on_interrupt(|| fds::send(self.0.as_fd(), &bytes, fd))?)
    }

    /// Waits for a message, and returns it with its descriptor.
    ///
    /// # Errors
    /// `UnexpectedEof` if the other end is closed, and `InvalidData` if it has sent something else.
    pub fn receive_with_fd<T: DeserializeOwned>(&self) -> io::Result<(T, Option<OwnedFd>)> {
        let mut bytes = vec![0; MESSAGE_BYTES_MAX];
        let (length, fd) = retry_on_interrupt(|| fds::receive(self.0.as_fd(), &mut bytes))?;
        if length == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the other process has exited"));
        }
        let message = rmp_serde::from_slice(&bytes[..length]);
        Ok((message.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?, fd))
    }

    /// Like [`Link::receive_with_fd`], for a message without a descriptor.
    ///
    /// # Errors
    /// As for that function.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        self.receive_with_fd().map(|(message, _)| message)
    }

    /// Sends a descriptor by itself.
    pub(crate) fn send_fd(&self, fd: impl AsFd) -> io::Result<()> {
        self.send(&(), Some(fd.as_fd()))
    }

    pub(crate) fn receive_fd(&self) -> io::Result<OwnedFd> {
        self.receive_with_fd::<()>()?.1.ok_or_else(|| Errno(libc::EMFILE).into())
    }

    /// Returns whether a message arrives, or the other end is closed, within `timeout`.
    #[must_use]
    pub fn is_readable_within(&self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        matches!(poll(&mut [PollFd::new(&self.0, PollFlags::IN)], timeout.as_ref()), Ok(1..))
    }
}

impl AsFd for Link {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Encodes a PID. Both ends of a link are in the same PID namespace.
pub(crate) mod local_pid {
    use machine::pid::LocalPid;
    use serde::{Deserialize, Deserializer, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(crate) fn serialize<S: Serializer>(pid: &LocalPid, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u32(pid.get())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<LocalPid, D::Error> {
        u32::deserialize(deserializer).map(LocalPid::new)
    }
}

fn retry_on_interrupt<T>(mut call: impl FnMut() -> Result<T, Errno>) -> rustix::io::Result<T> {
    rustix::io::retry_on_intr(|| call().map_err(|Errno(number)| rustix::io::Errno::from_raw_os_error(number)))
}

/// Maximum size of a message. It holds the plan of the largest tree, and fits the kernel's default socket buffer.
const MESSAGE_BYTES_MAX: usize = 200 << 10;
