//! Messages between the frontend of `homing dev` and its daemon.

use machine::exit::Failure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::mpsc;
use transport::frame::Reader;

/// A message from the daemon that owns the dev nodes to a frontend, a `homing dev` command in a terminal. A frontend
/// that connects to the daemon's socket first receives `InUse` or `Orphaned`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FromDaemon {
    /// Another `homing dev` command controls the nodes.
    InUse {
        /// PID of the `homing dev` command that controls the nodes.
        pid: u32,
    },
    /// The previous `homing dev` command is gone, so the receiver now controls the nodes.
    Orphaned,
    /// The nodes that this `homing dev` command requested are up.
    Ready,
    /// The nodes could not be created, and everything was cleaned up.
    Failed(Failure),
    /// A message to show to the user.
    Notice(String),
    /// All nodes have stopped, and everything was cleaned up.
    Stopped,
    /// Reply to [`ToDaemon::CutPower`]: all processes of that node are gone.
    PowerCut,
}

/// A request from the `homing dev` command to the daemon that owns the dev nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ToDaemon {
    /// Bring every process home, then stop the nodes and exit.
    Stop,
    /// Kill the node with this name without warning.
    CutPower(String),
}

/// Reads messages in a separate task, so that receiving them from the returned channel is cancel-safe.
pub(crate) fn spawn_receiver<T>(stream: OwnedReadHalf, capacity: usize) -> mpsc::Receiver<T>
where
    T: DeserializeOwned + Send + 'static,
{
    let (mut reader, (sender, messages)) = (Reader::new(stream), mpsc::channel(capacity));
    tokio::spawn(async move {
        while let Ok(Some((message, _))) = reader.recv::<T>().await
            && sender.send(message).await.is_ok()
        {}
    });
    messages
}
