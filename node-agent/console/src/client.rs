//! The submitting command's side of an interactive job. The job lasts no longer than this command.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::queue::JobSpec;
use futures::future::select_all;
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::jobs::JobRow;
use protocol::api::port_directory;
use rustix::process::{Pid, geteuid, test_kill_process};
use rustix::rand::{GetRandomFlags, getrandom};
use tokio::net::UnixListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use crate::job::Job;
use crate::local_streams::LocalStreams;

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

/// How a job is connected to this command.
#[derive(Clone, Copy, Debug)]
pub struct Attachment {
    /// Whether the program gets a terminal, to which this one passes all keys.
    pub has_terminal: bool,
    /// Whether the program gets this command's standard input, or an empty one.
    pub reads_input: bool,
    /// How long to wait for the job's start.
    pub start_timeout: Option<Duration>,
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
        (spec.options.console_port, spec.options.follows_slurm) = (Some(self.port.clone()), true);
        for name in ["TERM", "COLORTERM"] {
            let is_missing = spec.setting.env.iter().all(|(known, _)| known != name.as_bytes());
            let value = std::env::var(name).ok().filter(|_| is_missing);
            spec.setting.env.extend(value.map(|value| (name.into(), value.into_bytes())));
        }
    }

    /// Waits for a job to start, relays its streams, and returns its exit status. `report` prints a message.
    ///
    /// # Errors
    /// Fails if the agent does not answer, a stream fails, or the job does not start in time. The job is cancelled then.
    pub async fn attach(
        mut self,
        job: u64,
        attachment: Attachment,
        report: impl Fn(&str),
    ) -> Result<u8, Failure> {
        let job = Job { id: job.to_string(), agent_socket: self.agent_socket.clone() };
        let result = self.follow(&job, attachment, &report).await;
        if result.is_err() {
            job.cancel().await;
        }
        result
    }

    async fn follow(
        &mut self,
        job: &Job,
        attachment: Attachment,
        report: &impl Fn(&str),
    ) -> Result<u8, Failure> {
        let accepted =
            timeout(attachment.start_timeout.unwrap_or(Duration::MAX), accept_own_user(&self.listener));
        let socket = tokio::select! {
            biased;
            socket = accepted => socket.map_err(|_| job.not_started_in_time())?.or_fail("cannot accept the job's connection")?,
            number = next_signal(&mut self.signals) => return Ok(job.cancel_for_signal(number, report).await),
            row = job.wait_for_start(report) => {
                let JobRow { id, state, note, code, .. } = row?;
                report(&format!("job {id} {state} before it was connected: {note}; see homing logs {id}"));
                return Ok(code.filter(|code| *code != 0).unwrap_or(ExitCode::NotStarted as u8));
            }
        };
        let mut resizes = signal(SignalKind::window_change()).or_fail("cannot install signal handlers")?;
        let mut streams =
            LocalStreams::start(socket, attachment).or_fail("cannot connect the job's streams")?;
        let mut is_home_silent = false;
        let end = loop {
            tokio::select! {
                Some(end) = streams.end.recv() => break end,
                _ = resizes.recv() => streams.on_resize(),
                () = job.wait_for_home_silence(!is_home_silent) => {
                    is_home_silent = !is_home_silent;
                    streams.pass_all_keys(!is_home_silent);
                    if is_home_silent {
                        report(&format!("the home of job {} does not answer; wait for it, or cancel with Ctrl-C", job.id));
                    }
                }
                number = next_signal(&mut self.signals) => {
                    // A job that is still starting cannot be signalled.
                    if number != libc::SIGINT || is_home_silent || job.interrupt().await.is_err() {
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
