//! Sends signals to tasks, locally or through their home node.

use std::time::Instant;

use cluster::queue::{Job, SignalTarget, TaskId, TaskState};
use itertools::Itertools;
use jobs::signal;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::JobResponse;
use protocol::peer::{PeerError, PeerRequest, PeerResponse};
use rustix::process::Signal;
use tokio::task::spawn_blocking;
use transport::NodeId;

use super::error::TaskError;
use super::requests::JobResult;
use super::rows::job_or_task_label;
use super::{Context, Jobs, TaskRecord, peers};

/// A user's request for a signal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SignalOrder {
    pub(crate) signal: i32,
    pub(crate) target: SignalTarget,
    /// The user with whose permissions the signal is sent.
    pub(crate) uid: u32,
}

impl Jobs {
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
    Err(Failure::with_texts(ExitCode::Failed, summary, failures))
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
