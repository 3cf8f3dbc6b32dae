//! Reads the output of tasks, locally or through their home node.

use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use cluster::queue::{Job, TaskId, TaskState};
use jobs::launch::stream_paths;
use jobs::output::redirected::{RedirectedOutput, absolute_path};
use jobs::output::{self, OutputChunk, Stream};
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::{JobResponse, TaskOutput};
use protocol::peer::{PeerError, PeerRequest, PeerResponse};
use tokio::task::spawn_blocking;
use transport::NodeId;
use transport::endpoint::Connection;

use super::error::TaskError;
use super::requests::JobResult;
use super::{Context, Jobs, TaskRecord, peers};
use crate::mover::Refusal;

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
        let (current, home) = (task.attempt, task.home());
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
        let file = output_files(job, task.index, &node).into_iter().nth(stream as usize).flatten();
        let local = self.read_local_output(job, (task, attempt), position);
        let remote = home.filter(|home| *home != self.me.id);
        let remote = remote.map(|home| (context.peers.connection(home), context.peers.name_of(home)));
        async move {
            let read = match &remote {
                _ if home.is_none() => Ok((OutputChunk::default(), 0)),
                None => local.await,
                Some((connection, _)) => {
                    let request = PeerRequest::Output { task, attempt, stream, offset, uid };
                    read_remote_output(connection.clone(), &request).await
                }
            };
            let (read, file_error) = match read {
                // A home of release 0.2.0 or older looks for a file's output in its own records.
                Err(TaskError::OutputGone) if file.is_some() => (Ok(Default::default()), None),
                // This must not hide the other stream.
                Err(error) if file.is_some() => (Ok(Default::default()), Some(format!("at {node}: {error}"))),
                read => (read, None),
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
            let file = file.map(|path| path.into_os_string().into_vec());
            let output =
                TaskOutput { chunk, attempt, is_finished, will_retry, file, dropped_bytes, file_error };
            Ok(JobResponse::Output(Box::new(output)))
        }
    }

    /// Reads a chunk of the output of a task whose home is this node, at the request of peer `from`.
    pub(crate) fn read_output_for_peer(
        &self,
        from: NodeId,
        (task, attempt): (TaskId, u32),
        position: OutputPosition,
        uid: u32,
    ) -> impl Future<Output = PeerResponse> + use<> {
        let read =
            self.check_peer_may_act(from, task).and_then(|()| self.check_owner(task, uid)).and_then(|()| {
                let state = self.cluster_state();
                let job = state.queue.job(task.job).ok_or(TaskError::UnknownJob)?;
                Ok(self.read_local_output(job, (task, attempt), position))
            });
        async move { PeerResponse::Output(async { read?.await }.await.map_err(|error| error.to_string().into())) }
    }

    /// Reads a chunk from an attempt's record, or from the file that the job has named. Also returns the number of bytes that
    /// could not be stored.
    fn read_local_output(
        &self,
        job: &Job,
        (task, attempt): (TaskId, u32),
        position: OutputPosition,
    ) -> impl Future<Output = Result<(OutputChunk, u64), TaskError>> + use<> {
        let record = TaskRecord::for_attempt(&self.records_dir, task, attempt);
        let [stdout, stderr] = output_files(job, task.index, &self.me.name);
        let (path, shown_as_stdout) = match position.stream {
            Stream::Out => (stdout, None),
            Stream::Err => (stderr, stdout),
            Stream::Steps => (None, None),
        };
        let is_origin = job.origin == self.me.id;
        let is_restricted = !is_origin && !self.options.allow_root;
        let file = path.map(|path| RedirectedOutput {
            owner: job.owner.clone(),
            is_origin,
            is_restricted,
            path,
            shown_as_stdout,
        });
        let selected = AttemptToRead::select(job, task, Some(attempt));
        // A file that the task has not opened may be left from another job.
        let has_opened_file = selected.home == Some(self.me.id) && has_started(job, task.index, attempt);
        async move {
            let Some(file) = file else {
                return spawn_blocking(move || read_output(&record, position)).await?;
            };
            if !has_opened_file {
                return Ok(Default::default());
            }
            match file.read(position.offset).await {
                Err(error) if error.kind() == io::ErrorKind::NotFound && !selected.is_over => {
                    Ok(Default::default())
                }
                read => Ok((read.map_err(TaskError::UnreadableOutput)?, 0)),
            }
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

/// Returns the absolute paths of the files for a task's standard output and error, if its home is called `node`.
fn output_files(job: &Job, index: u32, node: &str) -> [Option<PathBuf>; 2] {
    let [_, stdout, stderr] = stream_paths(job, index, node);
    [stdout, stderr].map(|name| Some(absolute_path(&job.spec.setting.dir, &name?)))
}

/// Returns whether the queue knows that the program of an attempt has been executed, or that a later attempt exists.
fn has_started(job: &Job, index: u32, attempt: u32) -> bool {
    job.stored_task(index).is_some_and(|task| match &task.state {
        _ if task.attempt > attempt || task.suspension_count() > 0 => true,
        TaskState::Running { pid, .. } => pid.is_some(),
        state => state.result().is_some_and(|end| end.cause() != "not_started"),
    })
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
    if position.stream == Stream::Steps {
        let lines = record.step_lines().map_err(TaskError::UnreadableOutput)?;
        let rest =
            usize::try_from(position.offset).ok().and_then(|start| lines.get(start..)).unwrap_or_default();
        let bytes = rest[..rest.len().min(STEP_BYTES_PER_REPLY)].to_vec();
        return Ok((OutputChunk { offset: position.offset, bytes, turns: Vec::new() }, 0));
    }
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

const STEP_BYTES_PER_REPLY: usize = 256 * jobs::steps::LINE_BYTES;
