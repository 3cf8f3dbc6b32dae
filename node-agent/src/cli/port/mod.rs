//! `homing port`: sockets that have the same path on every node.

use std::io;
use std::path::PathBuf;

use machine::exit::{ExitCode, Failure};
use machine::{group, hurry};
use ports::relay::Settings;
use ports::servers::queue::Bounds;

use super::args::Common;
use super::{block_on, connect, print, start_logging, wait};
use crate::api::Request;
use crate::hardening;
use args::PortVerb;

pub mod args;
mod look;
mod offer;
mod talk;

pub(super) fn port(common: &Common, verb: PortVerb) -> Result<(), Failure> {
    match verb {
        PortVerb::Ls(args) => wait(common, look::list(common, args.json)),
        PortVerb::Who { port, json } => wait(common, look::who(common, port.as_deref(), json)),
        PortVerb::Dir => print(&format!("{}\n", root(common).join(own_directory(common)?).display())),
        PortVerb::Share { server, name, life } => offer::share(common, &server, &name, &life),
        PortVerb::Open { port, tcp } => offer::open(common, &port, tcp),
        PortVerb::Serve { name, at_once, life, command } => {
            offer::serve(common, &name, &life, at_once, command)
        }
        PortVerb::Queue { name, hold, memory, life } => {
            offer::queue(common, &name, &life, Bounds { messages: hold.unwrap_or(u64::MAX), bytes: memory })
        }
        PortVerb::Call { port, request } => talk::call(common, &port, request.unwrap_or_default()),
        PortVerb::Send(args) => talk::send(common, args),
        PortVerb::Recv(args) => talk::recv(common, &args),
        PortVerb::Rm { name } => offer::remove(common, &name),
    }
}

/// Becomes the relay, which nothing ends that ends its agent.
pub(super) fn relay(settings: &str) -> Result<(), Failure> {
    start_logging(false, true);
    hurry::go_as_usual();
    let run = || {
        let settings: Settings = serde_json::from_str(settings)?;
        rustix::process::setsid()?;
        hardening::of_warden()?;
        let _outliving = group::outlive_agent(&settings.records);
        ports::relay::main(&settings)
    };
    run().map_err(|error| Failure::new(ExitCode::Failed, "the relay cannot serve", error))
}

/// The directory of all homes.
fn root(common: &Common) -> PathBuf {
    let root = common.dirs().ports();
    std::path::absolute(&root).unwrap_or(root)
}

/// `HOME/USER`, or `HOME` for root.
fn own_directory(common: &Common) -> Result<PathBuf, Failure> {
    let link = root(common).join(homing_port::user_link(rustix::process::geteuid().as_raw()));
    if !link.exists() {
        // The agent gives one to whoever asks it anything.
        block_on(async {
            connect(common).await?.ask(&Request::Events { after: u64::MAX }, |_, _| {}).await
        })??;
    }
    let below_root = || {
        Ok(link
            .canonicalize()?
            .strip_prefix(root(common).canonicalize()?)
            .map_err(io::Error::other)?
            .to_owned())
    };
    below_root().map_err(|error: io::Error| {
        Failure::new(
            ExitCode::Failed,
            format!("cannot find your directory in {}", root(common).display()),
            error,
        )
        .next("give --run-dir as the agent has it; restart an agent that is older than this command")
    })
}

/// What the kernel has said of a port, with the way out.
fn failure(what: impl Into<String>, error: &io::Error) -> Failure {
    use io::ErrorKind::{
        AddrInUse, AlreadyExists, ConnectionRefused, NotFound, Other, PermissionDenied, WouldBlock,
    };
    let (code, why, next) = match error.kind() {
        Other => return Failure::new(ExitCode::Failed, what, error),
        NotFound => (ExitCode::NotFound, "there is no such port".into(), "homing port ls"),
        ConnectionRefused => (ExitCode::Failed, "nobody serves it".into(), "homing port ls"),
        PermissionDenied => {
            (ExitCode::NotAllowed, error.to_string(), "see its owner and mode: homing port ls")
        }
        AddrInUse | AlreadyExists => {
            (ExitCode::Failed, "the name is taken".into(), "choose another one, or: homing port rm NAME")
        }
        WouldBlock => {
            (ExitCode::UnderWay, "--timeout is over".into(), "the server may have done it all the same")
        }
        _ if error.raw_os_error() == Some(libc::EPROTOTYPE) => {
            (ExitCode::Failed, "it is no seqpacket port".into(), "give its path to a client of its server")
        }
        _ => (ExitCode::Failed, error.to_string(), "homing events"),
    };
    Failure::new(code, what, why).next(next)
}
