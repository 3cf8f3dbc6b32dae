//! Runs the tasks of submitted jobs at their home: finds capacity for a task, starts it, and records its result.
//!
//! No process waits for a submitted job, so each attempt of a task gets its own small [parent] process, which outlives
//! agents and writes the exit status to a [record]. A child of that parent [executes the program](program). The agent
//! [reconciles](reconcile) each attempt, based on the record and the cluster's queue.
//!
//! This crate does not depend on the agent or the command line: it reports task updates through callbacks that the
//! caller passes in.
#![forbid(unsafe_code)]

use cluster::queue::Command;
use cluster::{ClusterHandle, Command as ClusterCommand, ProposeError};

pub mod away;
pub mod boot;
pub mod capacity;
pub mod devices;
pub mod end_report;
pub mod file_pattern;
pub mod launch;
pub mod limits;
pub mod outlook;
pub mod output;
mod owner;
pub mod parent;
pub mod pending_submissions;
pub mod prefetch;
pub mod program;
pub mod quota;
pub mod reconcile;
pub mod record;
pub mod restores;
pub mod schedule;
pub mod scratch;
pub mod script;
pub mod shutdown;
pub mod signal;
pub mod slurm;
pub mod start;
pub mod step;
pub mod steps;
pub mod temporary_files;
pub mod tree;
pub mod usage;

/// Proposes a queue command and waits until this node has applied it.
///
/// # Errors
/// Returns the errors of [`ClusterHandle::propose_and_wait_applied`].
pub async fn propose(handle: &ClusterHandle, command: Command) -> Result<(), ProposeError> {
    let request = handle.new_proposal_id().await?;
    handle.propose_and_wait_applied(request, ClusterCommand::Queue(command)).await.map(drop)
}

/// Turns the error for a missing file into `None`.
fn if_exists<T>(result: std::io::Result<T>) -> std::io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
