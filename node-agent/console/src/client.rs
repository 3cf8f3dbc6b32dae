//! The submitting command's side of an interactive job. The job lasts no longer than this command.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::queue::JobSpec;
use futures::future::select_all;
use machine::exit::{ExitCode, Failure, JOB_LOST_STATUS, OrFail};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobRow};
use protocol::api::port_directory;
use rustix::process::{Pid, geteuid, test_kill_process};
use rustix::rand::{GetRandomFlags, getrandom};
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use crate::local_streams::{LocalStreams, StreamError};

/// The port to which an interactive job connects.
#[derive(Debug)]
pub struct Console {
    agent_socket: PathBuf,
    listener: UnixListener,
    path: PathBuf,
    /// The port's name in the cluster.
    port: String,
    /// The signals that end or interrupt the job. They are caught from before its submission.
    signals: Vec<(i32, Signal)>,
}

impl Console {
    /// Creates the port below `ports_root`.
    ///
    /// # Errors
    /// Fails if the agent does not answer, or the user has no room for a port.
    pub async fn open(agent_socket: &Path, ports_root: &Path) -> Result<Console, Failure> {
        let directory = port_directory::find(agent_socket, ports_root, geteuid().as_raw()).await?;
        remove_stale_ports(&ports_root.join(&directory));
        let create = || -> io::Result<Console> {
            let numbers = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];
            let signals =
                numbers.into_iter().map(|number| Ok((number, signal(SignalKind::from_raw(number))?)));
            let signals = signals.collect::<io::Result<_>>()?;
            // A job whose client was killed must not reach a later client with the same PID.
            let mut random = [0; 4];
            getrandom(&mut random, GetRandomFlags::empty())?;
            let name = directory.join(format!(
                "{PORT_PREFIX}{}-{:08x}",
                std::process::id(),
                u32::from_ne_bytes(random)
            ));
            let (path, port) = (ports_root.join(&name), name.to_string_lossy().into_owned());
            let listener = UnixListener::bind(&path)?;
            let console = Console { agent_socket: agent_socket.to_owned(), listener, path, port, signals };
            fs::set_permissions(&console.path, Permissions::from_mode(0o600)).map(|()| console)
        };
        create().or_fail("cannot create the port of an interactive job")
    }

    /// Makes a job use this console.
    pub fn assign_to(&self, spec: &mut JobSpec) {
        (spec.options.console_port, spec.options.ends_leftovers) = (Some(self.port.clone()), true);
        for name in ["TERM", "COLORTERM"] {
            let is_missing = spec.setting.env.iter().all(|(known, _)| known != name.as_bytes());
            let value = std::env::var(name).ok().filter(|_| is_missing);
            spec.setting.env.extend(value.map(|value| (name.into(), value.into_bytes())));
        }
    }

    /// Waits for a job to start, relays its streams, and returns its exit status. `report` prints a message.
    ///
    /// # Errors
    /// Fails if the agent does not answer, or the output cannot be written. The job is cancelled then.
    pub async fn attach(
        mut self,
        job: u64,
        has_terminal: bool,
        report: impl Fn(&str),
    ) -> Result<u8, Failure> {
        let job = Job { id: job.to_string(), agent_socket: self.agent_socket.clone() };
        let result = self.follow(&job, has_terminal, &report).await;
        if result.is_err() {
            job.cancel().await;
        }
        result
    }

    async fn follow(&mut self, job: &Job, has_terminal: bool, report: &impl Fn(&str)) -> Result<u8, Failure> {
        let socket = tokio::select! {
            biased;
            socket = accept_own_user(&self.listener) => socket.or_fail("cannot accept the job's connection")?,
            number = next_signal(&mut self.signals) => return Ok(job.cancel_for_signal(number, report).await),
            row = job.wait_for_start(report) => {
                let JobRow { id, state, note, code, .. } = row?;
                report(&format!("job {id} {state} before it was connected: {note}; see homing logs {id}"));
                return Ok(code.filter(|code| *code != 0).unwrap_or(ExitCode::NotStarted as u8));
            }
        };
        let mut resizes = signal(SignalKind::window_change()).or_fail("cannot install signal handlers")?;
        let mut streams =
            LocalStreams::start(socket, has_terminal).or_fail("cannot connect the job's streams")?;
        let end = loop {
            tokio::select! {
                end = &mut streams.end => break end.or_fail("cannot copy the job's output")?,
                _ = resizes.recv() => streams.on_resize(),
                number = next_signal(&mut self.signals) => {
                    // A job that is still starting cannot be signalled.
                    if number != libc::SIGINT || job.interrupt().await.is_err() {
                        drop(streams);
                        return Ok(job.cancel_for_signal(number, report).await);
                    }
                }
            }
        };
        drop(streams);
        tokio::select! {
            status = job.conclude(end, report) => status,
            number = next_signal(&mut self.signals) => Ok(job.cancel_for_signal(number, report).await),
        }
    }
}

impl Drop for Console {
    fn drop(&mut self) {
        // The user may have removed it.
        let _ = fs::remove_file(&self.path);
    }
}

/// The submitted job. Each request has a connection of its own, because it may be abandoned.
struct Job {
    id: String,
    agent_socket: PathBuf,
}

impl Job {
    async fn wait(&self) -> Result<JobRow, Failure> {
        JobClient::connect(&self.agent_socket).await?.wait_for_job(&self.id, |_| {}).await
    }

    /// Reports why the job does not start at once. Returns only if it ends.
    async fn wait_for_start(&self, report: &impl Fn(&str)) -> Result<JobRow, Failure> {
        if let Ok(ended) = timeout(SILENT_WAIT, self.wait()).await {
            return ended;
        }
        let row = JobClient::connect(&self.agent_socket).await?.find_job(&self.id).await?;
        if row.home.is_none() && row.code.is_none() {
            report(&format!("job {} is waiting: {}; Ctrl-C cancels it", row.id, row.note));
        }
        self.wait().await
    }

    /// Returns the exit status once the streams have ended.
    async fn conclude(&self, end: Result<(), StreamError>, report: &impl Fn(&str)) -> Result<u8, Failure> {
        let row = match end {
            Ok(()) => self.wait().await?,
            Err(StreamError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Ok(self.cancel_for_signal(libc::SIGPIPE, &|_: &str| {}).await);
            }
            Err(StreamError::Output(error)) => return Err(error).or_fail("cannot write the job's output"),
            Err(StreamError::Connection(error)) => match timeout(END_REPORT_TIMEOUT, self.wait()).await {
                Ok(Ok(row)) if row.code != Some(0) => row,
                _ => {
                    self.cancel().await;
                    report(&format!(
                        "the connection to job {} was lost, so output may be missing: {error}",
                        self.id
                    ));
                    return Ok(u8::try_from(JOB_LOST_STATUS).unwrap_or(1));
                }
            },
        };
        if row.end_cause.as_deref() != Some("exit") {
            report(&format!("job {} {}: {}", row.id, row.state, row.note));
        }
        Ok(row.code.unwrap_or(1))
    }

    async fn interrupt(&self) -> Result<(), Failure> {
        let request = JobRequest::Kill { job: self.id.clone(), signal: libc::SIGINT };
        JobClient::connect(&self.agent_socket).await?.request_once(&request).await.map(drop)
    }

    /// Cancels the job if that is possible. Otherwise it ends when it finds this command gone.
    async fn cancel(&self) {
        let request = JobRequest::Cancel { job: self.id.clone() };
        let cancel = async { JobClient::connect(&self.agent_socket).await?.request_once(&request).await };
        let _ = timeout(CANCEL_TIMEOUT, cancel).await;
    }

    /// Cancels the job, and returns the status of a command that this signal has ended.
    async fn cancel_for_signal(&self, number: i32, report: &impl Fn(&str)) -> u8 {
        self.cancel().await;
        report(&format!("cancelled job {}", self.id));
        u8::try_from(128 + number).unwrap_or(u8::MAX)
    }
}

async fn next_signal(signals: &mut [(i32, Signal)]) -> i32 {
    let index = select_all(signals.iter_mut().map(|(_, stream)| Box::pin(stream.recv()))).await.1;
    signals[index].0
}

/// The socket had the mode of the umask for a moment.
async fn accept_own_user(listener: &UnixListener) -> io::Result<UnixStream> {
    loop {
        let (socket, _) = listener.accept().await?;
        if socket.peer_cred()?.uid() == geteuid().as_raw() {
            let socket = socket.into_std()?;
            return socket.set_nonblocking(false).map(|()| socket);
        }
    }
}

/// Removes the ports of clients that were killed.
fn remove_stale_ports(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid =
            name.to_str().and_then(|name| name.strip_prefix(PORT_PREFIX)?.split_once('-')?.0.parse().ok());
        if pid
            .filter(|pid| *pid > 0)
            .and_then(Pid::from_raw)
            .is_some_and(|pid| test_kill_process(pid).is_err())
        {
            // Another client may have been faster.
            let _ = fs::remove_file(entry.path());
        }
    }
}

const PORT_PREFIX: &str = "console-";

/// How long a job may take to start before the user learns why it waits.
const SILENT_WAIT: Duration = Duration::from_secs(1);

/// How long the queue may take to learn why a job's connection has ended.
const END_REPORT_TIMEOUT: Duration = Duration::from_secs(15);

const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
