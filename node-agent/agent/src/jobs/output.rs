//! Reads the output of tasks and sends signals to them, locally or through their home node.

use std::time::Instant;

use cluster::queue::{Job, SignalTarget, TaskId, TaskState};
use itertools::Itertools;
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
use jobs::launch::stream_paths;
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
pub(crate) struct OutputPosition {
    pub(crate) stream: Stream,
    pub(crate) offset: u64,
}

/// A user's request for a signal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SignalOrder {
    pub(crate) signal: i32,
    pub(crate) target: SignalTarget,
    /// The user with whose permissions the signal is sent.
    pub(crate) uid: u32,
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
        let node = home.map_or_else(|| "%N".to_owned(), |home| context.peers.name_of(home));
        let [_, stdout, stderr] = stream_paths(job, task.index, &node);
        let file = match stream {
            Stream::Out => stdout,
            Stream::Err => stderr,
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
                    let reason = format!("{error}, or was lost when its home was restored from a backup");
                    Failure::new(ExitCode::NotFound, summary, reason).with_advice(hint)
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

    pub(crate) fn on_peer_output(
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
        job: &Job,
        index: Option<u32>,
        order: SignalOrder,
    ) -> Result<impl Future<Output = JobResult> + use<>, Failure> {
        let summary = format!("cannot send a signal to {}", job_or_task_label(job, index));
        let (mut local, mut remote, since) = (Vec::new(), Vec::new(), Instant::now());
        for (index, task) in job.stored_tasks().filter(|(own, _)| index.is_none_or(|index| index == *own)) {
            let TaskState::Running { node, .. } = task.state else { continue };
            let (task, attempt) = (TaskId { job: job.id, index }, task.attempt);
            if node == self.me.id {
                local.push(self.signal_local_task((task, attempt), order, since));
            } else {
                let SignalOrder { signal, target, uid } = order;
                let request = match target {
                    SignalTarget::All => PeerRequest::Signal { task, attempt, signal, uid },
                    _ => PeerRequest::SignalPart { task, attempt, signal, uid, target },
                };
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
        let whole_array = (job.spec.array.is_some() && index.is_none()).then_some(job.id);
        Ok(async move {
            let mut results = Vec::new();
            for signalled in local {
                let result = signalled.await;
                results.push((None, result));
            }
            for (connection, name, request) in remote {
                let result = match peers::send_if_connected(connection, &request).await {
                    Ok(PeerResponse::Signalled(result)) => result.map_err(TaskError::FromPeer),
                    Ok(_) => Err(TaskError::UnexpectedReply),
                    Err(refusal) => Err(refusal.into()),
                };
                results.push((Some(name), result));
            }
            signal_outcome(summary, whole_array, &results)
        })
    }

    /// Sends a signal to a task whose home is this node, with the permissions of the user.
    fn signal_local_task(
        &self,
        (task, attempt): (TaskId, u32),
        SignalOrder { signal, target, uid }: SignalOrder,
        since: Instant,
    ) -> impl Future<Output = Result<(), TaskError>> + use<> {
        let (allowed, record) =
            (self.check_owner(task, uid), TaskRecord::for_attempt(&self.records_dir, task, attempt));
        if allowed.is_ok() {
            self.starter.retire_parents(task.job);
        }
        let send = move || {
            allowed?;
            let signal = Signal::from_named_raw(signal).ok_or(TaskError::UnknownSignal(signal))?;
            let started = record.read_started_process().map_err(TaskError::UnreadableRecord)?;
            let started =
                started.filter(|started| started.process().is_some()).ok_or(TaskError::NotRunning)?;
            Ok(signal::send_to(&started, target, signal, uid, since)?)
        };
        async move { spawn_blocking(send).await? }
    }

    /// Sends a signal to a task whose home is this node, at the request of peer `from`.
    pub(crate) fn signal_for_peer(
        &self,
        from: NodeId,
        (task, attempt): (TaskId, u32),
        order: SignalOrder,
    ) -> impl Future<Output = PeerResponse> + use<> {
        let allowed = self.check_peer_may_act(from, task);
        let signalled = allowed.map(|()| self.signal_local_task((task, attempt), order, Instant::now()));
        async move {
            let result = async { signalled?.await }.await;
            PeerResponse::Signalled(result.map_err(|error| error.to_string().into()))
        }
    }

    /// Checks that a peer may act for a user on a task: it must be the node where the job was submitted, or a Raft
    /// server.
    pub(crate) fn check_peer_may_act(&self, from: NodeId, task: TaskId) -> Result<(), TaskError> {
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

/// The name of a task's home if that is another node, and the result of signalling the task.
type SignalResult = (Option<String>, Result<(), TaskError>);

/// Returns the reply to a request for a signal. `whole_array` is the job's number if the user has named an array.
fn signal_outcome(summary: String, whole_array: Option<u64>, results: &[SignalResult]) -> JobResult {
    let is_between_tasks = results.iter().all(|(_, result)| result.as_ref().is_err_and(is_not_running));
    if let Some(job) = whole_array.filter(|_| is_between_tasks) {
        let failure =
            Failure::new(ExitCode::Refused, summary, "none of its tasks is running at this instant");
        return Err(failure.with_advice(format!("to stop the whole job: homing cancel {job}")));
    }
    let failures = signal_failures(results);
    if failures.is_empty() {
        return Ok(JobResponse::Done);
    }
    Err(Failure { why: failures, ..Failure::new(ExitCode::Failed, summary, "") })
}

fn is_not_running(error: &TaskError) -> bool {
    matches!(error, TaskError::NotRunning | TaskError::FromPeer(PeerError::TaskNotRunning))
}

/// Returns why signalling a job has failed.
/// Like a waiting task, one that is prefetched, starting or has just ended is skipped if another has received the signal.
fn signal_failures(results: &[SignalResult]) -> Vec<String> {
    let is_delivered = results.iter().any(|(_, result)| result.is_ok());
    let failures = results.iter().filter_map(|(home, result)| match (result.as_ref().err()?, home) {
        (error, _) if is_delivered && is_not_running(error) => None,
        (error, Some(home)) => Some(format!("{home}: {error}")),
        (error, None) => Some(error.to_string()),
    });
    failures.unique().collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_to_an_array_between_tasks_is_refused_with_advice() {
        let mut results = vec![(None, Err(TaskError::NotRunning))];
        let refusal = signal_outcome(String::new(), Some(7), &results).unwrap_err();
        assert_eq!(refusal.code, ExitCode::Refused);
        assert!(refusal.next.unwrap().ends_with("homing cancel 7"));
        assert_eq!(signal_outcome(String::new(), None, &results).unwrap_err().code, ExitCode::Failed);
        results.push((Some("n2".to_owned()), Err(TaskError::NotConnected)));
        assert_eq!(signal_outcome(String::new(), Some(7), &results).unwrap_err().code, ExitCode::Failed);
    }

    #[test]
    fn tasks_that_are_not_running_fail_a_signal_only_if_no_task_has_received_it() {
        let from_peer = TaskError::FromPeer(TaskError::NotRunning.to_string().into());
        let mut results = vec![
            (None, Err(TaskError::NotRunning)),
            (None, Err(TaskError::NotRunning)),
            (Some("n2".to_owned()), Err(from_peer)),
        ];
        assert_eq!(signal_failures(&results), ["the task is not running", "n2: the task is not running"]);
        results.push((None, Ok(())));
        assert!(signal_failures(&results).is_empty());
        results.push((Some("n3".to_owned()), Err(TaskError::NotConnected)));
        assert_eq!(signal_failures(&results), ["n3: the node is not connected"]);
    }
}
