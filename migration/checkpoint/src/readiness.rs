//! Polls single descriptors, whose `O_NONBLOCK` may belong to a program.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

/// Returns those of the `wanted` events that a descriptor has now, and any error or hangup.
pub(crate) fn current(fd: impl AsFd, wanted: PollFlags) -> PollFlags {
    within(fd, wanted, Duration::ZERO)
}

/// Like [`current`], but waits for the first event.
pub(crate) fn within(fd: impl AsFd, wanted: PollFlags, timeout: Duration) -> PollFlags {
    let (mut polled, deadline) = ([PollFd::new(&fd, wanted)], Instant::now() + timeout);
    let left = || Timespec::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or_default();
    while poll(&mut polled, Some(&left())) == Err(Errno::INTR) {}
    polled[0].revents()
}

/// Writes all bytes into the buffers of a socket or a terminal, and fails if those stay full.
pub(crate) fn write_all(fd: impl AsFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match rustix::io::write(&fd, bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) if within(&fd, PollFlags::OUT, WRITE_TIMEOUT).contains(PollFlags::OUT) => {}
            Err(Errno::AGAIN) => {
                return Err(io::Error::other("its unread bytes do not fit into its buffers"));
            }
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}

const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
