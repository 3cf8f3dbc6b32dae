//! Baselines for comparison: processes that exchange messages or bytes over TCP on the same machine.
//!
//! Each is this same executable, started again with [`PEER`] as its first argument.

mod bulk;
mod ping;
mod ports;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

pub(crate) use bulk::{Carrier, NAME, bulk};
pub(crate) use ping::ping_pong;
pub(crate) use ports::CERTIFICATE;

use crate::ground::Result;

/// First argument that makes this executable act as a baseline peer.
pub(crate) const PEER: &str = "peer";

/// Runs the baseline peer that the arguments select.
pub(crate) fn play(args: &[String]) -> Result<()> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        ["echo"] => ping::echo(),
        ["ping", addr, count] => ping::ping(addr.parse()?, count.parse()?),
        ["sink", carrier, ip] => bulk::sink(Carrier::parse(carrier)?, ip.parse()?),
        ["source", carrier, addr, bytes, certificate] => {
            bulk::source(Carrier::parse(carrier)?, addr.parse()?, bytes.parse()?, certificate)
        }
        _ => ports::play(&args),
    }
}

/// A peer process on the host, killed when dropped.
struct Local {
    child: Child,
    lines: BufReader<std::process::ChildStdout>,
}

impl Local {
    fn start(args: &[&str]) -> Result<Local> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.arg(PEER).args(args).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("the peer's stdout is not a pipe")?);
        Ok(Local { child, lines })
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.lines.read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // The peer may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
