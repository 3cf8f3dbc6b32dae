//! Starts a job's program. Its identity is recorded before it executes its first instruction.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::fchown;
use std::time::Duration;

use cluster::queue::{AttemptEnd, JobOwner};
use machine::exit::{ExitCode, Failure};
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::sys::{fds, namespaces, readiness, signal};
use migration::arrive::cgroups::TaskCgroup;
use tokio::io::unix::AsyncFd;
use tokio::time::{Instant, timeout_at};

use super::link::Link;
use crate::launch::{Launch, failure_to_attempt_end};
use crate::output::Stream;
use crate::program;
use crate::record::{RecordLock, StartedProcess, TaskRecord};
use crate::script::AttemptScript;

/// A job's program that has just been executed, with the read ends of its output pipes.
pub(super) struct RunningProgram {
    pub(super) started: StartedProcess,
    pub(super) outputs: [(AsyncFd<OwnedFd>, Stream); 2],
    /// Deadline from the time limit, if there is one.
    pub(super) deadline: Option<Instant>,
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
        parent: &Process,
        cgroup: Option<&TaskCgroup>,
    ) -> io::Result<WaitingChild> {
        let (socket, child_socket) = fds::socket_pair()?;
        let ((out, out_end), (err, err_end)) = (pipe_owned_by(&launch.owner)?, pipe_owned_by(&launch.owner)?);
        let child = move || {
            if let Some(Err(error)) = cgroup.map(TaskCgroup::enter) {
                tracing::warn!(%error, "cannot enter the task's cgroup; memory that it does not map is not counted");
            }
            program::exec_when_permitted(launch, &child_socket, [out_end, err_end]) as i32
        };
        let pid = namespaces::fork_child(child).map_err(io::Error::other)?;
        let guard = ChildGuard(Some(pid));
        let process = procfs::process(pid).ok_or(io::ErrorKind::NotFound)?;
        let (subreaper, owner) = (Some((parent.pid, parent.start_ticks)), Some(launch.owner.uid));
        let started = StartedProcess {
            subreaper,
            owner,
            earlier_reaped_ticks: parent.children_cpu_ticks,
            cgroup: cgroup.map(|cgroup| cgroup.dir().to_owned()),
            ..StartedProcess::from_process(&process)
        };
        Ok(WaitingChild { guard, started, socket, pipes: [out, err] })
    }

    /// Records the child's identity, sends it the permit, and waits until it has executed the program.
    pub(super) async fn exec(
        self,
        record: &TaskRecord,
        lock: &RecordLock,
        launch: &Launch,
    ) -> Result<RunningProgram, AttemptEnd> {
        let WaitingChild { mut guard, started, socket, pipes: [out, err] } = self;
        let register = |pipe: OwnedFd| {
            readiness::register_readable(pipe).map_err(not_started_because("cannot read the job's output"))
        };
        let outputs = [(register(out)?, Stream::Out), (register(err)?, Stream::Err)];
        record
            .write_started(lock, &started)
            .and_then(|()| if launch.boot_id.is_none() { record.sync_started() } else { Ok(()) })
            .map_err(not_started_because("cannot record the started process"))?;
        // The time limit already applies, because the program may never start: its input can be a FIFO that no process
        // opens.
        let deadline =
            launch.time_limit_ms.and_then(|limit| Instant::now().checked_add(Duration::from_millis(limit)));
        let executed = permit_exec(socket, record, launch);
        match deadline {
            Some(deadline) => timeout_at(deadline, executed).await.map_err(|_| AttemptEnd::TimeLimit)??,
            None => executed.await?,
        }
        guard.0.take();
        Ok(RunningProgram { started, outputs, deadline })
    }
}

/// Returns a function that turns an error into the result of an attempt that could not start.
fn not_started_because(what: &'static str) -> impl FnOnce(io::Error) -> AttemptEnd {
    move |error| failure_to_attempt_end(&Failure::new(ExitCode::NotStarted, what, error))
}

/// Sends the child its permit, and a copy of the script if it needs one. Returns when the program has been executed.
async fn permit_exec(socket: OwnedFd, record: &TaskRecord, launch: &Launch) -> Result<(), AttemptEnd> {
    let failed = || not_started_because("cannot communicate with the program's process");
    let link = Link::new(socket).map_err(failed())?;
    let mut script = AttemptScript::of(launch);
    loop {
        link.send(program::EXEC_PERMIT_MESSAGE, None).map_err(io::Error::from).map_err(failed())?;
        let Some((reply, _)) = link.receive().await else { return Ok(()) };
        let Some(script) = script.take_if(|_| reply == program::SCRIPT_CHANGED_MESSAGE) else {
            return Err(program::decode_failure_report(&reply));
        };
        script
            .write_copy()
            .and_then(|()| record.mark_stored_script_used())
            .map_err(not_started_because("its script has changed, and the stored text cannot be written"))?;
    }
}

/// Creates a pipe that belongs to `owner`, because opening `/dev/stdout` checks the permissions of the pipe.
fn pipe_owned_by(owner: &JobOwner) -> io::Result<(OwnedFd, OwnedFd)> {
    let (reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    fchown(&writer, Some(owner.uid), Some(owner.gid))?;
    Ok((reader, writer))
}
