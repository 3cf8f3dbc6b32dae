//! The tasks of submitted jobs at their home: where there is room for one, how it is started, and what comes of it.
//!
//! A submitted job has nobody who waits for it, so each attempt of a task gets a small [parent] of its own, which outlives
//! agents and writes its status into a [record]. Below it a process [becomes the program](program). An agent
//! [tends](tend) each attempt by what the record and the cluster's queue say.
//!
//! Nothing here knows an agent or the command line: whoever has news of a task is told by what he hands in.
#![forbid(unsafe_code)]

use cluster::queue::Command;
use cluster::{Command as ClusterCommand, Handle, ProposeError};

pub mod launch;
pub mod limits;
pub mod output;
pub mod parent;
pub mod program;
pub mod quota;
pub mod record;
pub mod room;
pub mod share;
pub mod signal;
pub mod start;
pub mod step;
pub mod tend;
pub mod tree;

/// Changes the queue; afterwards this node knows it.
///
/// # Errors
/// As [`Handle::propose_and_see`].
pub async fn propose(handle: &Handle, command: Command) -> Result<(), ProposeError> {
    let request = handle.request().await?;
    handle.propose_and_see(request, ClusterCommand::Queue(command)).await.map(drop)
}
