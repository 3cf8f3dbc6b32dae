//! Waiting for a descriptor in an event loop.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::untrusted::UntrustedFd;

/// Registers a descriptor with the running event loop for read readiness.
///
/// # Errors
/// Fails if the descriptor cannot be polled.
pub fn register_readable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    register(fd, Interest::READABLE)
}

/// Registers a descriptor for write readiness, which also reports that its other end is closed.
///
/// # Errors
/// Fails if the descriptor cannot be polled.
pub fn register_writable(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    register(fd, Interest::WRITABLE)
}

/// Registers a descriptor that is closed in the background, for reading and optionally for writing.
///
/// # Errors
/// Fails if the descriptor cannot be polled.
pub fn register_untrusted(fd: UntrustedFd, writes: bool) -> io::Result<AsyncFd<UntrustedFd>> {
    let interest = if writes { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
    // SAFETY: an Untrusted keeps its descriptor open and the same for as long as the AsyncFd owns it.
    unsafe { AsyncFd::register_with_interest(fd, interest) }.map_err(Into::into)
}

/// Registers, for reading, a descriptor that is closed in the background and that other threads use too.
///
/// # Errors
/// When it cannot be polled.
pub fn register_shared_fd(fd: Arc<UntrustedFd>) -> io::Result<AsyncFd<Arc<UntrustedFd>>> {
    // SAFETY: the Arc keeps the descriptor open and the same for as long as the AsyncFd owns it.
    unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.map_err(Into::into)
}

fn register(fd: OwnedFd, interest: Interest) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an OwnedFd keeps its descriptor open and the same for as long as the AsyncFd owns it.
    unsafe { AsyncFd::register_with_interest(fd, interest) }.map_err(Into::into)
}
