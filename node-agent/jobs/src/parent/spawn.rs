//! Starts a job's program. Its identity is recorded before it executes its first instruction.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::time::Duration;

use cluster::queue::{AttemptEnd, JobOwner};
use machine::away_task::AwayMark;
use machine::exit::{ExitCode, Failure};
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::sys::{fds, namespaces, readiness, signal};
use migration::arrive::cgroups::TaskCgroup;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, sleep, timeout_at};

use super::link::Link;
use crate::away::encode_attempt;
use crate::launch::{Launch, failure_to_attempt_end};
use crate::program::{self, gate::GATE_READY_MESSAGE};
use crate::record::{RecordLock, StartedProcess, TaskRecord};
use crate::script::AttemptScript;

/// A job's program that has just been executed, with the read ends of its output pipes.
pub(super) struct RunningProgram {
    pub(super) started: StartedProcess,
    pub(super) outputs: [AsyncFd<OwnedFd>; 2],
    /// Deadline from the time limit, if there is one.
    pub(super) deadline: Option<Instant>,
    /// Set if the process is still the [gate](program::gate).
    pub(super) gate: Option<ClosedGate>,
}

/// The parent's end of a [gate](program::gate) that waits for its permit.
pub(super) struct ClosedGate {
    link: Link,
    pub(super) mark: AwayMark,
}

impl ClosedGate {
    /// Lets the program start once the agent allows it, and waits until it has been executed.
    pub(super) async fn open(self, record: &TaskRecord, launch: &Launch) -> Result<(), AttemptEnd> {
        let began = Instant::now();
        while self.mark.is_gate_closed() {
            sleep((began.elapsed() / 10).clamp(GATE_POLL_INTERVAL_MIN, GATE_POLL_INTERVAL_MAX)).await;
        }
        let file = record.open_launch().map_err(not_started_because("cannot read the job's description"))?;
        permit_exec(&self.link, Some(file.as_fd()), record, launch).await.map(drop)
    }
}

/// The executable that the child runs after its `exec`.
#[derive(PartialEq, Eq)]
enum Executed {
    Program,
    Gate,
}

/// The child that will execute a job's program, while it waits for the permit.
pub(super) struct WaitingChild {
    guard: ChildGuard,
    started: StartedProcess,
    socket: OwnedFd,
    /// The read ends of the pipes for standard output and standard error.
    pipes: [OwnedFd; 2],
}

/// Kills and reaps a child on drop. The child would not exit by itself while it waits to open its input.
struct ChildGuard(Option<LocalPid>);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(pid) = self.0
            && signal::kill(pid, libc::SIGKILL).is_ok()
        {
            let _ = namespaces::wait_child(pid);
        }
    }
}

impl WaitingChild {
    /// Forks the child. The caller must have no other threads.
    ///
    /// # Errors
    /// Fails if the process cannot be created. Nothing has started then, and the agent retries.
    pub(super) fn fork(
        launch: &Launch,
        starts_away: bool,
        parent: &Process,
        cgroup: Option<&TaskCgroup>,
    ) -> io::Result<WaitingChild> {
        let (socket, child_socket) = fds::socket_pair()?;
        let ((out, out_end), (err, err_end)) = (pipe_owned_by(&launch.owner)?, pipe_owned_by(&launch.owner)?);
        let child = move || {
            enter_cgroup(cgroup);
            program::exec_when_permitted(launch, starts_away, &child_socket, [out_end, err_end]) as i32
        };
        let pid = namespaces::fork_child(child).map_err(io::Error::other)?;
        let guard = ChildGuard(Some(pid));
        let process = procfs::process(pid).ok_or(io::ErrorKind::NotFound)?;
        let started = StartedProcess::below(parent, &process, launch.owner.uid, cgroup);
        Ok(WaitingChild { guard, started, socket, pipes: [out, err] })
    }

    /// Records the child's identity, sends it the permit, and waits until it has executed the program.
    pub(super) async fn exec(
        self,
        record: &TaskRecord,
        lock: &RecordLock,
        launch: &Launch,
    ) -> Result<RunningProgram, AttemptEnd> {
        let WaitingChild { mut guard, started, socket, pipes } = self;
        let outputs = register_outputs(pipes).map_err(not_started_because("cannot read the job's output"))?;
        record
            .write_started(lock, &started)
            .and_then(|()| if launch.boot_id.is_none() { record.sync_started() } else { Ok(()) })
            .map_err(not_started_because("cannot record the started process"))?;
        // The time limit already applies, because the program may never start: its input can be a FIFO that no process
        // opens.
        let mut deadline =
            launch.time_limit_ms.and_then(|limit| Instant::now().checked_add(Duration::from_millis(limit)));
        let link = Link::new(socket).map_err(not_started_because(LINK_FAILURE))?;
        let executed = permit_exec(&link, None, record, launch);
        let executed = match deadline {
            Some(deadline) => timeout_at(deadline, executed).await.map_err(|_| AttemptEnd::TimeLimit)??,
            None => executed.await?,
        };
        let mut gate = None;
        if executed == Executed::Gate {
            let mark = AwayMark::new(&launch.wardens, (started.pid, started.start_ticks));
            let (attempt, began) = (encode_attempt(launch.task, launch.attempt), Instant::now());
            // A full run directory is temporary, so the task waits and does not fail.
            while mark.create(&attempt).is_err() && started.process().is_some() {
                sleep(GATE_POLL_INTERVAL_MAX).await;
            }
            deadline = deadline.and_then(|deadline| deadline.checked_add(began.elapsed()));
            gate = Some(ClosedGate { link, mark });
        }
        guard.0.take();
        Ok(RunningProgram { started, outputs, deadline, gate })
    }
}

pub(super) fn enter_cgroup(cgroup: Option<&TaskCgroup>) {
    if let Some(Err(error)) = cgroup.map(TaskCgroup::enter) {
        tracing::warn!(%error, "cannot enter the task's cgroup; memory that it does not map is not counted");
    }
}

/// Returns a function that turns an error into the result of an attempt that could not start.
fn not_started_because(what: &'static str) -> impl FnOnce(io::Error) -> AttemptEnd {
    move |error| failure_to_attempt_end(&Failure::new(ExitCode::NotStarted, what, error))
}

/// Sends the child its permit, and a copy of the script if it needs one. Returns after its `exec`.
async fn permit_exec(
    link: &Link,
    mut launch_file: Option<BorrowedFd<'_>>,
    record: &TaskRecord,
    launch: &Launch,
) -> Result<Executed, AttemptEnd> {
    let mut script = AttemptScript::of(launch);
    loop {
        link.send(program::EXEC_PERMIT_MESSAGE, launch_file.take())
            .map_err(io::Error::from)
            .map_err(not_started_because(LINK_FAILURE))?;
        let Some(reply) = link.receive_from_user().await else { return Ok(Executed::Program) };
        if reply == GATE_READY_MESSAGE {
            return Ok(Executed::Gate);
        }
        let Some(script) = script.take_if(|_| reply == program::SCRIPT_CHANGED_MESSAGE) else {
            return Err(program::decode_failure_report(&reply));
        };
        script
            .write_copy()
            .and_then(|()| record.mark_stored_script_used())
            .map_err(not_started_because("its script has changed, and the stored text cannot be written"))?;
    }
}

pub(super) fn register_outputs([out, err]: [OwnedFd; 2]) -> io::Result<[AsyncFd<OwnedFd>; 2]> {
    Ok([readiness::register_readable(out)?, readiness::register_readable(err)?])
}

/// Creates a pipe that belongs to `owner`, because opening `/dev/stdout` checks the permissions of the pipe.
pub(super) fn pipe_owned_by(owner: &JobOwner) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    fchown(&writer, Some(owner.uid), Some(owner.gid))?;
    Ok((reader, writer))
}

const LINK_FAILURE: &str = "cannot communicate with the program's process";

const GATE_POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const GATE_POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
