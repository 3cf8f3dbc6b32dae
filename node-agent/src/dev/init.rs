//! The first process of a node: the hidden verb `node-init`.
//!
//! There are two processes. The *holder* creates the namespaces and waits. The *init* is PID 1 in them: it sets up the
//! node, starts its command, adopts and reaps orphans, and sends the node's name to TCP clients. When the pipe from the
//! process that started the node closes, the init exits, and the kernel kills every process in its PID namespace. In a
//! container, the engine has created the namespaces, so there is only the init.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

use machine::exit::{ExitCode, error_chain};
use machine::interface::{self, InterfaceError};
use machine::sys::namespaces::{self, Flags, NamespaceError};
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use super::root::{self, RootError};
use super::spec::{CommandSpec, Isolation, NODE_INTERFACE, NodeSpec, Report};

/// Runs the verb with `spec` as its argument. Errors are sent to the parent process as [`Report::Failed`].
///
/// Must be called before the process has a second thread.
#[must_use]
pub fn main(spec: &str) -> ExitCode {
    let result = match serde_json::from_str::<NodeSpec>(spec) {
        Ok(spec) => match spec.walls {
            Isolation::Namespaces { clock_ahead_s } => run_namespace_holder(&spec, clock_ahead_s),
            Isolation::Container => {
                report(&Report::Created { init: std::process::id() });
                Ok(init(&spec))
            }
        },
        Err(error) => Err(InitError::Spec(error)),
    };
    result.unwrap_or_else(|error| fail(&error))
}

/// Runs the holder, which creates the namespaces and waits for the init in them.
fn run_namespace_holder(spec: &NodeSpec, clock_ahead_s: i64) -> Result<ExitCode, InitError> {
    let flags = Flags::NET | Flags::MOUNT | Flags::UTS | Flags::IPC | Flags::PID | Flags::TIME;
    namespaces::unshare(flags)?;
    namespaces::set_clock_offsets(clock_ahead_s, clock_ahead_s)?;
    let child = namespaces::fork_child(|| {
        let code = namespaces::die_with_parent().map_or_else(|error| fail(&error.into()), |()| init(spec));
        code as i32
    })?;
    report(&Report::Created { init: child.get() });
    let status = namespaces::wait_child(child)?;
    Ok(if status.success() { ExitCode::Done } else { ExitCode::Failed })
}

/// Runs PID 1, which sets up the node and then serves until the process that started the node is gone.
fn init(spec: &NodeSpec) -> ExitCode {
    if !wait_for_link() {
        return ExitCode::Done;
    }
    let served = set_up_node(spec).and_then(|()| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(InitError::EventLoop)?.block_on(serve(spec))
    });
    served.map_or_else(|error| fail(&error), |()| ExitCode::Done)
}

/// Waits until the parent has attached the node's network interface. Returns false if the parent exits first.
fn wait_for_link() -> bool {
    matches!(io::stdin().read(&mut [0; 1]), Ok(1))
}

fn set_up_node(spec: &NodeSpec) -> Result<(), InitError> {
    if let Isolation::Namespaces { .. } = spec.walls {
        namespaces::make_mounts_private()?;
        match &spec.root {
            Some(root) => root::enter(root)?,
            None => namespaces::mount("proc", Path::new("/proc"), "")?,
        }
        spec.binds.iter().try_for_each(|(from, at)| namespaces::bind(from, at))?;
        namespaces::sethostname(&spec.name)?;
    }
    for file in &spec.files {
        fs::write(&file.path, &file.text)
            .map_err(|source| InitError::File { path: file.path.clone(), source })?;
    }
    interface::configure("lo", None)?;
    Ok(interface::configure(NODE_INTERFACE, Some(spec.address))?)
}

async fn serve(spec: &NodeSpec) -> Result<(), InitError> {
    let parent_pipe = io::stdin().as_fd().try_clone_to_owned().map_err(InitError::EventLoop)?;
    let mut parent_pipe = pipe::Receiver::from_owned_fd(parent_pipe).map_err(InitError::EventLoop)?;
    let mut children = signal(SignalKind::child()).map_err(InitError::EventLoop)?;
    let name_listener = match spec.name_port {
        Some(port) => Some(listen(port).await?),
        None => None,
    };
    let command = spec.command.as_ref().map(start_command).transpose()?;
    report(&Report::Ready);
    let mut ignored = [0; 16];
    loop {
        tokio::select! {
            read = parent_pipe.read(&mut ignored) => if !matches!(read, Ok(1..)) { return Ok(()) },
            _ = children.recv() => reap(command)?,
            // Ignore errors: the client may have disconnected.
            Some(mut client) = accept(name_listener.as_ref()) => drop(client.write_all(spec.name.as_bytes()).await),
        }
    }
}

async fn accept(name_listener: Option<&TcpListener>) -> Option<TcpStream> {
    name_listener?.accept().await.ok().map(|(client, _)| client)
}

async fn listen(port: u16) -> Result<TcpListener, InitError> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(|source| InitError::Listen { port, source })
}

/// Starts the command and returns its PID. It is reaped like any other child.
fn start_command(command: &CommandSpec) -> Result<u32, InitError> {
    let failed = |source| InitError::Start { command: command.args.join(" "), source };
    let log = OpenOptions::new().create(true).append(true).open(&command.log).map_err(failed)?;
    let (program, args) =
        command.args.split_first().ok_or_else(|| failed(io::ErrorKind::InvalidInput.into()))?;
    let stderr: File = log.try_clone().map_err(failed)?;
    let mut child = Command::new(program);
    child.args(args).envs(command.env.iter().cloned()).stdin(Stdio::null()).stdout(log).stderr(stderr);
    Ok(child.spawn().map_err(failed)?.id())
}

fn reap(command: Option<u32>) -> Result<(), InitError> {
    while let Some((pid, status)) = namespaces::reap()? {
        if Some(pid.get()) == command {
            report(&Report::CommandEnded { code: shell_exit_code(status) });
        }
    }
    Ok(())
}

fn shell_exit_code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

/// Sends a report to the parent. Errors are ignored: they mean that the parent is gone, so standard input is about to
/// close.
fn report(report: &Report) {
    let mut line = serde_json::to_string(report).expect("a report has only strings and numbers");
    line.push('\n');
    let _ = io::stdout().write_all(line.as_bytes());
}

fn fail(error: &InitError) -> ExitCode {
    report(&Report::Failed { reason: error_chain(error) });
    ExitCode::Failed
}

/// A failure to create the node. It is sent to the parent as text.
#[derive(Debug, Error)]
enum InitError {
    #[error("the argument of node-init is not a node specification")]
    Spec(#[source] serde_json::Error),
    #[error(transparent)]
    Namespace(#[from] NamespaceError),
    #[error(transparent)]
    Root(#[from] RootError),
    #[error("cannot write {path}")]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Interface(#[from] InterfaceError),
    #[error("cannot listen on 127.0.0.1:{port}")]
    Listen { port: u16, source: io::Error },
    #[error("cannot start {command}")]
    Start { command: String, source: io::Error },
    #[error("cannot run the node's event loop")]
    EventLoop(#[source] io::Error),
}
