//! This node's network addresses: the one on which its agent listens, the one that it advertises, and what happens when
//! the machine's address changes.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use machine::address::{self, is_local};
use machine::config::{NodeFile, write_json};
use protocol::view::EventLevel;
use tokio::net::UnixListener;
use tokio::time::sleep;
use transport::endpoint::{AgentEndpoint, EndpointError};

use super::LocalNode;
use crate::clients;
use crate::error::AgentError;
use crate::log::Notice;

/// The configured addresses of this node, and whether the machine still has them.
#[derive(Debug)]
pub(crate) struct AddressState {
    node_file: NodeFile,
    /// Whether the machine currently lacks the configured address.
    is_address_lost: bool,
    last_check: Instant,
}

impl AddressState {
    pub(crate) fn new(node: NodeFile) -> AddressState {
        AddressState { node_file: node, is_address_lost: false, last_check: Instant::now() }
    }

    /// Returns further addresses at which the node may be reachable, besides the advertised one.
    pub(crate) fn alternative_addrs(&self) -> Vec<SocketAddr> {
        let (advertised, port) = (self.node_file.advertised(), self.node_file.listen.port());
        let all = if self.node_file.everywhere {
            address::external_addresses()
        } else {
            vec![self.node_file.listen.ip()]
        };
        let addrs = all.into_iter().map(|ip| SocketAddr::new(ip, port));
        addrs.filter(|addr| *addr != advertised).take(ALTERNATIVE_ADDRESSES_MAX).collect()
    }
}

/// Updates the saved addresses from the command line, and from address changes since the last start.
pub(crate) fn update_saved_addrs(
    node: &mut NodeFile,
    listen: Option<SocketAddr>,
    announce: Option<SocketAddr>,
    peer_ip: Option<IpAddr>,
) {
    if let Some(listen) = listen {
        (node.listen, node.announce, node.everywhere) = (listen, None, false);
    }
    node.announce = announce.or(node.announce);
    if node.everywhere
        && !is_local(node.listen.ip())
        && let Ok(ip) = address::best_local_address(peer_ip)
    {
        node.listen.set_ip(ip);
    }
}

/// Binds the agent's local socket and its UDP endpoint. If the machine does not have its IP address yet, waits for it,
/// and keeps the local socket closed until then.
pub(crate) async fn bind_listeners(
    node: &NodeFile,
    socket: &Path,
    bind: impl Fn(SocketAddr) -> Result<AgentEndpoint, EndpointError>,
) -> Result<(UnixListener, AgentEndpoint), AgentError> {
    let mut last_warning: Option<Instant> = None;
    loop {
        let listener = clients::bind(socket).await?;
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
            Ok(endpoint) => return Ok((listener, endpoint)),
            Err(EndpointError::Bind { source, .. }) if source.kind() == ErrorKind::AddrNotAvailable => {}
            Err(source) => return Err(AgentError::UdpListen { addr: node.listen, source }),
        }
        drop(listener);
        // A failure is harmless, because the next bind also removes a stale socket.
        let _ = std::fs::remove_file(socket);
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() >= NO_ADDRESS_WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            let (name, ip) = (&node.name, node.listen.ip());
            tracing::warn!(
                "this machine does not have the address {ip} yet; {name} is waiting for it. If the address has changed: homing agent --listen IP"
            );
        }
        sleep(ADDRESS_POLL_INTERVAL).await;
    }
}

impl LocalNode {
    /// Detects that the machine has lost or changed its advertised address. `peer_ip` returns the address of a peer, to
    /// choose the route. Returns a notice for the event log, and the node's new address if it has changed.
    pub(crate) fn check_address(
        &mut self,
        peer_ip: impl FnOnce() -> Option<IpAddr>,
    ) -> Option<(Notice, Option<IpAddr>)> {
        if self.addresses.last_check.elapsed() < ADDRESS_POLL_INTERVAL {
            return None;
        }
        self.addresses.last_check = Instant::now();
        let (ip, name) = (self.addresses.node_file.listen.ip(), &self.me.name);
        let is_lost = !is_local(ip);
        if is_lost
            && self.addresses.node_file.everywhere
            && let Ok(new_ip) = address::best_local_address(peer_ip())
        {
            let text = format!("{name} has a new address: {new_ip}");
            self.switch_address(new_ip);
            return Some(((EventLevel::Warning, text), Some(new_ip)));
        }
        if is_lost == std::mem::replace(&mut self.addresses.is_address_lost, is_lost) {
            return None;
        }
        if !is_lost {
            return Some(((EventLevel::Info, format!("{name} has its address {ip} again")), None));
        }
        let text = format!(
            "{name} has lost its address {ip}, and other nodes cannot reach it; if the address has changed, restart \
             its agent with --listen IP"
        );
        Some(((EventLevel::Error, text), None))
    }

    fn switch_address(&mut self, ip: IpAddr) {
        let former = self.me.addr;
        self.addresses.node_file.listen.set_ip(ip);
        if let Err(error) = write_json(&self.dirs.node_file(), &self.addresses.node_file) {
            tracing::warn!("cannot save the new address; it will be lost if the agent restarts: {error}");
        }
        self.me.addr = self.addresses.node_file.advertised();
        self.machine_identity.addr = self.me.addr;
        tracing::info!("this node's address has changed from {former} to {}", self.me.addr);
    }
}

/// Interval between checks of the machine's addresses.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between warnings about a missing address.
const NO_ADDRESS_WARN_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of additional addresses that are advertised.
const ALTERNATIVE_ADDRESSES_MAX: usize = 4;
