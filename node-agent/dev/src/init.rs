//! The first process of a node: the hidden verb `node-init`.
//!
//! There are two processes. The *holder* creates the namespaces and waits. The *init* is PID 1 in them: it sets up the
//! node, starts its command, adopts and reaps orphans, and sends the node's name to TCP clients. When the pipe from the
//! process that started the node closes, the init exits, and the kernel kills every process in its PID namespace. In a
//! container, the engine has created the namespaces, so there is only the init.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use machine::exit::{ExitCode, Failure, error_chain};
use machine::interface;
use machine::sys::namespaces::{self, Flags, NamespaceError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::pipe;
use tokio::net::{TcpListener, TcpStream};
use tokio::signal::unix::{SignalKind, signal};

use super::root;
use super::spec::{CommandSpec, InitReport, Isolation, NODE_INTERFACE, NodeSpec};
use machine::exit::OrFail;

/// Runs the verb `node-init` with `spec` as its argument. Errors are sent to the parent process as
/// [`InitReport::Failed`].
///
/// Must be called before the process has a second thread.
#[must_use]
pub fn main(spec: &str) -> ExitCode {
    exit_code_reporting_error(start_node(spec))
}

fn start_node(spec: &str) -> Result<ExitCode, Box<dyn Error>> {
    let spec: NodeSpec =
        serde_json::from_str(spec).or_fail("the argument of node-init is not a node specification")?;
    if let Isolation::Namespaces { clock_ahead_s } = spec.isolation {
        return run_namespace_holder(&spec, clock_ahead_s);
    }
    send_init_report(&InitReport::Created { init: std::process::id() });
    run_init(&spec)
}

/// Creates the node's namespaces, forks its init process into them, and waits for that process to exit.
fn run_namespace_holder(spec: &NodeSpec, clock_ahead_s: i64) -> Result<ExitCode, Box<dyn Error>> {
    let flags = Flags::NET | Flags::MOUNT | Flags::UTS | Flags::IPC | Flags::PID | Flags::TIME;
    namespaces::unshare(flags)?;
    namespaces::set_clock_offsets(clock_ahead_s, clock_ahead_s)?;
    let child = namespaces::fork_child(|| {
        let result = namespaces::die_with_parent().map_err(Box::from).and_then(|()| run_init(spec));
        exit_code_reporting_error(result) as i32
    })?;
    send_init_report(&InitReport::Created { init: child.get() });
    let status = namespaces::wait_child(child)?;
    Ok(if status.success() { ExitCode::Done } else { ExitCode::Failed })
}

/// Runs PID 1, which sets up the node and then serves until the process that started the node is gone.
fn run_init(spec: &NodeSpec) -> Result<ExitCode, Box<dyn Error>> {
    // The parent sends a byte once it has attached the node's network interface, unless it exits first.
    if let Ok(1) = io::stdin().read(&mut [0; 1]) {
        set_up_node(spec)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.or_fail(EVENT_LOOP_FAILED)?.block_on(serve(spec))?;
    }
    Ok(ExitCode::Done)
}

fn set_up_node(spec: &NodeSpec) -> Result<(), Box<dyn Error>> {
    if let Isolation::Namespaces { .. } = spec.isolation {
        namespaces::make_mounts_private()?;
        match &spec.root {
            Some(root) => root::build_and_enter_root(root)?,
            None => namespaces::mount("proc", Path::new("/proc"), "")?,
        }
        spec.binds.iter().try_for_each(|(from, at)| namespaces::bind_mount(from, at))?;
        namespaces::sethostname(&spec.name)?;
    } else if let Some(root) = &spec.root {
        root::build_and_enter_root(root)?;
    }
    for file in &spec.files {
        fs::write(&file.path, &file.text).or_fail(format!("cannot write {}", file.path.display()))?;
    }
    interface::configure("lo", None)?;
    Ok(interface::configure(NODE_INTERFACE, Some(spec.address))?)
}

async fn serve(spec: &NodeSpec) -> Result<(), Box<dyn Error>> {
    let parent_pipe = io::stdin().as_fd().try_clone_to_owned().or_fail(EVENT_LOOP_FAILED)?;
    let mut parent_pipe = pipe::Receiver::from_owned_fd(parent_pipe).or_fail(EVENT_LOOP_FAILED)?;
    let mut children = signal(SignalKind::child()).or_fail(EVENT_LOOP_FAILED)?;
    let name_listener = match spec.name_port {
        Some(port) => Some(listen(port).await?),
        None => None,
    };
    let start = |command| start_command(command).or_fail(format!("cannot start {}", command.args.join(" ")));
    let command = spec.command.as_ref().map(start).transpose()?;
    send_init_report(&InitReport::Ready);
    let mut ignored = [0; 16];
    loop {
        tokio::select! {
            read = parent_pipe.read(&mut ignored) => if !matches!(read, Ok(1..)) { return Ok(()) },
            _ = children.recv() => reap_children(command)?,
            // Ignore errors: the client may have disconnected.
            Some(mut client) = accept_node_name_query(name_listener.as_ref()) => drop(client.write_all(spec.name.as_bytes()).await),
        }
    }
}

async fn accept_node_name_query(name_listener: Option<&TcpListener>) -> Option<TcpStream> {
    name_listener?.accept().await.ok().map(|(client, _)| client)
}

async fn listen(port: u16) -> Result<TcpListener, Failure> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.or_fail(format!("cannot listen on 127.0.0.1:{port}"))
}

/// Starts the program that a dev node is to run, usually its agent, and returns its PID. It is reaped like any other
/// child.
fn start_command(command: &CommandSpec) -> io::Result<u32> {
    let log = File::options().create(true).append(true).open(&command.log)?;
    let (program, args) = command.args.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut child = Command::new(program);
    child.args(args).envs(command.env.iter().cloned()).stdin(Stdio::null());
    Ok(child.stderr(log.try_clone()?).stdout(log).spawn()?.id())
}

/// Reaps all children that have exited, and reports the exit code of the one whose PID is `command`.
fn reap_children(command: Option<u32>) -> Result<(), NamespaceError> {
    while let Some((pid, status)) = namespaces::reap_child()? {
        if Some(pid.get()) == command {
            send_init_report(&InitReport::CommandEnded { code: shell_exit_code(status) });
        }
    }
    Ok(())
}

fn shell_exit_code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(1)
}

/// Sends a status message to the process that started this dev node. Errors are ignored: they mean that this process is
/// gone, so standard input is about to close.
fn send_init_report(report: &InitReport) {
    let line = serde_json::to_string(report).expect("a report always serialises to JSON") + "\n";
    let _ = io::stdout().write_all(line.as_bytes());
}

/// Returns the exit code of a result. An error is reported to the parent process first.
fn exit_code_reporting_error(result: Result<ExitCode, Box<dyn Error>>) -> ExitCode {
    let reported =
        result.inspect_err(|error| send_init_report(&InitReport::Failed { reason: error_chain(&**error) }));
    reported.unwrap_or(ExitCode::Failed)
}

const EVENT_LOOP_FAILED: &str = "cannot run the event loop of the dev node's init process";
