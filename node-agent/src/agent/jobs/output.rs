//! Reads the output of tasks and sends signals to them, locally or through their home node.

use std::time::Instant;

use cluster::queue::{Job, TaskId, TaskState};
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobResponse, TaskOutput};
use protocol::peer::{PeerError, PeerRequest, PeerResponse};
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use transport::NodeId;
use transport::endpoint::Connection;

use super::error::TaskError;
use super::requests::JobResult;
use super::rows::job_or_task_label;
use super::{Context, Jobs, TaskRecord, peers};
use crate::mover::Refusal;
use jobs::output::{self, OutputChunk, Stream};
use jobs::signal;

/// The attempt of a task whose output is being read.
pub(super) struct AttemptToRead {
    task: TaskId,
    pub(super) number: u32,
    /// Home node of the attempt, which has its output; `None` if it has not started.
    pub(super) home: Option<NodeId>,
    is_over: bool,
    has_next_attempt: bool,
}

impl AttemptToRead {
    /// Returns the requested attempt, or by default the last one that has started.
    pub(super) fn select(job: &Job, id: TaskId, requested: Option<u32>) -> AttemptToRead {
        let Some(task) = job.stored_task(id.index) else {
            let is_over = job.task_result(id.index).is_some();
            return AttemptToRead { task: id, number: 0, home: None, is_over, has_next_attempt: false };
        };
        let (current, home) = (task.attempt, task.state.last_home());
        let last_started = if home.is_none() { current.saturating_sub(1) } else { current };
        let number = requested.unwrap_or(last_started).min(current);
        if number == current {
            let is_over = task.state.result().is_some();
            return AttemptToRead { task: id, number, home, is_over, has_next_attempt: false };
        }
        // A task can be cancelled before its next attempt starts.
        let has_next_attempt = number + 1 < current || home.is_some() || task.state.result().is_none();
        // Only the previous attempt's home is recorded. If an earlier attempt ran elsewhere, its output is not found.
        AttemptToRead { task: id, number, home: task.node_before, is_over: true, has_next_attempt }
    }
}

/// The stream and offset from which to read output.
#[derive(Clone, Copy, Debug)]
pub(in crate::agent) struct OutputPosition {
    pub(in crate::agent) stream: Stream,
    pub(in crate::agent) offset: u64,
}

impl Jobs {
    /// Reads a chunk of an attempt's output for user `uid`, from this node's disk or from the attempt's home.
    pub(super) fn fetch_output(
        &self,
        context: &Context<'_>,
        uid: u32,
        job: &Job,
        attempt: AttemptToRead,
        position: OutputPosition,
    ) -> impl Future<Output = JobResult> + use<> {
        let AttemptToRead { task, number: attempt, home, is_over: is_finished, has_next_attempt } = attempt;
        let OutputPosition { stream, offset } = position;
        let summary = format!("cannot read the output of {}", job.task_label(task.index));
        let [stdout, stderr] = job.spec.output_paths();
        let file = match stream {
            Stream::Out => stdout.clone(),
            Stream::Err => stderr.clone(),
        };
        let record = TaskRecord::for_attempt(&self.records_dir, task, attempt);
        let remote = home.filter(|home| *home != self.me.id);
        let remote = remote.map(|home| (context.peers.connection(home), context.peers.name_of(home)));
        async move {
            let read = match &remote {
                _ if home.is_none() || file.is_some() => Ok((OutputChunk::default(), 0)),
                None => spawn_blocking(move || read_output(&record, position))
                    .await
                    .unwrap_or_else(|panic| Err(panic.into())),
                Some((connection, _)) => {
                    let request = PeerRequest::Output { task, attempt, stream, offset, uid };
                    read_remote_output(connection.clone(), &request).await
                }
            };
            let (chunk, dropped_bytes) = read.map_err(|error| match (error, remote) {
                (error @ TaskError::OutputGone, _) => {
                    let hint = "to keep all output of a job, submit it with --stdout FILE and --stderr FILE";
                    let summary = format!("{summary}, attempt {attempt}");
                    Failure::new(ExitCode::NotFound, summary, error).with_advice(hint)
                }
                (error, None) => Failure::new(ExitCode::Failed, summary, error),
                (error, Some((_, name))) => {
                    Failure::new(ExitCode::NoAgent, summary, format!("its home {name}: {error}"))
                        .with_advice("retry when the node is reachable again: homing nodes")
                }
            })?;
            let will_retry = is_finished && has_next_attempt;
            // Report the end only with an empty chunk: more output may remain after this one.
            let is_finished = is_finished && chunk.bytes.is_empty();
            let output = TaskOutput { chunk, attempt, is_finished, will_retry, file, dropped_bytes };
            Ok(JobResponse::Output(Box::new(output)))
        }
    }

    pub(in crate::agent) fn on_peer_output(
        &self,
        from: NodeId,
        (task, attempt): (TaskId, u32),
        position: OutputPosition,
        uid: u32,
        reply: oneshot::Sender<PeerResponse>,
    ) {
        let allowed = self.check_peer_may_act(from, task).and_then(|()| self.check_owner(task, uid));
        let record = TaskRecord::for_attempt(&self.records_dir, task, attempt);
        spawn_blocking(move || {
            let read = allowed.and_then(|()| read_output(&record, position));
            // The peer may have disconnected.
            let _ = reply.send(PeerResponse::Output(read.map_err(|error| error.to_string().into())));
        });
    }

    /// Sends a signal to all running tasks of a job, or to one task.
    pub(super) fn signal_tasks(
        &self,
        context: &Context<'_>,
        uid: u32,
        job: &Job,
        index: Option<u32>,
        signal: i32,
    ) -> Result<impl Future<Output = JobResult> + use<>, Failure> {
        let summary = format!("cannot send a signal to {}", job_or_task_label(job, index));
        let (mut local, mut remote, since) = (Vec::new(), Vec::new(), Instant::now());
        for (index, task) in job.stored_tasks().filter(|(own, _)| index.is_none_or(|index| index == *own)) {
            let TaskState::Running { node, .. } = task.state else { continue };
            let (task, attempt) = (TaskId { job: job.id, index }, task.attempt);
            if node == self.me.id {
                local.push(self.signal_local_task((task, attempt), signal, uid, since));
            } else {
                let request = PeerRequest::Signal { task, attempt, signal, uid };
                remote.push((context.peers.connection(node), context.peers.name_of(node), request));
            }
        }
        if local.is_empty() && remote.is_empty() {
            let (reason, hint) = if job.is_finished() {
                let hint =
                    "see homing jobs --all; homing cancel kills any processes that it has left running";
                ("it has already finished", hint)
            } else {
                ("none of its tasks is running", "to cancel waiting tasks: homing cancel")
            };
            return Err(Failure::new(ExitCode::Refused, summary, reason).with_advice(hint));
        }
        Ok(async move {
            let mut failures = Vec::new();
            for signalled in local {
                failures.extend(signalled.await.err().map(|error| error.to_string()));
            }
            for (connection, name, request) in remote {
                let result = match peers::send_if_connected(connection, &request).await {
                    Ok(PeerResponse::Signalled(result)) => result.map_err(TaskError::FromPeer),
                    Ok(_) => Err(TaskError::UnexpectedReply),
                    Err(refusal) => Err(refusal.into()),
                };
                failures.extend(result.err().map(|reason| format!("{name}: {reason}")));
            }
            if failures.is_empty() {
                return Ok(JobResponse::Done);
            }
            Err(Failure { why: failures, ..Failure::new(ExitCode::Failed, summary, "") })
        })
    }

    /// Sends a signal to a task whose home is this node, with the permissions of user `uid`.
    pub(in crate::agent) fn signal_local_task(
        &self,
        (task, attempt): (TaskId, u32),
        signal: i32,
        uid: u32,
        since: Instant,
    ) -> impl Future<Output = Result<(), TaskError>> + use<> {
        let (allowed, record) =
            (self.check_owner(task, uid), TaskRecord::for_attempt(&self.records_dir, task, attempt));
        let send = move || {
            allowed?;
            let signal = Signal::from_named_raw(signal).ok_or(TaskError::UnknownSignal(signal))?;
            let started = record.read_started_process().map_err(TaskError::UnreadableRecord)?;
            let started =
                started.filter(|started| started.process().is_some()).ok_or(TaskError::NotRunning)?;
            Ok(signal::send(&started, signal, uid, since)?)
        };
        async move { spawn_blocking(send).await? }
    }

    /// Checks that a peer may act for a user on a task: it must be the node where the job was submitted, or a Raft
    /// server.
    pub(in crate::agent) fn check_peer_may_act(&self, from: NodeId, task: TaskId) -> Result<(), TaskError> {
        let cluster_state = self.cluster_state();
        let is_origin = cluster_state.queue.job(task.job).is_some_and(|job| job.origin == from);
        if is_origin || cluster_state.membership.servers().any(|(server, _)| server == from) {
            return Ok(());
        }
        Err(TaskError::PeerNotAllowed)
    }

    pub(super) fn check_owner(&self, task: TaskId, uid: u32) -> Result<(), TaskError> {
        let cluster_state = self.cluster_state();
        let job = cluster_state.queue.job(task.job).ok_or(TaskError::UnknownJob)?;
        if uid == 0 || uid == job.owner.uid { Ok(()) } else { Err(TaskError::NotOwner) }
    }
}

/// Sends an `Output` request to a task's home. Returns a chunk of the task's output and the number of output bytes that
/// the home could not store.
async fn read_remote_output(
    home: Result<Connection, Refusal>,
    request: &PeerRequest,
) -> Result<(OutputChunk, u64), TaskError> {
    match peers::send_if_connected(home, request).await? {
        PeerResponse::Output(Err(PeerError::OutputGone)) => Err(TaskError::OutputGone),
        PeerResponse::Output(read) => read.map_err(TaskError::FromPeer),
        _ => Err(TaskError::UnexpectedReply),
    }
}

fn read_output(record: &TaskRecord, position: OutputPosition) -> Result<(OutputChunk, u64), TaskError> {
    let status = record.status().map_err(TaskError::UnreadableOutput)?;
    let dropped_bytes = status.map_or(0, |status| status.dropped_bytes);
    let chunk =
        output::read(record.dir(), position.stream, position.offset).map_err(TaskError::UnreadableOutput)?;
    // Check this last: a record that was deleted during the read looks like the end of the output.
    if chunk.bytes.is_empty() && !record.dir().exists() && !record.was_empty() {
        return Err(TaskError::OutputGone);
    }
    Ok((chunk, dropped_bytes))
}
