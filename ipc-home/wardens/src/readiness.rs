//! Waits and polls for input on file descriptors.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::task::JoinHandle;

/// Calls `ready` whenever the descriptor is readable, until it returns `Closed`. The task watches a duplicate of the
/// descriptor.
///
/// # Errors
/// Fails if the descriptor cannot be duplicated or registered.
pub(super) fn watch_readable(
    descriptor: &OwnedFd,
    ready: impl FnMut(&OwnedFd) -> InputState + 'static,
) -> io::Result<JoinHandle<()>> {
    watch_with_backpressure(descriptor, async || {}, ready)
}

/// Calls `notify` whenever a signalfd has signals, which are discarded. Fails in the same cases as [`watch_readable`].
pub(super) fn watch_signals(signalfd: &OwnedFd, notify: impl Fn() + 'static) -> io::Result<JoinHandle<()>> {
    watch_readable(signalfd, move |fd| {
        machine::sys::signal::drain_signalfd(fd.as_fd());
        notify();
        InputState::Empty
    })
}

/// Like [`watch_readable`], with backpressure: waits for `wait_for_space` before each call of `ready`, which may leave data
/// unread.
///
/// # Errors
/// Fails in the same cases as [`watch_readable`].
pub(super) fn watch_with_backpressure(
    descriptor: &OwnedFd,
    wait_for_space: impl AsyncFn() + 'static,
    mut ready: impl FnMut(&OwnedFd) -> InputState + 'static,
) -> io::Result<JoinHandle<()>> {
    let watched = machine::sys::readiness::register_readable(descriptor.try_clone()?)?;
    Ok(tokio::task::spawn_local(async move {
        while let Ok(mut guard) = watched.readable().await {
            wait_for_space().await;
            match ready(guard.get_inner()) {
                InputState::Empty => guard.clear_ready(),
                InputState::Readable => {}
                InputState::Closed => return,
            }
        }
    }))
}

/// The state of a descriptor's input, after it has been polled or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    /// Data is available.
    Readable,
    /// No data is left, and the descriptor will never be readable again.
    Closed,
    /// No data is available yet.
    Empty,
}

/// Polls a descriptor for input, and blocks for at most `wait_ns` nanoseconds, which must be less than a second.
#[must_use]
pub(super) fn poll_input(fd: BorrowedFd<'_>, wait_ns: i64) -> InputState {
    let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::IN)];
    match poll(&mut polled, Some(&Timespec { tv_sec: 0, tv_nsec: wait_ns })) {
        Ok(_) if polled[0].revents().contains(PollFlags::IN) => InputState::Readable,
        Ok(_) if polled[0].revents().contains(PollFlags::HUP) => InputState::Closed,
        _ => InputState::Empty,
    }
}
