//! The connection from the frontend, which is the `homing dev` command in the user's terminal, to the daemon,
//! the process that owns the dev nodes.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use transport::frame::Writer;

use super::daemon::DEV_DAEMON_VERB;
use super::daemon::protocol::{FromDaemon, ToDaemon, spawn_receiver};
use super::paths::DevPaths;
use machine::exit::OrFail;

/// A connection that controls the dev nodes. If it is dropped, the nodes keep running until the next `homing dev` stops
/// them.
#[derive(Debug)]
pub struct DaemonClient {
    messages: mpsc::Receiver<FromDaemon>,
    writer: Writer<OwnedWriteHalf>,
    /// The daemon process, if this process started it.
    child: Option<Child>,
}

/// A request to cut the power of a node.
#[derive(Debug)]
pub struct PowerCutRequest {
    pub(crate) node: String,
    /// The channel that reports that the node is gone.
    pub(crate) done: oneshot::Sender<()>,
}

impl DaemonClient {
    /// Starts a daemon that creates `count` nodes. Its first message reports whether that succeeded.
    ///
    /// # Errors
    /// When the daemon cannot be started.
    pub fn start(program: &Path, paths: &DevPaths, count: u8, balance: bool) -> Result<Self, Failure> {
        let what = "cannot start the process that supervises the nodes";
        let (frontend_end, daemon_end) = StdUnixStream::pair().or_fail(what)?;
        frontend_end.set_nonblocking(true).or_fail(what)?;
        let mut command = Command::new(program);
        command.args([DEV_DAEMON_VERB, "--nodes", &count.to_string()]);
        command.args(balance.then_some("--balance"));
        command.arg("--run-dir").arg(&paths.run_dir).arg("--socket").arg(&paths.first_agent_socket);
        command.current_dir("/").stdin(OwnedFd::from(daemon_end)).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn().or_fail(what)?;
        let stream = UnixStream::from_std(frontend_end).or_fail(what)?;
        Ok(DaemonClient { child: Some(child), ..DaemonClient::new(stream) })
    }

    /// Takes over the daemon of a `homing dev` command that has died. Returns `None` if no daemon is running.
    ///
    /// # Errors
    /// If another `homing dev` controls the nodes, or the daemon does not reply.
    pub async fn take_over(paths: &DevPaths) -> Result<Option<DaemonClient>, Failure> {
        let Ok(stream) = UnixStream::connect(paths.daemon_socket()).await else { return Ok(None) };
        let mut client = DaemonClient::new(stream);
        let what = "cannot start nodes on this machine";
        match timeout(CLUSTER_STOP_TIMEOUT, client.recv()).await {
            Ok(Some(FromDaemon::Orphaned)) => Ok(Some(client)),
            Ok(Some(FromDaemon::InUse { pid })) => {
                let why = format!("`homing dev` is already running, as process {pid}");
                let next = format!("use its nodes (homing nodes), or stop it first (kill {pid})");
                Err(Failure::new(ExitCode::Failed, what, why).with_advice(next))
            }
            // The daemon was shutting down and has now exited.
            Ok(_) => Ok(None),
            Err(_) => {
                let supervisor = "the supervisor process of a previous `homing dev`";
                let why = format!("{supervisor} has not replied for {} s", CLUSTER_STOP_TIMEOUT.as_secs());
                let next = "find that process with `ps -C homing`, and kill it";
                Err(Failure::new(ExitCode::Failed, what, why).with_advice(next))
            }
        }
    }

    /// Receives the daemon's next message, or `None` once it has exited. This method is cancel safe.
    pub async fn recv(&mut self) -> Option<FromDaemon> {
        self.messages.recv().await
    }

    /// Passes the daemon's notices to `on_notice`, and has it execute `power_cuts`. Returns only if the daemon exits.
    pub async fn relay(
        &mut self,
        mut power_cuts: mpsc::Receiver<PowerCutRequest>,
        mut on_notice: impl FnMut(String),
    ) {
        let mut awaited = None;
        loop {
            tokio::select! {
                message = self.messages.recv() => match message {
                    Some(FromDaemon::Notice(text)) => on_notice(text),
                    // The requester may have given up.
                    Some(FromDaemon::PowerCut) => drop(awaited.take().map(|done: oneshot::Sender<()>| done.send(()))),
                    Some(_) => {}
                    None => return,
                },
                Some(PowerCutRequest { node, done }) = power_cuts.recv() => {
                    awaited = Some(done);
                    // If the daemon is gone, its messages end.
                    let _ = self.writer.send(&ToDaemon::CutPower(node), &[]).await;
                }
            }
        }
    }

    /// Asks the daemon to bring every process home and stop all nodes. Its progress messages are passed to
    /// `on_message`.
    ///
    /// # Errors
    /// If the daemon dies or does not finish in time.
    pub async fn stop(mut self, mut on_message: impl FnMut(&str)) -> Result<(), Failure> {
        let what = "cannot stop the nodes";
        let stopping = async {
            // If the daemon is gone, `recv` below returns `None`.
            let _ = self.writer.send(&ToDaemon::Stop, &[]).await;
            loop {
                match self.recv().await {
                    Some(FromDaemon::Notice(text)) => on_message(&text),
                    Some(FromDaemon::Stopped) => return Ok(()),
                    Some(_) => {}
                    None => return Err(daemon_died_failure(what)),
                }
            }
        };
        let stopped = timeout(CLUSTER_STOP_TIMEOUT, stopping).await.unwrap_or_else(|_| {
            let why = format!("the nodes are still running after {} s", CLUSTER_STOP_TIMEOUT.as_secs());
            Err(Failure::new(ExitCode::UnderWay, what, why)
                .with_advice("they may still stop; the next `homing dev` checks"))
        });
        if let Some(mut child) = self.child.filter(|_| stopped.is_ok()) {
            // The daemon exits right after its last message, so this does not block.
            let _ = child.wait();
        }
        stopped
    }

    fn new(stream: UnixStream) -> DaemonClient {
        let (reader, writer) = stream.into_split();
        let messages = spawn_receiver(reader, QUEUED_MESSAGES_MAX);
        DaemonClient { messages, writer: Writer::new(writer), child: None }
    }
}

/// Builds the error to show when the daemon of `homing dev` has died. `what` names the operation that failed.
#[must_use]
pub fn daemon_died_failure(what: &str) -> Failure {
    let why = "the process that keeps the nodes has exited, which also stopped the nodes";
    Failure::new(ExitCode::Failed, what, why)
        .with_advice("start `homing dev` again: it removes the leftovers")
}

/// Capacity of the queue of messages from the daemon. When it is full, further ones wait in the socket.
const QUEUED_MESSAGES_MAX: usize = 64;

/// Timeout for stopping the nodes. It is longer than all of the daemon's own shutdown timeouts together.
const CLUSTER_STOP_TIMEOUT: Duration = Duration::from_secs(60);
