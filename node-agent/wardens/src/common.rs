//! What both kinds of wardens do alike: their socket, their descriptors as events, their errors.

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

/// How a warden's connection for calls is set up: without a sign of life it lasts as long as the lease of the family's
/// home.
#[must_use]
pub(super) fn for_calls(lease: Duration) -> Options {
    let pulse = Pulse { keep_alive: keep_alive(lease), silence_max: lease };
    Options { tasks: Tasks::Local, pulse, versions: Versions::of_wardens(), ..Options::default() }
}

/// Goes on from another address if this node has one now; true if it does.
pub(super) fn follow_address(endpoint: &WardenEndpoint) -> bool {
    let moved = endpoint.follow_address();
    match &moved {
        Ok(true) => tracing::warn!("this node has another address now"),
        Ok(false) => {}
        Err(error) => tracing::warn!(error = describe(error), "this node has lost its address"),
    }
    moved.unwrap_or(false)
}

/// A socket of this node as the peer of a connection reaches it.
pub(super) fn reached_by(connection: &Connection, mut bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified()
        && let Some(ip) = address::towards(connection.remote_address().ip())
    {
        bound.set_ip(ip);
    }
    bound
}

/// A question of the agent, and where its answers go.
#[derive(Debug)]
pub(super) struct Asked {
    /// The question.
    pub question: ToWarden,
    /// Answers; the last one ends it.
    pub answers: mpsc::UnboundedSender<FromWarden>,
}

/// A connection of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Visit {
    /// It was accepted.
    Begins,
    /// It was closed.
    Ends,
}

/// Listens on the warden's socket; each connection may ask one thing after the other.
///
/// # Errors
/// When the socket cannot be made.
pub(super) fn listen(
    path: &Path,
    asked: impl Fn(Asked) + Clone + 'static,
    visits: impl Fn(Visit) + Clone + 'static,
) -> io::Result<()> {
    let listener = UnixListener::bind(path)?;
    tokio::task::spawn_local(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Out of descriptors, most likely: it passes.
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

/// Calls `ready` whenever the descriptor is readable, until it says that it is done. Watches a duplicate.
///
/// # Errors
/// When the descriptor cannot be watched.
pub(super) fn watch(
    descriptor: &OwnedFd,
    ready: impl FnMut(&OwnedFd) -> Readiness + 'static,
) -> io::Result<JoinHandle<()>> {
    watch_with(descriptor, async || {}, ready)
}

/// The same where `ready` takes no more than there is room for, and is called again once there is.
///
/// # Errors
/// As [`watch`].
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

/// What is left in a descriptor after one look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// Nothing.
    Drained,
    /// Something for which there is no room yet.
    Left,
    /// It will never be readable again.
    Over,
}

/// What the other thread said, or that it is gone.
///
/// # Errors
/// Its own, or that it is gone.
pub(super) async fn done<T>(answer: oneshot::Receiver<Result<T, String>>) -> Result<T, String> {
    answer.await.map_err(|_| "the pages thread is gone".to_owned())?
}

/// Waits for something up to a limit, and for another one whenever `moved` has grown by `least` meanwhile: how slow a line may
/// be is not for a clock to say, but for whoever reckons how long the program would stand still.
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

/// What a descriptor has now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pending {
    /// Something to read.
    Word,
    /// Nothing, now or ever again.
    End,
    /// Nothing yet.
    Nothing,
}

/// Looks at a descriptor without waiting.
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

/// Writes a small file, so that a reader sees the old or the new one and never a half.
///
/// # Errors
/// When it cannot be written.
pub(super) fn write_whole(path: &Path, text: impl AsRef<[u8]>) -> io::Result<()> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    std::fs::write(&draft, text).and_then(|()| std::fs::rename(&draft, path))
}

/// An error with its causes.
#[must_use]
pub(super) fn describe(error: impl std::error::Error) -> String {
    in_words(&error)
}

/// Until the next visitor is let in where one could not be.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

/// Why a family must not run whose digest is not what it was where it came from.
pub(super) const NOT_AS_SENT: &str = "what has come is not what was sent";
