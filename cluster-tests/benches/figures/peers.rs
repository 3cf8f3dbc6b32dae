//! Baselines for comparison: processes that exchange messages or bytes over TCP on the same machine.
//!
//! Each is this same executable, started again with [`PEER`] as its first argument.

mod bulk;
mod ping;
mod ports;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

pub(crate) use bulk::{BulkTransport, TLS_SERVER_NAME, bulk};
pub(crate) use ping::ping_pong;
pub(crate) use ports::CERTIFICATE;

use crate::fixture::Result;

/// First argument that makes this executable act as a baseline peer.
pub(crate) const PEER: &str = "peer";

/// Runs the baseline peer that the arguments select.
pub(crate) fn run_peer(args: &[String]) -> Result<()> {
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    match args[..] {
        ["echo"] => ping::echo(),
        ["ping", addr, count] => ping::ping(addr.parse()?, count.parse()?),
        ["sink", carrier, ip] => bulk::sink(BulkTransport::parse(carrier)?, ip.parse()?),
        ["source", carrier, addr, bytes, certificate] => {
            bulk::source(BulkTransport::parse(carrier)?, addr.parse()?, bytes.parse()?, certificate)
        }
        _ => ports::run_peer(&args),
    }
}

/// A peer process on the host, killed when dropped.
struct LocalPeer {
    child: Child,
    lines: BufReader<std::process::ChildStdout>,
}

impl LocalPeer {
    fn start(args: &[&str]) -> Result<LocalPeer> {
        let mut command = Command::new(std::env::current_exe()?);
        let mut child = command.arg(PEER).args(args).stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("the peer's stdout is not a pipe")?);
        Ok(LocalPeer { child, lines })
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        self.lines.read_line(&mut line)?;
        Ok(line.trim().to_owned())
    }
}

impl Drop for LocalPeer {
    fn drop(&mut self) {
        // The peer may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
