//! `homing port`: Unix sockets that have the same path on every node.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use homing_port::Listener;
use machine::exit::{ExitCode, Failure};
use machine::{cgroup, priority};
use ports::relay::RelaySettings;
use ports::servers::{self, queue::QueueLimits};
use protocol::api::port_directory;
use serde::Serialize;

use super::args::CommonArgs;
use super::{OrFail, block_on, print_report, run_verb};
use crate::output::start_bounded_logging;
use agent::hardening;
use args::PortVerb;
use publish::UserPort;

pub mod args;
mod inspect;
mod messaging;
mod publish;

/// Printed by `homing port dir`.
#[derive(Serialize)]
struct DirJson<'a> {
    /// The directory of the caller's ports.
    dir: &'a str,
}

pub(super) fn run_port_verb(common: &CommonArgs, verb: PortVerb) -> Result<(), Failure> {
    match verb {
        PortVerb::Ls(args) => run_verb(common, inspect::list_ports(common, args.json)),
        PortVerb::Who { port, json } => run_verb(common, inspect::run_who(common, port.as_deref(), json)),
        PortVerb::Dir(args) => {
            let dir = ports_root(common).join(own_ports_dir(common)?).display().to_string();
            print_report(args.json, &DirJson { dir: &dir }, format!("{dir}\n"))
        }
        PortVerb::Share { server, name, options } => {
            UserPort::new(common, &name)?.publish_server(common, &server, &options)
        }
        PortVerb::Open { port, tcp, json } => publish::forward_tcp(common, &port, tcp, json),
        PortVerb::Serve { name, max_concurrent, options, command } => {
            let serve =
                move |root: &Path, listener: &Listener| servers::command::serve(root, listener, &command);
            UserPort::new(common, &name)?.serve_on_threads(&options, max_concurrent, serve)
        }
        PortVerb::Queue { name, max_messages, memory, options } => {
            let limits = QueueLimits { messages_max: max_messages.unwrap_or(u64::MAX), bytes_max: memory };
            let serve = move |root: &Path, listener: &Listener| servers::queue::serve(root, listener, limits);
            UserPort::new(common, &name)?.serve_on_threads(&options, 1, serve)
        }
        PortVerb::Call { port, request } => messaging::run_call(common, &port, request.unwrap_or_default()),
        PortVerb::Send(args) => messaging::send_to_queue(common, args),
        PortVerb::Recv(args) => messaging::recv_from_queue(common, &args),
        PortVerb::Rm { name } => publish::remove_port(common, &name),
    }
}

/// Runs as the relay, in a separate session and cgroup so that it survives whatever terminates its agent.
pub(super) fn run_relay(settings: &str) -> Result<(), Failure> {
    start_bounded_logging();
    priority::reset();
    let run = || {
        let settings: RelaySettings = serde_json::from_str(settings)?;
        rustix::process::setsid()?;
        hardening::harden_warden()?;
        let _cgroup_guard = cgroup::leave_agent_cgroup(&settings.state_dir);
        ports::relay::main(&settings)
    };
    run().or_fail("the relay failed")
}

/// Returns the root directory of all ports, which has a subdirectory for each home.
pub(crate) fn ports_root(common: &CommonArgs) -> PathBuf {
    let root = common.dirs().ports_root();
    std::path::absolute(&root).unwrap_or(root)
}

/// Returns the caller's port directory relative to the root: `HOME/USER`, or `HOME` for root.
fn own_ports_dir(common: &CommonArgs) -> Result<PathBuf, Failure> {
    let uid = rustix::process::geteuid().as_raw();
    block_on(port_directory::find(&common.agent_socket(), &ports_root(common), uid))?
}

/// Converts an I/O error on a port into a failure with a suggested next step.
fn port_failure(what: impl Into<String>, error: &io::Error) -> Failure {
    let (text, list) = (error.to_string(), "homing port ls");
    let (code, why, next) = match error.kind() {
        ErrorKind::Other => return Failure::new(ExitCode::Failed, what, error),
        ErrorKind::NotFound => (ExitCode::NotFound, "there is no such port", list),
        ErrorKind::ConnectionRefused => (ExitCode::Failed, "no process is serving the port", list),
        ErrorKind::PermissionDenied => {
            (ExitCode::NotAllowed, &*text, "check the port's owner and mode: homing port ls")
        }
        ErrorKind::AddrInUse | ErrorKind::AlreadyExists => {
            let next = "choose another name, or remove the port: homing port rm NAME";
            (ExitCode::Failed, "the name is taken", next)
        }
        ErrorKind::WouldBlock => {
            (ExitCode::UnderWay, "--timeout has expired", "the server may have processed the request anyway")
        }
        _ if error.raw_os_error() == Some(libc::EPROTOTYPE) => {
            let next = "connect to its path with a client that is meant for its server";
            (ExitCode::Failed, "it is not a seqpacket port", next)
        }
        _ => (ExitCode::Failed, &*text, "homing events"),
    };
    Failure::new(code, what, why).with_advice(next)
}
