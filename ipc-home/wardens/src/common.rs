//! Helpers shared by home and guest wardens: the control socket, descriptor readiness events and error formatting.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use handoff::lease::keep_alive;
use machine::address;
use migration::causes::error_chain;
use protocol::exchange;
use rustix::event::{PollFd, PollFlags};
use tokio::net::UnixListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use transport::endpoint::{Connection, Executor, Liveness, Options, WardenEndpoint};
use transport::frame::{Reader, Writer};
use transport::version::Versions;

use super::bulk::TransferError;
use super::control::{FromWarden, ToWarden};

/// Returns the options for a warden's system call connection. Its idle timeout is the lease of the family's home.
#[must_use]
pub(super) fn call_connection_options(lease: Duration) -> Options {
    let liveness = Liveness { keep_alive: keep_alive(lease), idle_timeout: lease };
    Options { tasks: Executor::Local, liveness, versions: Versions::for_family(), ..Options::default() }
}

/// Rebinds the endpoint if this node's address has changed. Returns whether it did.
pub(super) fn follow_address(endpoint: &WardenEndpoint) -> bool {
    let moved = endpoint.handle_address_change();
    match &moved {
        Ok(true) => tracing::warn!("this node's IP address has changed"),
        Ok(false) => {}
        Err(error) => tracing::warn!(error = describe(error), "this node has lost its IP address"),
    }
    moved.unwrap_or(false)
}

/// Returns the address at which the connection's peer can reach a local socket, resolving a wildcard IP.
pub(super) fn reachable_address(connection: &Connection, mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified()
        && let Some(ip) = address::source_address_for(connection.remote_address().ip())
    {
        bound.set_ip(ip);
    }
    bound
}

/// A request from the agent, with the channel for its replies.
#[derive(Debug)]
pub(super) struct AgentRequest {
    /// The request message.
    pub request: ToWarden,
    /// Sender for the replies. Dropping it completes the request.
    pub replies: mpsc::UnboundedSender<FromWarden>,
}

/// A change in the state of an agent's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgentConnection {
    /// The connection was accepted.
    Opened,
    /// The connection was closed.
    Closed,
}

/// Listens on the warden's control socket. Each connection may send requests one at a time.
///
/// # Errors
/// Fails if the socket cannot be bound.
pub(super) fn listen(
    path: &Path,
    on_request: impl Fn(AgentRequest) + Clone + 'static,
    on_connection: impl Fn(AgentConnection) + Clone + 'static,
) -> io::Result<()> {
    let listener = UnixListener::bind(path)?;
    tokio::task::spawn_local(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Most likely out of file descriptors, which is temporary.
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            };
            let (on_request, on_connection) = (on_request.clone(), on_connection.clone());
            on_connection(AgentConnection::Opened);
            tokio::task::spawn_local(async move {
                let (reader, writer) = stream.into_split();
                let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
                while let Some((request, encoding)) = exchange::recv_request(&mut reader, &mut writer).await {
                    let (replies, mut reply_receiver) = mpsc::unbounded_channel();
                    on_request(AgentRequest { request, replies });
                    while let Some(reply) = reply_receiver.recv().await {
                        if exchange::send(&mut writer, &reply, encoding).await.is_err() {
                            break;
                        }
                    }
                }
                on_connection(AgentConnection::Closed);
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
    watch_with_backpressure(descriptor, async || {}, ready)
}

/// Like [`watch`], with backpressure: waits for `wait_for_space` before each call of `ready`, which may leave data
/// unread.
///
/// # Errors
/// Fails in the same cases as [`watch`].
pub(super) fn watch_with_backpressure(
    descriptor: &OwnedFd,
    wait_for_space: impl AsyncFn() + 'static,
    mut ready: impl FnMut(&OwnedFd) -> Readiness + 'static,
) -> io::Result<JoinHandle<()>> {
    let watched = machine::sys::readiness::readable(descriptor.try_clone()?)?;
    Ok(tokio::task::spawn_local(async move {
        while let Ok(mut guard) = watched.readable().await {
            wait_for_space().await;
            match ready(guard.get_inner()) {
                Readiness::Drained => guard.clear_ready(),
                Readiness::DataLeft => {}
                Readiness::Closed => return,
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
    DataLeft,
    /// The descriptor will never be readable again.
    Closed,
}

/// Waits for a reply from the pages thread.
///
/// # Errors
/// Returns the thread's error, or an error if the thread has exited.
pub(super) async fn await_reply<T>(
    reply: oneshot::Receiver<Result<T, TransferError>>,
) -> Result<T, TransferError> {
    reply.await.map_err(|_| TransferError::ThreadExited)?
}

/// Awaits `future` with a timeout that restarts whenever `progress` has grown by at least `progress_min`. Whether a
/// slow connection is acceptable is decided by the downtime estimate, not by a fixed timeout.
pub(super) async fn timeout_unless_progressing<T>(
    limit: Duration,
    progress_min: u64,
    progress: impl Fn() -> u64,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    loop {
        let before = progress();
        match timeout(limit, &mut future).await {
            Ok(output) => return Some(output),
            Err(_) if progress().saturating_sub(before) >= progress_min => {}
            Err(_) => return None,
        }
    }
}

/// The result of polling a descriptor for input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InputState {
    /// Data is available.
    Readable,
    /// The peer has closed, and no data is left.
    Closed,
    /// No data is available yet.
    Empty,
}

/// Polls a descriptor without blocking.
#[must_use]
pub(super) fn poll_input(fd: BorrowedFd<'_>) -> InputState {
    let mut polled = [PollFd::from_borrowed_fd(fd, PollFlags::IN)];
    let polls = rustix::event::poll(&mut polled, Some(&rustix::time::Timespec { tv_sec: 0, tv_nsec: 0 }));
    let revents = if polls.is_ok() { polled[0].revents() } else { PollFlags::empty() };
    match revents {
        revents if revents.contains(PollFlags::IN) => InputState::Readable,
        revents if revents.contains(PollFlags::HUP) => InputState::Closed,
        _ => InputState::Empty,
    }
}

/// Writes a small file atomically, so that readers see either the old or the new content.
///
/// # Errors
/// Fails if the file cannot be written or renamed.
pub(super) fn write_atomically(path: &Path, text: impl AsRef<[u8]>) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".new");
    std::fs::write(&temp_path, text).and_then(|()| std::fs::rename(&temp_path, path))
}

/// Formats an error with its chain of causes.
#[must_use]
pub(super) fn describe(error: impl std::error::Error) -> String {
    error_chain(&error)
}

/// Delay before retrying after `accept` has failed.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
