//! The daemon: the process that owns the nodes of `homing dev`. It runs as the hidden verb `dev-keeper`.
//!
//! The nodes, and the bodies on them, depend on pipes and threads of the process that created them. That process is
//! therefore not the command in the user's terminal (the *frontend*), but a process in its own session, which is not
//! affected by Ctrl-C or by `kill -9` of the frontend:
//!
//! - The frontend starts the daemon with one end of a socket pair as its standard input, and controls the nodes while
//!   that connection is open. [`ToDaemon::Stop`] brings every process home and stops everything.
//! - If the frontend dies without sending `Stop`, the daemon changes nothing, and bodies keep running. The next
//!   frontend finds the daemon's socket, receives [`FromDaemon::Orphaned`], and sends `Stop`.
//! - If the daemon itself is killed, the nodes and the bodies on them end immediately. The next daemon terminates the
//!   first node's agent and wardens.

use std::error::Error;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::interval;

use super::cluster::Cluster;
use super::paths::{DevPaths, FIRST_NODE};
use frontend::CliConnection;
use machine::exit::OrFail;
use protocol::{FromDaemon, ToDaemon};

mod frontend;
pub mod protocol;
mod recall;

/// Runs the daemon of `homing dev`: creates `count` nodes and keeps them running until it is asked to stop.
///
/// Errors are sent to the frontend, so standard error is not needed.
pub async fn run(paths: &DevPaths, count: u8, balance: bool) -> ExitCode {
    let Ok(frontend) = stdin_connection().and_then(CliConnection::new) else { return ExitCode::Failed };
    match DevClusterDaemon::start(paths, count, balance).await {
        Ok(daemon) => {
            frontend.send(FromDaemon::Ready);
            daemon.serve(paths, frontend).await;
            ExitCode::Done
        }
        Err(error) => {
            let what = "cannot create the nodes on this machine";
            let failure = Failure::from_error(ExitCode::Failed, what, &*error).with_advice("homing doctor");
            frontend.send_and_close(FromDaemon::Failed(failure)).await;
            ExitCode::Failed
        }
    }
}

/// The background process of `homing dev`: its running nodes, and the socket and signal that can stop them.
struct DevClusterDaemon {
    cluster: Cluster,
    listener: UnixListener,
    sigterm: Signal,
}

impl DevClusterDaemon {
    async fn start(paths: &DevPaths, count: u8, balance: bool) -> Result<DevClusterDaemon, Box<dyn Error>> {
        rustix::process::setsid().or_fail("cannot leave the terminal's session")?;
        let program = std::env::current_exe().or_fail("cannot find the homing program")?;
        let sigterm = signal(SignalKind::terminate()).or_fail("cannot run the dev daemon's event loop")?;
        let mut cluster = Cluster::start(&program, paths, count, balance)?;
        cluster.wait_until_ready().await?;
        let listener = listen(&paths.daemon_socket()).or_fail("cannot listen for the next `homing dev`")?;
        Ok(DevClusterDaemon { cluster, listener, sigterm })
    }

    /// Serves `homing dev` commands until a request to stop or SIGTERM arrives, then brings all processes home and
    /// stops the nodes.
    async fn serve(mut self, paths: &DevPaths, frontend: CliConnection) {
        let mut frontend = Some(frontend);
        let mut ticker = interval(Duration::from_secs(1));
        loop {
            tokio::select! {
                request = next_request(frontend.as_mut()) => match request {
                    Some(ToDaemon::Stop) => break,
                    Some(ToDaemon::CutPower(node)) => {
                        self.cluster.cut_power(&node);
                        frontend.iter().for_each(|frontend| frontend.send(FromDaemon::PowerCut));
                    }
                    None => frontend = None,
                },
                Ok((stream, _)) = self.listener.accept() => {
                    // This fails only if the new frontend has already disconnected.
                    let Ok(new_frontend) = CliConnection::new(stream) else { continue };
                    match &frontend {
                        Some(current) => new_frontend.send(FromDaemon::InUse { pid: current.pid }),
                        None => frontend.insert(new_frontend).send(FromDaemon::Orphaned),
                    }
                }
                _ = ticker.tick() => for text in self.cluster.take_agent_exit_messages() {
                    send_notice(frontend.as_ref(), text);
                },
                _ = self.sigterm.recv() => break,
            }
        }
        let wardens = paths.node_dirs(FIRST_NODE).wardens_dir();
        recall::recall_all_families(&wardens, |text| send_notice(frontend.as_ref(), text)).await;
        // Release everything before sending `Stopped`: its receiver may start the next daemon immediately.
        drop(self);
        if let Some(frontend) = frontend {
            frontend.send_and_close(FromDaemon::Stopped).await;
        }
    }
}

async fn next_request(frontend: Option<&mut CliConnection>) -> Option<ToDaemon> {
    match frontend {
        Some(frontend) => frontend.recv().await,
        None => std::future::pending().await,
    }
}

fn send_notice(frontend: Option<&CliConnection>, text: String) {
    frontend.inspect(|frontend| frontend.send(FromDaemon::Notice(text)));
}

/// Returns the connection to the `homing dev` command that started this daemon, which is its standard input.
fn stdin_connection() -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    UnixStream::from_std(socket)
}

/// Binds the daemon's socket, accessible only to root, since any client can stop all nodes.
fn listen(socket: &Path) -> io::Result<UnixListener> {
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// The hidden subcommand of `homing` that runs the daemon of `homing dev`.
pub const DEV_DAEMON_VERB: &str = "dev-keeper";
