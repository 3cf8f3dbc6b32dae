//! Reads the output of tasks and sends signals to them, locally or through their home node.

use std::time::Instant;

use cluster::queue::{Job, State, TaskId};
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobResponse, Output};
use protocol::peer::{PeerError, PeerRequest, PeerResponse};
use rustix::process::Signal;
use tokio::sync::oneshot;
use transport::NodeId;

use super::error::TaskError;
use super::requests::respond;
use super::{Context, Jobs, Record, peers};
use crate::agent::Reply;
use crate::agent::access::Caller;
use jobs::output::{self, OutputChunk, Stream};
use jobs::signal;

/// The attempt of a task whose output is being read.
struct OutputAttempt {
    number: u32,
    /// Home node of the attempt, which has its output; `None` if it has not started.
    home: Option<NodeId>,
    is_over: bool,
    has_next_attempt: bool,
}

impl OutputAttempt {
    /// Returns the requested attempt, or by default the last one that has started.
    fn select(job: &Job, index: u32, requested: Option<u32>) -> OutputAttempt {
        let Some(task) = job.stored_task(index) else {
            let is_over = job.end_of(index).is_some();
            return OutputAttempt { number: 0, home: None, is_over, has_next_attempt: false };
        };
        let (current, home) = (task.attempt, task.state.last_node());
        let last_started = if home.is_none() { current.saturating_sub(1) } else { current };
        let number = requested.unwrap_or(last_started).min(current);
        if number == current {
            let is_over = task.state.end().is_some();
            return OutputAttempt { number, home, is_over, has_next_attempt: false };
        }
        // A task can be cancelled before its next attempt starts.
        let has_next_attempt = number + 1 < current || home.is_some() || task.state.end().is_none();
        // Only the previous attempt's home is recorded. If an earlier attempt ran elsewhere, its output is not found.
        OutputAttempt { number, home: task.node_before, is_over: true, has_next_attempt }
    }
}

/// The stream and offset from which to read output.
#[derive(Clone, Copy, Debug)]
pub(in crate::agent) struct OutputPosition {
    pub(in crate::agent) stream: Stream,
    pub(in crate::agent) offset: u64,
}

impl Jobs {
    pub(super) fn reply_with_output(
        &self,
        context: &Context<'_>,
        caller: Caller,
        job: &Job,
        (id, attempt): (TaskId, Option<u32>),
        position: OutputPosition,
        reply: Reply,
    ) {
        let summary = format!("cannot read the output of {}", job.label(id.index));
        let OutputAttempt { number: attempt, home, is_over: is_finished, has_next_attempt } =
            OutputAttempt::select(job, id.index, attempt);
        let missing =
            Failure::new(ExitCode::NotFound, format!("{summary}, attempt {attempt}"), PeerError::OutputGone)
                .next("to keep all output of a job, submit it with --stdout FILE and --stderr FILE");
        let [stdout, stderr] = job.spec.outputs();
        let path = match position.stream {
            Stream::Out => stdout,
            Stream::Err => stderr,
        };
        let empty = Output {
            piece: OutputChunk::default(),
            attempt,
            is_finished,
            will_retry: is_finished && has_next_attempt,
            file: path.clone(),
            dropped_bytes: 0,
        };
        let Some(home) = home.filter(|_| path.is_none()) else {
            return respond(&reply, Ok(JobResponse::Output(Box::new(empty))));
        };
        let to_response = move |(chunk, dropped_bytes): (OutputChunk, u64)| {
            // Report the end only with an empty chunk: more output may remain after this one.
            let is_finished = is_finished && chunk.bytes.is_empty();
            JobResponse::Output(Box::new(Output { piece: chunk, is_finished, dropped_bytes, ..empty }))
        };
        if home == self.me.id {
            let record = Record::for_attempt(&self.dir, id, attempt);
            tokio::task::spawn_blocking(move || {
                let failure = |error| match error {
                    TaskError::OutputGone => missing,
                    error => Failure::new(ExitCode::Failed, summary, error),
                };
                respond(&reply, read_output(&record, position).map(to_response).map_err(failure));
            });
            return;
        }
        let OutputPosition { stream, offset } = position;
        let request = PeerRequest::Output { task: id, attempt, stream, offset, uid: caller.uid };
        let (connection, name) = (context.peers.connection(home), context.peers.name_of(home));
        tokio::spawn(async move {
            let unreachable = |reason: TaskError| {
                let failure =
                    Failure::new(ExitCode::NoAgent, summary.clone(), format!("its home {name}: {reason}"));
                failure.next("retry when the node is reachable again: homing nodes")
            };
            let read = match peers::send_if_connected(connection, &request).await {
                Ok(PeerResponse::Output(Ok(read))) => Ok(to_response(read)),
                Ok(PeerResponse::Output(Err(PeerError::OutputGone))) => Err(missing),
                Ok(PeerResponse::Output(Err(reason))) => Err(unreachable(TaskError::FromPeer(reason))),
                Ok(_) => Err(unreachable(TaskError::UnexpectedReply)),
                Err(refusal) => Err(unreachable(refusal.into())),
            };
            respond(&reply, read);
        });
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
        let record = Record::for_attempt(&self.dir, task, attempt);
        tokio::task::spawn_blocking(move || {
            let read = allowed.and_then(|()| read_output(&record, position));
            // The peer may have disconnected.
            let _ = reply.send(PeerResponse::Output(read.map_err(|error| error.to_string().into())));
        });
    }

    /// Sends a signal to all running tasks of a job, or to one task.
    pub(super) fn kill(
        &self,
        context: &Context<'_>,
        caller: Caller,
        job: &Job,
        index: Option<u32>,
        signal: i32,
        reply: Reply,
    ) {
        let summary =
            format!("cannot send a signal to {}", index.map_or(job.id.to_string(), |index| job.label(index)));
        let running: Vec<(TaskId, u32, NodeId)> = job
            .stored_tasks()
            .filter(|(task_index, _)| index.is_none_or(|index| index == *task_index))
            .filter_map(|(index, task)| match task.state {
                State::Running { node, .. } => Some((TaskId { job: job.id, index }, task.attempt, node)),
                _ => None,
            })
            .collect();
        if running.is_empty() {
            let (reason, hint) = if job.is_finished() {
                let hint =
                    "see homing jobs --all; homing cancel kills any processes that it has left running";
                ("it has already finished", hint)
            } else {
                ("none of its tasks is running", "to cancel waiting tasks: homing cancel")
            };
            return respond(&reply, Err(Failure::new(ExitCode::Refused, summary, reason).next(hint)));
        }
        let (mut local, mut remote, since) = (Vec::new(), Vec::new(), Instant::now());
        for (task, attempt, node) in running {
            if node == self.me.id {
                local.push(self.signal_local_task((task, attempt), signal, caller.uid, since));
            } else {
                let request = PeerRequest::Signal { task, attempt, signal, uid: caller.uid };
                remote.push((context.peers.connection(node), context.peers.name_of(node), request));
            }
        }
        tokio::spawn(async move {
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
                return respond(&reply, Ok(JobResponse::Done));
            }
            respond(&reply, Err(Failure { why: failures, ..Failure::new(ExitCode::Failed, summary, "") }));
        });
    }

    /// Sends a signal to a task whose home is this node, with the permissions of user `uid`.
    pub(in crate::agent) fn signal_local_task(
        &self,
        (task, attempt): (TaskId, u32),
        signal: i32,
        uid: u32,
        since: Instant,
    ) -> impl Future<Output = Result<(), TaskError>> + use<> {
        let (allowed, record) = (self.check_owner(task, uid), Record::for_attempt(&self.dir, task, attempt));
        let send = move || {
            allowed?;
            let signal = Signal::from_named_raw(signal).ok_or(TaskError::UnknownSignal(signal))?;
            let started = record.started().map_err(TaskError::UnreadableRecord)?;
            let started =
                started.filter(|started| started.process().is_some()).ok_or(TaskError::NotRunning)?;
            Ok(signal::send(&started, signal, uid, since)?)
        };
        async move { tokio::task::spawn_blocking(send).await? }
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

fn read_output(record: &Record, position: OutputPosition) -> Result<(OutputChunk, u64), TaskError> {
    let status = record.status().map_err(TaskError::UnreadableOutput)?;
    let dropped_bytes = status.map_or(0, |status| status.dropped_bytes);
    let chunk =
        output::read(record.dir(), position.stream, position.offset).map_err(TaskError::UnreadableOutput)?;
    // Check this last: a record that was deleted during the read looks like the end of the output.
    if chunk.bytes.is_empty() && !record.dir().exists() {
        return Err(TaskError::OutputGone);
    }
    Ok((chunk, dropped_bytes))
}
