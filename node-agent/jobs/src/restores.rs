//! Lets a job's parent start the helper of each `homing restore` in the job.
//!
//! The helper is the parent of what it restores. As a child of the job's parent it puts that into the job's tree, which is
//! signalled, limited and accounted as a whole. The agent sends the helper's arguments over a socket that only root can
//! reach. The connection becomes the helper's standard input, so it closes when the helper exits.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use checkpoint::caller::HELPER_SUBCOMMAND;
use machine::losses::{ancestors, restore_socket_path};
use machine::procfs::Process;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;

/// The token of a command's socket, its PID and its user.
pub type HelperArguments = [u64; 3];

/// The socket of a job's parent. It is served until this is dropped.
#[derive(Debug)]
pub(crate) struct RestoreSocket {
    path: PathBuf,
    server: JoinHandle<()>,
}

impl RestoreSocket {
    /// Listens for `parent`, which is this process. Its umask must exclude other users.
    pub(crate) fn bind(wardens: &Path, parent: &Process) -> io::Result<RestoreSocket> {
        let path = restore_socket_path(wardens, parent);
        let listener = UnixListener::bind(&path)?;
        let server = tokio::spawn(async move {
            while let Ok((agent, _)) = listener.accept().await {
                if let Err(error) = start_helper(agent).await {
                    tracing::warn!(%error, "cannot start the helper of a restore");
                }
            }
        });
        Ok(RestoreSocket { path, server })
    }
}

impl Drop for RestoreSocket {
    fn drop(&mut self) {
        self.server.abort();
        // If this fails, the agent removes the socket later.
        let _ = fs::remove_file(&self.path);
    }
}

async fn start_helper(mut agent: UnixStream) -> io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("homing").args([HELPER_SUBCOMMAND, "restore"]).env_clear().current_dir("/");
    for _ in HelperArguments::default() {
        command.arg(agent.read_u64().await?.to_string());
    }
    let mut agent = agent.into_std()?;
    // The parent reaps it like any other child.
    command.stdin(OwnedFd::from(agent.try_clone()?)).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    io::Write::write_all(&mut agent, &[0])
}

/// Returns the socket of the job's parent that a command descends from, if there is one. This reads `/proc`.
#[must_use]
pub fn find_socket(wardens: &Path, command: &Process) -> Option<PathBuf> {
    ancestors(command).map(|ancestor| restore_socket_path(wardens, &ancestor)).find(|path| path.exists())
}

/// Asks a job's parent to start a helper. Returns a future that completes when the helper has exited.
///
/// # Errors
/// Fails if the job has ended, or its parent cannot fork.
pub async fn request_helper(
    socket: &Path,
    arguments: HelperArguments,
) -> io::Result<impl Future<Output = ()> + use<>> {
    let mut parent = UnixStream::connect(socket).await?;
    parent.write_all(arguments.map(u64::to_be_bytes).as_flattened()).await?;
    parent.read_u8().await.map_err(|_| io::Error::other("the job's parent cannot start the helper"))?;
    Ok(async move { drop(parent.read_u8().await) })
}
