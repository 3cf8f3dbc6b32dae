//! The demo's shell script, and the other ends of its workers' pipe and TCP connections.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures::future::try_join_all;
use rustix::process::{Pid, Signal, kill_process_group};
use thiserror::Error;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpListener;
use tokio::net::tcp::OwnedReadHalf;
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::watch;
use tokio::time::timeout;

use super::assignments::WorkAssignments;
use super::power_cut::PowerCut;
use crate::paths::DevPaths;

/// The demo's running shell script, which starts the worker processes. Dropping it kills the script and its workers.
#[derive(Debug)]
pub(super) struct Script {
    child: Child,
    listener: TcpListener,
    worker_count: usize,
}

impl Script {
    /// Starts the script with `homing run`, as a user would.
    pub(super) async fn start(homing: &Path, paths: &DevPaths, workers: usize) -> io::Result<Script> {
        let directory = paths.cluster_dir();
        for (name, text) in [("workers.sh", LAUNCHER_SCRIPT), ("primes.pl", WORKER_PROGRAM)] {
            fs::write(directory.join(name), text)?;
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let port = listener.local_addr()?.port();
        let mut command = Command::new(homing);
        command.arg("--socket").arg(&paths.first_agent_socket).args(["run", "--", "sh", "workers.sh"]);
        command.current_dir(directory).env("WORKERS", workers.to_string()).env("PORT", port.to_string());
        // A separate process group keeps Ctrl-C from the workers, so they can finish and print their totals.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped());
        Ok(Script { child: command.spawn()?, listener, worker_count: workers })
    }

    /// Gives the workers ranges of numbers to search for primes until `stop` becomes true, checks all output, and waits
    /// for the script to exit.
    pub(super) async fn serve(
        mut self,
        assignments: &RefCell<WorkAssignments>,
        power_cut: &PowerCut,
        stop: &watch::Receiver<bool>,
    ) -> Result<(), ScriptError> {
        let pipe = self.child.stdout.take().ok_or(ScriptError::WorkerExited)?;
        let connections = try_join_all(
            (0..self.worker_count).map(|_| serve_worker(&self.listener, assignments, power_cut, stop)),
        );
        tokio::try_join!(connections, check_worker_output(pipe, assignments, self.worker_count))?;
        match with_timeout(self.child.wait()).await? {
            status if status.success() => Ok(()),
            status => Err(ScriptError::BadExitStatus(status)),
        }
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        // The child's PID is not reused until it is reaped, so it cannot refer to another process group.
        if let Some(group) = self.child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) {
            // The group may be empty already.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

#[derive(Debug, Error)]
pub(super) enum ScriptError {
    #[error("cannot start the demo's shell script")]
    Start(#[source] io::Error),
    #[error("a worker process of the demo exited before its work was done")]
    WorkerExited,
    #[error("I/O failed on the output pipe or a TCP connection of the demo's workers")]
    WorkerIo(#[source] io::Error),
    #[error("a worker of the demo did not respond for {} s", WORKER_RESPONSE_TIMEOUT.as_secs())]
    Timeout,
    #[error("expected `{expected}` from a worker of the demo over TCP, received `{received}`")]
    WrongReply { expected: String, received: String },
    #[error("unexpected output line from the demo's workers: `{0}`")]
    WrongOutput(String),
    #[error("the demo's shell script ended with {0}")]
    BadExitStatus(ExitStatus),
}

/// Accepts and serves one worker's connection, and closes it when the demo stops. A worker never reconnects.
async fn serve_worker(
    listener: &TcpListener,
    assignments: &RefCell<WorkAssignments>,
    power_cut: &PowerCut,
    stop: &watch::Receiver<bool>,
) -> Result<(), ScriptError> {
    let (connection, _) = with_timeout(listener.accept()).await?;
    let (replies, mut requests) = connection.into_split();
    let mut replies = BufReader::new(replies).lines();
    let received = with_timeout(replies.next_line()).await?.ok_or(ScriptError::WorkerExited)?;
    let Ok(pid) = received.parse::<u32>() else {
        return Err(ScriptError::WrongReply { expected: "a PID".into(), received });
    };
    loop {
        let is_long = power_cut.is_imminent();
        let search = assignments.borrow_mut().assign_range(pid, is_long);
        with_timeout(requests.write_all(search.request_line.as_bytes())).await?;
        if is_long {
            expect_reply(&mut replies, "started".to_owned()).await?;
            power_cut.hold(pid).await;
            with_timeout(requests.write_all(b"report\n")).await?;
        }
        expect_reply(&mut replies, search.expected_reply).await?;
        if *stop.borrow() {
            assignments.borrow_mut().stop_assigning(pid);
            return Ok(());
        }
    }
}

async fn expect_reply(
    replies: &mut Lines<BufReader<OwnedReadHalf>>,
    expected: String,
) -> Result<(), ScriptError> {
    let received = with_timeout(replies.next_line()).await?.ok_or(ScriptError::WorkerExited)?;
    if received == expected { Ok(()) } else { Err(ScriptError::WrongReply { expected, received }) }
}

/// Reads and checks the workers' shared standard output until EOF.
async fn check_worker_output(
    pipe: ChildStdout,
    assignments: &RefCell<WorkAssignments>,
    workers: usize,
) -> Result<(), ScriptError> {
    let mut lines = BufReader::new(pipe).lines();
    while let Some(line) = with_timeout(lines.next_line()).await? {
        if !assignments.borrow_mut().check_output_line(&line) {
            return Err(ScriptError::WrongOutput(line));
        }
    }
    let finished = assignments.borrow().finished_worker_count();
    if finished == workers { Ok(()) } else { Err(ScriptError::WorkerExited) }
}

async fn with_timeout<T>(operation: impl Future<Output = io::Result<T>>) -> Result<T, ScriptError> {
    let result = timeout(WORKER_RESPONSE_TIMEOUT, operation).await.map_err(|_| ScriptError::Timeout)?;
    result.map_err(ScriptError::WorkerIo)
}

/// The dashboard shows only pipes whose reader is managed too, as `cat` is.
const LAUNCHER_SCRIPT: &str = r#"{
    for _ in $(seq "$WORKERS"); do
        perl primes.pl &
    done
    wait
} | cat
"#;

const WORKER_PROGRAM: &str = include_str!("primes.pl");

/// Timeout for a worker's response. It is longer than searching one range for primes plus one migration, even on an
/// emulated machine.
const WORKER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
