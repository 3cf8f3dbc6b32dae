//! This node's network addresses: the one on which its agent listens, the one that it advertises, and what happens when
//! the machine's address changes.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use machine::address::{self, is_here};
use machine::config::{NodeFile, write_json};
use tokio::net::UnixListener;
use tokio::time::sleep;
use transport::endpoint::{AgentEndpoint, EndpointError};
use tui::model::EventLevel;

use super::Node;
use crate::agent::log::Notice;
use crate::agent::{AgentError, local};

/// The configured addresses of this node, and whether the machine still has them.
#[derive(Debug)]
pub(in crate::agent) struct Reach {
    node: NodeFile,
    /// Whether the machine currently lacks the configured address.
    is_lost: bool,
    looked: Instant,
}

impl Reach {
    pub(in crate::agent) fn new(node: NodeFile) -> Reach {
        Reach { node, is_lost: false, looked: Instant::now() }
    }

    /// Returns further addresses at which the node may be reachable, besides the advertised one.
    pub(in crate::agent) fn others(&self) -> Vec<SocketAddr> {
        let (told, port) = (self.node.told(), self.node.listen.port());
        let all = if self.node.everywhere { address::outside() } else { vec![self.node.listen.ip()] };
        all.into_iter().map(|ip| (ip, port).into()).filter(|addr| *addr != told).take(OTHERS_MAX).collect()
    }
}

/// Updates the saved addresses from the command line, and from address changes since the last start.
pub(in crate::agent) fn renew(
    node: &mut NodeFile,
    listen: Option<SocketAddr>,
    announce: Option<SocketAddr>,
    towards: Option<IpAddr>,
) {
    if let Some(listen) = listen {
        (node.listen, node.announce, node.everywhere) = (listen, None, false);
    }
    node.announce = announce.or(node.announce);
    if node.everywhere
        && !is_here(node.listen.ip())
        && let Ok(ip) = address::own(towards)
    {
        node.listen.set_ip(ip);
    }
}

/// Binds the agent's local socket and its UDP endpoint. If the machine does not have its IP address yet, waits for it,
/// and keeps the local socket closed until then.
pub(in crate::agent) async fn open(
    node: &NodeFile,
    socket: &Path,
    bind: impl Fn(SocketAddr) -> Result<AgentEndpoint, EndpointError>,
) -> Result<(UnixListener, AgentEndpoint), AgentError> {
    let mut told: Option<Instant> = None;
    loop {
        let door = local::bind(socket).await?;
        let bound = match (node.everywhere, node.listen.port()) {
            // One IPv6 socket serves both address families, if the kernel supports IPv6.
            (true, port) => bind((Ipv6Addr::UNSPECIFIED, port).into()).or_else(|error| match error {
                EndpointError::Bind { ref source, .. } if source.kind() != ErrorKind::AddrInUse => {
                    bind((Ipv4Addr::UNSPECIFIED, port).into())
                }
                error => Err(error),
            }),
            (false, _) => bind(node.listen),
        };
        match bound {
            Ok(endpoint) => return Ok((door, endpoint)),
            Err(EndpointError::Bind { source, .. }) if source.kind() == ErrorKind::AddrNotAvailable => {}
            Err(source) => return Err(AgentError::Listen { addr: node.listen, source }),
        }
        drop(door);
        // A failure is harmless, because the next bind also removes a stale socket.
        let _ = std::fs::remove_file(socket);
        if told.is_none_or(|told| told.elapsed() >= TELL_AGAIN) {
            told = Some(Instant::now());
            let (name, ip) = (&node.name, node.listen.ip());
            tracing::warn!(
                "this machine does not have the address {ip} yet; {name} is waiting for it. If the address has changed: homing agent --listen IP"
            );
        }
        sleep(LOOK).await;
    }
}

impl Node {
    /// Detects that the machine has lost or changed its advertised address. `towards` returns the address of a peer, to
    /// choose the route. Returns a notice for the event log, and the node's new address if it has changed.
    pub(in crate::agent) fn look_after_address(
        &mut self,
        towards: impl FnOnce() -> Option<IpAddr>,
    ) -> Option<(Notice, Option<IpAddr>)> {
        if self.reach.looked.elapsed() < LOOK {
            return None;
        }
        self.reach.looked = Instant::now();
        let (ip, name) = (self.reach.node.listen.ip(), &self.me.name);
        let is_lost = !is_here(ip);
        if is_lost
            && self.reach.node.everywhere
            && let Ok(next) = address::own(towards())
        {
            let text = format!("{name} has a new address: {next}");
            self.move_to(next);
            return Some(((EventLevel::Warning, text), Some(next)));
        }
        if is_lost == std::mem::replace(&mut self.reach.is_lost, is_lost) {
            return None;
        }
        let notice = match is_lost {
            true => (
                EventLevel::Error,
                format!(
                    "{name} has lost its address {ip}, and other nodes cannot reach it; if the \
                     address has changed, restart its agent with --listen IP"
                ),
            ),
            false => (EventLevel::Info, format!("{name} has its address {ip} again")),
        };
        Some((notice, None))
    }

    fn move_to(&mut self, ip: IpAddr) {
        let former = self.me.addr;
        self.reach.node.listen.set_ip(ip);
        if let Err(error) = write_json(&self.dirs.node_file(), &self.reach.node) {
            tracing::warn!("cannot save the new address; it will be lost if the agent restarts: {error}");
        }
        self.me.addr = self.reach.node.told();
        self.presence.addr = self.me.addr;
        tracing::info!("this node's address has changed from {former} to {}", self.me.addr);
    }
}

/// Interval between checks of the machine's addresses.
const LOOK: Duration = Duration::from_secs(2);

/// Interval between warnings about a missing address.
const TELL_AGAIN: Duration = Duration::from_secs(60);

/// Maximum number of additional addresses that are advertised.
const OTHERS_MAX: usize = 4;
