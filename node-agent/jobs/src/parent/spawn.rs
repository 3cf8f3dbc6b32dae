//! Starts a job's program. Its identity is recorded before it executes its first instruction.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::fchown;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster::queue::{AttemptEnd, JobOwner};
use machine::exit::{ExitCode, Failure};
use machine::procfs::{self, Process};
use machine::sys::{fds, readiness};
use tokio::net::unix::pipe::Receiver;
use tokio::time::{Instant, timeout_at};

use super::PROGRAM_SUBCOMMAND;
use crate::launch::{Launch, failure_to_attempt_end};
use crate::output::Stream;
use crate::program;
use crate::record::{RecordLock, StartedProcess, TaskRecord};

/// A job's program that has just been executed, with the read ends of its output pipes.
pub(super) struct RunningProgram {
    pub(super) started: StartedProcess,
    pub(super) outputs: [(Receiver, Stream); 2],
    /// Deadline from the time limit, if there is one.
    pub(super) deadline: Option<Instant>,
}

/// Spawns the process that executes the program, and records its identity before the program's first instruction.
///
/// # Errors
/// Fails if the process cannot be created. Nothing has started then, and the agent retries.
pub(super) async fn start_program(
    record: &TaskRecord,
    lock: &RecordLock,
    launch: &Launch,
    parent: &Process,
) -> io::Result<Result<RunningProgram, AttemptEnd>> {
    let (parent_socket, child_socket) = fds::socket_pair()?;
    let mut command = Command::new("/proc/self/exe");
    command.arg(PROGRAM_SUBCOMMAND).arg(record.dir()).env_clear().current_dir("/");
    command.stdin(Stdio::from(child_socket)).stdout(Stdio::null());
    let mut child = command.spawn()?;
    // Close the parent's copy of the child's end of the socket.
    drop(command);
    let result = let_child_exec(record, lock, launch, (parent, child.id()), parent_socket).await;
    if result.is_err() {
        // The child normally exits by itself, but not if it never got the start message or hit its time limit.
        let _ = child.kill().and_then(|()| child.wait());
    }
    Ok(result)
}

/// Records the child's identity, sends it the output pipes and the start message, and waits until it has executed the
/// program.
async fn let_child_exec(
    record: &TaskRecord,
    lock: &RecordLock,
    launch: &Launch,
    (parent, pid): (&Process, u32),
    socket: OwnedFd,
) -> Result<RunningProgram, AttemptEnd> {
    let process = procfs::process(pid).ok_or(io::Error::from(io::ErrorKind::NotFound));
    let process = process.map_err(not_started_because("the program's process has disappeared"))?;
    let (subreaper, owner) = (Some((parent.pid, parent.start_ticks)), Some(launch.owner.uid));
    let started = StartedProcess { subreaper, owner, ..StartedProcess::from_process(&process) };
    let pipe = || {
        pipe_owned_by(&launch.owner).map_err(not_started_because("cannot create a pipe for the job's output"))
    };
    let ((out, out_end), (err, err_end)) = (pipe()?, pipe()?);
    record.write_started(lock, &started).map_err(not_started_because("cannot record the started process"))?;
    let send = |message, fd| fds::send(socket.as_fd(), message, fd).map_err(io::Error::from);
    send(program::STDOUT_FD_MESSAGE, Some(out_end.as_fd()))
        .and_then(|()| send(program::STDERR_FD_MESSAGE, Some(err_end.as_fd())))
        .and_then(|()| send(program::EXEC_PERMIT_MESSAGE, None))
        .map_err(not_started_because("cannot send the start message to the program's process"))?;
    drop((out_end, err_end));
    // The time limit already applies, because the program may never start: its input can be a FIFO that no process
    // opens.
    let deadline =
        launch.time_limit_ms.and_then(|limit| Instant::now().checked_add(Duration::from_millis(limit)));
    let reply = recv_exec_failure(socket);
    let reply = match deadline {
        Some(deadline) => timeout_at(deadline, reply).await.map_err(|_| AttemptEnd::TimeLimit)?,
        None => reply.await,
    };
    match reply.map_err(not_started_because("cannot read the start result from the program's process"))? {
        None => Ok(RunningProgram { started, outputs: [(out, Stream::Out), (err, Stream::Err)], deadline }),
        Some(end) => Err(end),
    }
}

/// Returns a function that turns an error into the result of an attempt that could not start.
fn not_started_because(what: &'static str) -> impl FnOnce(io::Error) -> AttemptEnd {
    move |error| failure_to_attempt_end(&Failure::new(ExitCode::NotStarted, what, error))
}

/// Waits for the child's report. Returns its failure, or `None` if the program was executed.
async fn recv_exec_failure(socket: OwnedFd) -> io::Result<Option<AttemptEnd>> {
    let socket = readiness::register_readable(socket)?;
    drop(socket.readable().await?);
    let mut bytes = vec![0; FAILURE_REPORT_BYTES_MAX];
    let (length, _) = fds::receive(socket.get_ref().as_fd(), &mut bytes)?;
    Ok((length > 0).then(|| program::decode_failure_report(&bytes[..length])))
}

/// Creates a pipe that belongs to `owner`, because opening `/dev/stdout` checks the permissions of the pipe.
fn pipe_owned_by(owner: &JobOwner) -> io::Result<(Receiver, OwnedFd)> {
    let (reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    fchown(&writer, Some(owner.uid), Some(owner.gid))?;
    Ok((Receiver::from_owned_fd(reader)?, writer))
}

const FAILURE_REPORT_BYTES_MAX: usize = 16 << 10;
