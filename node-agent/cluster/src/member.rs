//! This node's role in consensus: either a Raft server or a node that follows the log.

use std::path::Path;
use std::time::Duration;

use tokio::sync::{broadcast, mpsc, watch};
use transport::NodeId;
use transport::frame::{FrameReceiver, FrameSender};

use super::driver::{self, Outlets};
use super::handle::{Handle, ProposeError};
use super::lines::Lines;
use super::membership::log_number;
use super::raft::{Broken, Core, Pace, Status, founded};
use super::request::{Proposal, Request};
use super::rows::{Batch, Disk, Hard, Saved};
use super::state::{Command, Reply, State};
use super::storage::{Storage, StorageError};
use super::talk::{self, Desk};
use super::{follow, send};

/// This node's participation in consensus. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Part {
    handle: Handle,
    lines: Lines,
    desk: Option<Desk>,
    /// The reason why this server has stopped, permanently or until its disk is writable again.
    trouble: watch::Receiver<Option<String>>,
}

/// The reason why a server's Raft log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum PartError {
    /// The log file cannot be accessed.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The content of the log is unusable.
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// Creates the Raft log of a cluster's first server, with the initial state.
///
/// # Errors
/// See [`ParticipantError`].
pub fn found(log: &Path, id: NodeId, state: &State) -> Result<(), PartError> {
    Storage::create(log, &founded(log_number(id), state)?)?;
    Ok(())
}

/// Creates the empty Raft log of a joining server.
///
/// # Errors
/// See [`ParticipantError`].
pub fn join(log: &Path) -> Result<(), PartError> {
    Storage::create(log, &Batch { hard: Some(Hard::default()), ..Batch::default() })?;
    Ok(())
}

impl Part {
    /// Starts participating. `log` is the path of the Raft log if this node is a server. Must be called within a tokio
    /// runtime.
    ///
    /// A server whose log is unusable does not participate and reports why, but the node keeps running.
    #[must_use]
    pub fn take(id: NodeId, log: Option<&Path>) -> Part {
        let Some(log) = log else {
            let (handle, ends) = Handle::new(State::default());
            let lines = Lines::default();
            tokio::spawn(follow::run(ends, lines.clone()));
            return Part { handle, lines, desk: None, trouble: watch::channel(None).1 };
        };
        Part::serve(id, log).unwrap_or_else(|error| {
            tracing::error!("this Raft server cannot start: {error}");
            let (handle, _) = Handle::new(State::default());
            let trouble = watch::channel(Some(error.to_string())).1;
            Part { handle, lines: Lines::default(), desk: None, trouble }
        })
    }

    fn serve(id: NodeId, log: &Path) -> Result<Part, PartError> {
        let (core, disk) = take_up(id, Storage::open(log)?)?;
        let (handle, ends) = Handle::new(core.state().clone());
        let (inputs, queue) = mpsc::channel(INPUTS_MAX);
        let (messages, sending) = mpsc::channel(MESSAGES_MAX);
        let (agreed, _) = broadcast::channel(AGREED_MAX);
        let (told, trouble) = watch::channel(None);
        let outlets = Outlets { messages, agreed: agreed.clone(), trouble: told };
        let lines = Lines::default();
        tokio::spawn(send::distribute(sending, lines.clone(), inputs.clone()));
        let path = log.to_owned();
        // After a failed write, treat any error in reopening the log as a disk failure.
        let again = Box::new(move || {
            let storage = Storage::open(&path).map_err(|error| Broken::Disk(error.to_string()))?;
            take_up(id, storage).map_err(|error| Broken::Disk(error.to_string()))
        });
        driver::spawn((core, disk), again, ends, queue, outlets)
            .map_err(|error| Broken::Disk(error.to_string()))?;
        let desk = Desk { handle: handle.clone(), inputs, agreed };
        Ok(Part { handle, lines, desk: Some(desk), trouble })
    }

    /// Returns the handle for proposing commands and reading the state.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Returns the connections that consensus uses.
    #[must_use]
    pub fn lines(&self) -> &Lines {
        &self.lines
    }

    /// Serves a [`Channel::Cluster`](transport::channel::Channel) stream that node `from` has opened.
    pub async fn converse(self, from: NodeId, sender: FrameSender, receiver: FrameReceiver) {
        talk::serve(from, sender, receiver, self.desk).await;
    }

    /// Returns the reason why this server has stopped, if it has.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        self.trouble.borrow().clone()
    }

    /// Returns the Raft status, or `None` on a node that is not a server.
    ///
    /// # Errors
    /// Returns [`ProposeError::Stopped`] if this server no longer participates.
    pub async fn status(&self) -> Result<Option<Status>, ProposeError> {
        if let Some(trouble) = self.trouble() {
            return Err(ProposeError::Stopped(trouble));
        }
        let Some(desk) = &self.desk else { return Ok(None) };
        let stopped = || ProposeError::Stopped("see the agent's log".into());
        desk.status().await.map(Some).ok_or_else(stopped)
    }

    /// Waits until a retiring server has left the Raft configuration. Returns false on timeout. A node that is not a
    /// server cannot observe this and returns true.
    pub async fn sees_out(&self, id: NodeId, limit: Duration) -> bool {
        match &self.desk {
            Some(desk) => desk.sees_out(id, limit).await,
            None => true,
        }
    }

    /// Proposes a command through other servers, because this one may have left the Raft configuration.
    ///
    /// # Errors
    /// See [`ProposeError`].
    pub async fn propose_elsewhere(&self, request: Request, command: Command) -> Result<Reply, ProposeError> {
        let proposal = Proposal { request, command };
        Ok(follow::bring(&proposal, &self.lines, &self.handle.state()).await??)
    }
}

fn take_up(id: NodeId, (disk, saved): (Storage, Saved)) -> Result<(Core, Box<dyn Disk + Send>), Broken> {
    let core = Core::open(log_number(id), &saved, Pace::default())?;
    Ok((core, Box::new(disk)))
}

/// Capacity of the queue of incoming Raft messages.
const INPUTS_MAX: usize = 1024;

/// Capacity of the queue of outgoing Raft messages, before they are distributed to peers.
const MESSAGES_MAX: usize = 1024;

/// Number of entries by which a following node may lag before it needs a full snapshot.
const AGREED_MAX: usize = 1024;
