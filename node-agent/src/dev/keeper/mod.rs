//! The keeper: the process that owns the nodes of `homing dev`. It runs as the hidden verb `dev-keeper`.
//!
//! The nodes, and the bodies on them, depend on pipes and threads of the process that created them. That process is
//! therefore not the command in the user's terminal (the *frontend*), but a process in its own session, which is not
//! affected by Ctrl-C or by `kill -9` of the frontend:
//!
//! - The frontend starts the keeper with one end of a socket pair as its standard input, and controls the nodes while
//!   that connection is open. [`ToKeeper::Stop`] brings every process home and stops everything.
//! - If the frontend dies without sending `Stop`, the keeper changes nothing, and bodies keep running. The next
//!   frontend finds the keeper's socket, receives [`FromKeeper::Orphaned`], and sends `Stop`.
//! - If the keeper itself is killed, the nodes and the bodies on them end immediately. The next keeper terminates the
//!   first node's agent and wardens.

use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use thiserror::Error;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::interval;

use super::cluster::{Cluster, ClusterError};
use super::places::{Places, node_name};
use front::Front;
use protocol::{FromKeeper, ToKeeper};

mod front;
pub mod protocol;
mod recall;

/// Runs the verb: creates `count` nodes and keeps them running until it is asked to stop.
///
/// Errors are sent to the frontend, so standard error is not needed.
#[must_use]
pub fn main(places: &Places, count: u8, balance: bool) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let kept =
        runtime.map_err(KeeperError::Loop).and_then(|runtime| runtime.block_on(keep(places, count, balance)));
    if kept.is_ok() { ExitCode::Done } else { ExitCode::Failed }
}

async fn keep(places: &Places, count: u8, balance: bool) -> Result<(), KeeperError> {
    let front = Front::new(starter()?).map_err(KeeperError::Front)?;
    match make(places, count, balance).await {
        Ok(keeper) => {
            front.tell(FromKeeper::Ready);
            keeper.serve(front).await
        }
        Err(error) => {
            let what = "cannot create the nodes on this machine";
            let failure = Failure::from_error(ExitCode::Failed, what, &error).next("homing doctor");
            front.tell(FromKeeper::Failed(failure));
            front.farewell().await;
            Err(error)
        }
    }
}

async fn make(places: &Places, count: u8, balance: bool) -> Result<Keeper, KeeperError> {
    rustix::process::setsid().map_err(|error| KeeperError::Session(error.into()))?;
    let program = std::env::current_exe().map_err(KeeperError::Program)?;
    let terminate = signal(SignalKind::terminate()).map_err(KeeperError::Loop)?;
    let mut cluster = Cluster::start(&program, places, count, balance)?;
    cluster.ready().await?;
    let listener = listen(&places.keeper_socket()).map_err(KeeperError::Listen)?;
    Ok(Keeper { cluster, places: places.clone(), listener, terminate })
}

struct Keeper {
    cluster: Cluster,
    places: Places,
    listener: UnixListener,
    terminate: Signal,
}

enum Event {
    Wish(ToKeeper),
    FrontGone,
    Caller(UnixStream),
    Second,
}

impl Keeper {
    async fn serve(mut self, front: Front) -> Result<(), KeeperError> {
        let mut front = Some(front);
        let mut seconds = interval(Duration::from_secs(1));
        loop {
            let event = tokio::select! {
                wish = wish(front.as_mut()) => wish.map_or(Event::FrontGone, Event::Wish),
                Ok((caller, _)) = self.listener.accept() => Event::Caller(caller),
                _ = seconds.tick() => Event::Second,
                _ = self.terminate.recv() => Event::Wish(ToKeeper::Stop),
            };
            match event {
                Event::Wish(ToKeeper::Stop) => break,
                Event::FrontGone => front = None,
                Event::Caller(caller) => {
                    // This fails only if the new frontend has already disconnected.
                    let Ok(caller) = Front::new(caller) else { continue };
                    match &front {
                        Some(holder) => caller.tell(FromKeeper::Held { by: holder.pid() }),
                        None => {
                            caller.tell(FromKeeper::Orphaned);
                            front = Some(caller);
                        }
                    }
                }
                Event::Second => {
                    for sentence in self.cluster.ended_agents() {
                        say(front.as_ref(), sentence);
                    }
                }
            }
        }
        self.stop(front).await
    }

    async fn stop(self, front: Option<Front>) -> Result<(), KeeperError> {
        let wardens = self.places.node(&node_name(1)).wardens();
        recall::recall(&wardens, |sentence| say(front.as_ref(), sentence)).await;
        // Release everything before sending `Stopped`: its receiver may start the next keeper immediately.
        drop(self);
        if let Some(front) = front {
            front.tell(FromKeeper::Stopped);
            front.farewell().await;
        }
        Ok(())
    }
}

async fn wish(front: Option<&mut Front>) -> Option<ToKeeper> {
    match front {
        Some(front) => front.wish().await,
        None => std::future::pending().await,
    }
}

fn say(front: Option<&Front>, sentence: String) {
    if let Some(front) = front {
        front.tell(FromKeeper::Said(sentence));
    }
}

/// Returns the connection to the frontend that started this keeper, which is its standard input.
fn starter() -> Result<UnixStream, KeeperError> {
    let socket = io::stdin().as_fd().try_clone_to_owned().map_err(KeeperError::Front)?;
    let socket = std::os::unix::net::UnixStream::from(socket);
    socket.set_nonblocking(true).map_err(KeeperError::Front)?;
    UnixStream::from_std(socket).map_err(KeeperError::Front)
}

/// Binds the keeper's socket, accessible only to root, since any client can stop all nodes.
fn listen(socket: &Path) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// A failure of the keeper.
#[derive(Debug, Error)]
enum KeeperError {
    #[error("cannot run the keeper's event loop")]
    Loop(#[source] io::Error),
    #[error("cannot communicate with the `homing dev` command that started the nodes")]
    Front(#[source] io::Error),
    #[error("cannot leave the terminal's session")]
    Session(#[source] io::Error),
    #[error("cannot find the homing program")]
    Program(#[source] io::Error),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error("cannot listen for the next `homing dev`")]
    Listen(#[source] io::Error),
}

/// The hidden verb of the `homing` command that runs [`main`].
pub const DEV_KEEPER_VERB: &str = "dev-keeper";
