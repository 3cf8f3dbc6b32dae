//! Helpers shared by home and guest wardens: the control socket, descriptor readiness events and error formatting.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use machine::address;
use migration::causes::in_words;
use rustix::event::{PollFd, PollFlags};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use transport::endpoint::{Connection, Options, Pulse, Tasks, WardenEndpoint};
use transport::frame::{Reader, Writer};
use transport::version::Versions;

use super::control::{FromWarden, ToWarden};
use super::lease::keep_alive;

/// Returns the options for a warden's system call connection. Its idle timeout is the lease of the family's home.
#[must_use]
pub(super) fn for_calls(lease: Duration) -> Options {
    let pulse = Pulse { keep_alive: keep_alive(lease), silence_max: lease };
    Options { tasks: Tasks::Local, pulse, versions: Versions::of_wardens(), ..Options::default() }
}

/// Rebinds the endpoint if this node's address has changed. Returns whether it did.
pub(super) fn follow_address(endpoint: &WardenEndpoint) -> bool {
    let moved = endpoint.follow_address();
    match &moved {
        Ok(true) => tracing::warn!("this node's IP address has changed"),
        Ok(false) => {}
        Err(error) => tracing::warn!(error = describe(error), "this node has lost its IP address"),
    }
    moved.unwrap_or(false)
}

/// Returns the address at which the connection's peer can reach a local socket, resolving a wildcard IP.
pub(super) fn reached_by(connection: &Connection, mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified()
        && let Some(ip) = address::towards(connection.remote_address().ip())
    {
        bound.set_ip(ip);
    }
    bound
}

/// A request from the agent, with the channel for its replies.
#[derive(Debug)]
pub(super) struct Asked {
    /// The request message.
    pub question: ToWarden,
    /// Sender for the replies. Dropping it completes the request.
    pub answers: mpsc::UnboundedSender<FromWarden>,
}

/// A change in the state of an agent's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Visit {
    /// The connection was accepted.
    Begins,
    /// The connection was closed.
    Ends,
}

/// Listens on the warden's control socket. Each connection may send requests one at a time.
///
/// # Errors
/// Fails if the socket cannot be bound.
pub(super) fn listen(
    path: &Path,
    asked: impl Fn(Asked) + Clone + 'static,
    visits: impl Fn(Visit) + Clone + 'static,
) -> io::Result<()> {
    let listener = UnixListener::bind(path)?;
    tokio::task::spawn_local(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Most likely out of file descriptors, which is temporary.
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            let (asked, visits) = (asked.clone(), visits.clone());
            visits(Visit::Begins);
            tokio::task::spawn_local(async move {
                let (reader, writer) = stream.into_split();
                let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
                while let Ok(Some((question, _))) = reader.recv::<ToWarden>().await {
                    let (answers, mut said) = mpsc::unbounded_channel();
                    asked(Asked { question, answers });
                    while let Some(answer) = said.recv().await {
                        if writer.send(&answer, &[]).await.is_err() {
                            break;
                        }
                    }
                }
                visits(Visit::Ends);
            });
        }
    });
    Ok(())
}

/// Calls `ready` whenever the descriptor is readable, until it returns `Closed`. The task watches a duplicate of the
/// descriptor.
///
/// # Errors
/// Fails if the descriptor cannot be duplicated or registered.
pub(super) fn watch(
    descriptor: &OwnedFd,
    ready: impl FnMut(&OwnedFd) -> Readiness + 'static,
) -> io::Result<JoinHandle<()>> {
    watch_with(descriptor, async || {}, ready)
}

/// Like [`watch`], with backpressure: waits for `wait_for_space` before each call of `ready`, which may leave data
/// unread.
///
/// # Errors
/// Fails in the same cases as [`watch`].
pub(super) fn watch_with(
    descriptor: &OwnedFd,
    room: impl AsyncFn() + 'static,
    mut ready: impl FnMut(&OwnedFd) -> Readiness + 'static,
) -> io::Result<JoinHandle<()>> {
    let watched = migration::sys::readiness::readable(descriptor.try_clone()?)?;
    Ok(tokio::task::spawn_local(async move {
        while let Ok(mut guard) = watched.readable().await {
            room().await;
            match ready(guard.get_inner()) {
                Readiness::Drained => guard.clear_ready(),
                Readiness::Left => {}
                Readiness::Over => return,
            }
        }
    }))
}

/// The state of a descriptor after it has been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// No data is left.
    Drained,
    /// Data is left, but there is no space for it yet.
    Left,
    /// The descriptor will never be readable again.
    Over,
}

/// Waits for a reply from the pages thread.
///
/// # Errors
/// Returns the thread's error, or an error if the thread has exited.
pub(super) async fn done<T>(answer: oneshot::Receiver<Result<T, String>>) -> Result<T, String> {
    answer.await.map_err(|_| "the memory transfer thread has exited".to_owned())?
}

/// Awaits `future` with a timeout that restarts whenever `progress` has grown by at least `progress_min`. Whether a
/// slow connection is acceptable is decided by the downtime estimate, not by a fixed timeout.
pub(super) async fn while_it_moves<T>(
    limit: Duration,
    least: u64,
    moved: impl Fn() -> u64,
    what: impl Future<Output = T>,
) -> Option<T> {
    let mut what = pin!(what);
    loop {
        let before = moved();
        match timeout(limit, &mut what).await {
            Ok(done) => return Some(done),
            Err(_) if moved().saturating_sub(before) >= least => {}
            Err(_) => return None,
        }
    }
}

/// The result of polling a descriptor for input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pending {
    /// Data is available.
    Word,
    /// The peer has closed, and no data is left.
    End,
    /// No data is available yet.
    Nothing,
}

/// Polls a descriptor without blocking.
#[must_use]
pub(super) fn pending(fd: BorrowedFd<'_>) -> Pending {
    let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::IN)];
    let polls = rustix::event::poll(&mut polled, Some(&rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 }));
    let seen = if polls.is_ok() { polled[0].revents() } else { PollFlags::empty() };
    match seen {
        seen if seen.contains(PollFlags::IN) => Pending::Word,
        seen if seen.contains(PollFlags::HUP) => Pending::End,
        _ => Pending::Nothing,
    }
}

/// Writes a small file atomically, so that readers see either the old or the new content.
///
/// # Errors
/// Fails if the file cannot be written or renamed.
pub(super) fn write_whole(path: &Path, text: impl AsRef<[u8]>) -> io::Result<()> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    std::fs::write(&draft, text).and_then(|()| std::fs::rename(&draft, path))
}

/// Formats an error with its chain of causes.
#[must_use]
pub(super) fn describe(error: impl std::error::Error) -> String {
    in_words(&error)
}

/// Delay before retrying after `accept` has failed.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Error for a family whose memory digest at the destination differs from the source's, so that it must not run.
pub(super) const NOT_AS_SENT: &str = "memory digest mismatch: the received memory differs from what was sent";
