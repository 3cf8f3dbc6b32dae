//! `homing port`: Unix sockets that have the same path on every node.

use std::io;
use std::path::PathBuf;

use machine::exit::{ExitCode, Failure};
use machine::{cgroup, priority};
use ports::relay::Settings;
use ports::servers::queue::QueueLimits;
use protocol::api::Request;

use super::args::Common;
use super::{block_on, connect, print, run_verb, start_logging};
use crate::hardening;
use args::PortVerb;

pub mod args;
mod inspect;
mod messaging;
mod publish;

pub(super) fn port(common: &Common, verb: PortVerb) -> Result<(), Failure> {
    match verb {
        PortVerb::Ls(args) => run_verb(common, inspect::list(common, args.json)),
        PortVerb::Who { port, json } => run_verb(common, inspect::who(common, port.as_deref(), json)),
        PortVerb::Dir => print(&format!("{}\n", root(common).join(own_directory(common)?).display())),
        PortVerb::Share { server, name, life: options } => publish::share(common, &server, &name, &options),
        PortVerb::Open { port, tcp } => publish::open(common, &port, tcp),
        PortVerb::Serve { name, at_once: max_concurrent, life: options, command } => {
            publish::serve(common, &name, &options, max_concurrent, command)
        }
        PortVerb::Queue { name, hold, memory, life: options } => publish::queue(
            common,
            &name,
            &options,
            QueueLimits { messages: hold.unwrap_or(u64::MAX), bytes: memory },
        ),
        PortVerb::Call { port, request } => messaging::call(common, &port, request.unwrap_or_default()),
        PortVerb::Send(args) => messaging::send(common, args),
        PortVerb::Recv(args) => messaging::recv(common, &args),
        PortVerb::Rm { name } => publish::remove(common, &name),
    }
}

/// Runs as the relay, in a separate session and cgroup so that it survives whatever terminates its agent.
pub(super) fn relay(settings: &str) -> Result<(), Failure> {
    start_logging(false, true);
    priority::reset();
    let run = || {
        let settings: Settings = serde_json::from_str(settings)?;
        rustix::process::setsid()?;
        hardening::harden_warden()?;
        let _cgroup_guard = cgroup::leave_agent_cgroup(&settings.records);
        ports::relay::main(&settings)
    };
    run().map_err(|error| Failure::new(ExitCode::Failed, "the relay failed", error))
}

/// Returns the root directory of all ports, which has a subdirectory for each home.
fn root(common: &Common) -> PathBuf {
    let root = common.dirs().ports();
    std::path::absolute(&root).unwrap_or(root)
}

/// Returns the caller's port directory relative to the root: `HOME/USER`, or `HOME` for root.
fn own_directory(common: &Common) -> Result<PathBuf, Failure> {
    let link = root(common).join(homing_port::user_link(rustix::process::geteuid().as_raw()));
    if !link.exists() {
        // The agent creates a user's directory on their first request of any kind.
        block_on(async {
            connect(common).await?.request(&Request::Events { after: u64::MAX }, |_, _| {}).await
        })??;
    }
    let relative_to_root = || {
        Ok(link
            .canonicalize()?
            .strip_prefix(root(common).canonicalize()?)
            .map_err(io::Error::other)?
            .to_owned())
    };
    relative_to_root().map_err(|error: io::Error| {
        Failure::new(
            ExitCode::Failed,
            format!("cannot find your port directory in {}", root(common).display()),
            error,
        )
        .next("use the same --run-dir as the agent, or restart the agent if it is older than this command")
    })
}

/// Converts an I/O error on a port into a failure with a suggested next step.
fn failure(what: impl Into<String>, error: &io::Error) -> Failure {
    use io::ErrorKind::{
        AddrInUse, AlreadyExists, ConnectionRefused, NotFound, Other, PermissionDenied, WouldBlock,
    };
    let (code, why, next) = match error.kind() {
        Other => return Failure::new(ExitCode::Failed, what, error),
        NotFound => (ExitCode::NotFound, "there is no such port".into(), "homing port ls"),
        ConnectionRefused => (ExitCode::Failed, "no process is serving the port".into(), "homing port ls"),
        PermissionDenied => {
            (ExitCode::NotAllowed, error.to_string(), "check the port's owner and mode: homing port ls")
        }
        AddrInUse | AlreadyExists => (
            ExitCode::Failed,
            "the name is taken".into(),
            "choose another name, or remove the port: homing port rm NAME",
        ),
        WouldBlock => (
            ExitCode::UnderWay,
            "--timeout has expired".into(),
            "the server may have processed the request anyway",
        ),
        _ if error.raw_os_error() == Some(libc::EPROTOTYPE) => (
            ExitCode::Failed,
            "it is not a seqpacket port".into(),
            "connect to its path with a client that is meant for its server",
        ),
        _ => (ExitCode::Failed, error.to_string(), "homing events"),
    };
    Failure::new(code, what, why).next(next)
}
