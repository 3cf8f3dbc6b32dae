//! Reads the output of tasks and sends signals to them, locally or through their home node.

use std::time::Instant;

use cluster::queue::{Job, State, TaskId};
use machine::exit::{ExitCode, Failure};
use rustix::process::Signal;
use tokio::sync::oneshot;
use transport::NodeId;

use super::asks::respond;
use super::{Context, Jobs, Record, peers};
use crate::agent::Reply;
use crate::agent::access::Caller;
use crate::agent::protocol::{PeerRequest, PeerResponse};
use crate::api::jobs::{JobResponse, Output};
use jobs::output::{self, Piece, Stream};
use jobs::signal;

/// The attempt of a task whose output is being read.
struct Attempt {
    number: u32,
    /// Home node of the attempt, which has its output; `None` if it has not started.
    home: Option<NodeId>,
    is_over: bool,
    is_followed: bool,
}

impl Attempt {
    /// Returns the requested attempt, or by default the last one that has started.
    fn of(job: &Job, index: u32, wanted: Option<u32>) -> Attempt {
        let Some(task) = job.touched(index) else {
            let is_over = job.end_of(index).is_some();
            return Attempt { number: 0, home: None, is_over, is_followed: false };
        };
        let (now, home) = (task.attempt, task.state.last_node());
        let last_begun = if home.is_none() { now.saturating_sub(1) } else { now };
        let number = wanted.unwrap_or(last_begun).min(now);
        if number == now {
            return Attempt { number, home, is_over: task.state.end().is_some(), is_followed: false };
        }
        // A task can be cancelled before its next attempt starts.
        let is_followed = number + 1 < now || home.is_some() || task.state.end().is_none();
        // Only the previous attempt's home is recorded. If an earlier attempt ran elsewhere, its output is not found.
        Attempt { number, home: task.node_before, is_over: true, is_followed }
    }
}

/// The stream and offset from which to read output.
#[derive(Clone, Copy, Debug)]
pub(in crate::agent) struct Wanted {
    pub(in crate::agent) stream: Stream,
    pub(in crate::agent) offset: u64,
}

impl Jobs {
    pub(super) fn answer_output(
        &self,
        context: &Context<'_>,
        caller: Caller,
        job: &Job,
        (id, attempt): (TaskId, Option<u32>),
        wanted: Wanted,
        reply: Reply,
    ) {
        let what = format!("cannot read the output of {}", job.label(id.index));
        let Attempt { number: attempt, home, is_over: over, is_followed } =
            Attempt::of(job, id.index, attempt);
        let missing = Failure::new(ExitCode::NotFound, format!("{what}, attempt {attempt}"), NOT_KEPT)
            .next("to keep all output of a job, submit it with --stdout FILE and --stderr FILE");
        let [stdout, stderr] = job.spec.outputs();
        let path = match wanted.stream {
            Stream::Out => stdout,
            Stream::Err => stderr,
        };
        let empty = Output {
            piece: Piece::default(),
            attempt,
            over,
            again: over && is_followed,
            file: path.clone(),
            dropped_bytes: 0,
        };
        let Some(home) = home.filter(|_| path.is_none()) else {
            return respond(&reply, Ok(JobResponse::Output(Box::new(empty))));
        };
        let complete = move |(piece, dropped_bytes): (Piece, u64)| {
            // Report the end only with an empty chunk: more output may remain after this one.
            let over = over && piece.bytes.is_empty();
            JobResponse::Output(Box::new(Output { piece, over, dropped_bytes, ..empty }))
        };
        if home == self.me.id {
            let record = Record::of(&self.dir, id, attempt);
            tokio::task::spawn_blocking(move || {
                let failure =
                    |why| if why == NOT_KEPT { missing } else { Failure::new(ExitCode::Failed, what, why) };
                respond(&reply, read(&record, wanted).map(complete).map_err(failure));
            });
            return;
        }
        let request = PeerRequest::Output {
            task: id,
            attempt,
            stream: wanted.stream,
            offset: wanted.offset,
            by: caller.uid,
        };
        let (connection, name) = (context.peers.connection(home), context.peers.name_of(home));
        tokio::spawn(async move {
            let unreachable = |why: String| {
                let failure =
                    Failure::new(ExitCode::NoAgent, what.clone(), format!("its home {name}: {why}"));
                failure.next("retry when the node is reachable again: homing nodes")
            };
            let read = match connection {
                Err(refusal) => Err(unreachable(refusal.reason().text)),
                Ok(connection) => match peers::ask(&connection, &request).await {
                    Ok(PeerResponse::Output(Ok(read))) => Ok(complete(read)),
                    Ok(PeerResponse::Output(Err(why))) if why == NOT_KEPT => Err(missing),
                    Ok(PeerResponse::Output(Err(why))) => Err(unreachable(why)),
                    Ok(_) => Err(unreachable("the node sent an unexpected reply".into())),
                    Err(refusal) => Err(unreachable(refusal.reason().text)),
                },
            };
            respond(&reply, read);
        });
    }

    pub(in crate::agent) fn on_peer_output(
        &self,
        from: NodeId,
        (task, attempt): (TaskId, u32),
        wanted: Wanted,
        by: u32,
        reply: oneshot::Sender<PeerResponse>,
    ) {
        let allowed = self.check_peer(from, task).and_then(|()| self.check_owner(task, by));
        let record = Record::of(&self.dir, task, attempt);
        tokio::task::spawn_blocking(move || {
            let read = allowed.and_then(|()| read(&record, wanted));
            // The peer may have disconnected.
            let _ = reply.send(PeerResponse::Output(read));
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
        let what =
            format!("cannot send a signal to {}", index.map_or(job.id.to_string(), |index| job.label(index)));
        let running: Vec<(TaskId, u32, NodeId)> = job
            .all_touched()
            .filter(|(at, _)| index.is_none_or(|index| index == *at))
            .filter_map(|(index, task)| match task.state {
                State::Running { node, .. } => Some((TaskId { job: job.id, index }, task.attempt, node)),
                _ => None,
            })
            .collect();
        if running.is_empty() {
            let (why, next) = if job.is_over() {
                ("it has already finished", "see homing jobs --all; homing cancel kills any processes that it has left running")
            } else {
                ("none of its tasks is running", "to cancel waiting tasks: homing cancel")
            };
            return respond(&reply, Err(Failure::new(ExitCode::Refused, what, why).next(next)));
        }
        let (mut here, mut asked, since) = (Vec::new(), Vec::new(), Instant::now());
        for (task, attempt, node) in running {
            if node == self.me.id {
                here.push(self.signal_here((task, attempt), signal, caller.uid, since));
            } else {
                let request = PeerRequest::Signal { task, attempt, signal, by: caller.uid };
                asked.push((context.peers.connection(node), context.peers.name_of(node), request));
            }
        }
        tokio::spawn(async move {
            let mut failures = Vec::new();
            for signalled in here {
                failures.extend(signalled.await.err());
            }
            for (connection, name, request) in asked {
                let done = match connection {
                    Err(refusal) => Err(refusal.reason().text),
                    Ok(connection) => match peers::ask(&connection, &request).await {
                        Ok(PeerResponse::Signalled(done)) => done,
                        Ok(_) => Err("the node sent an unexpected reply".into()),
                        Err(refusal) => Err(refusal.reason().text),
                    },
                };
                failures.extend(done.err().map(|why| format!("{name}: {why}")));
            }
            let failure = Failure::new(ExitCode::Failed, what, "");
            respond(
                &reply,
                if failures.is_empty() {
                    Ok(JobResponse::Done)
                } else {
                    Err(Failure { why: failures, ..failure })
                },
            );
        });
    }

    /// Sends a signal to a task whose home is this node, with the permissions of user `uid`.
    pub(in crate::agent) fn signal_here(
        &self,
        (task, attempt): (TaskId, u32),
        signal: i32,
        by: u32,
        since: Instant,
    ) -> impl Future<Output = Result<(), String>> + use<> {
        let (allowed, record) = (self.check_owner(task, by), Record::of(&self.dir, task, attempt));
        let send = move || {
            allowed?;
            let signal =
                Signal::from_named_raw(signal).ok_or_else(|| format!("there is no signal {signal}"))?;
            let started = record.started().map_err(|error| format!("cannot read the task's record: {error}"))?;
            let started = started.filter(|started| started.process().is_some()).ok_or("the task is not running")?;
            signal::send(&started, signal, by, since)
        };
        async move { tokio::task::spawn_blocking(send).await.map_err(|error| error.to_string())? }
    }

    /// Checks that a peer may act for a user on a task: it must be the node where the job was submitted, or a Raft
    /// server.
    pub(in crate::agent) fn check_peer(&self, from: NodeId, task: TaskId) -> Result<(), String> {
        let agreed = self.agreed();
        let is_origin = agreed.queue.job(task.job).is_some_and(|job| job.origin == from);
        if is_origin || agreed.membership.servers().any(|(server, _)| server == from) {
            return Ok(());
        }
        Err("run this on the node where the job was submitted, or on a server".into())
    }

    pub(super) fn check_owner(&self, task: TaskId, by: u32) -> Result<(), String> {
        let agreed = self.agreed();
        let job = agreed.queue.job(task.job).ok_or("the job is unknown to its home node")?;
        if by == 0 || by == job.owner.uid { Ok(()) } else { Err("the job belongs to another user".into()) }
    }
}

fn read(record: &Record, wanted: Wanted) -> Result<(Piece, u64), String> {
    let dropped_bytes = match record.status() {
        Ok(status) => status.map_or(0, |status| status.dropped_bytes),
        Err(error) => return Err(error.to_string()),
    };
    let piece =
        output::read(record.dir(), wanted.stream, wanted.offset).map_err(|error| error.to_string())?;
    // Check this last: a record that was deleted during the read looks like the end of the output.
    if piece.bytes.is_empty() && !record.dir().exists() {
        return Err(NOT_KEPT.into());
    }
    Ok((piece, dropped_bytes))
}

/// Error text for an attempt that has no record here. Peers compare this text, so it must not change.
const NOT_KEPT: &str =
    "it was removed to make room for its owner's newer output, or is at an earlier home of the job";
