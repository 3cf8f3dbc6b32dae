//! Network addresses: which ones this machine has, which one is advertised to peers, and host name resolution.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use itertools::Itertools;
use thiserror::Error;
pub use transport::endpoint::is_local_address as is_local;

use crate::config::{AGENT_PORT, NodeFile};
use crate::interface;

/// The reason why an agent cannot listen at an address.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum AddressError {
    #[error("this machine does not have the address {ip}{}", local_address_hint(*ip, has))]
    NotLocal { ip: IpAddr, has: Vec<IpAddr> },
    #[error("{0} is a loopback address: other machines could not reach this node")]
    Loopback(IpAddr),
    #[error("cannot bind UDP {addr}: {source}")]
    BindPort { addr: SocketAddr, source: io::Error },
    #[error("this machine has no address that other nodes could reach")]
    NoReachableAddress,
    #[error("cannot resolve the host name {name}: {source}")]
    ResolveHost { name: String, source: io::Error },
}

impl AddressError {
    /// Returns advice on how to fix the error.
    #[must_use]
    pub fn advice(&self) -> &'static str {
        match self {
            AddressError::NotLocal { .. } | AddressError::Loopback(_) => {
                "pass one of this machine's addresses to --listen; if peers reach it at a different \
                 address, use --announce"
            }
            AddressError::BindPort { .. } => "choose another UDP port with --listen IP:PORT",
            AddressError::NoReachableAddress => {
                "connect this machine to the cluster's network, or pass its address with --listen IP"
            }
            AddressError::ResolveHost { .. } => "use the machine's IP address instead",
        }
    }
}

/// Returns a hint that lists the machine's addresses or suggests the intended IPv6 syntax.
fn local_address_hint(ip: IpAddr, local_ips: &[IpAddr]) -> String {
    if let IpAddr::V6(_) = ip
        && let Some((head, port)) = ip.to_string().rsplit_once(':')
        && let (Ok(head), Ok(port)) = (head.parse::<Ipv6Addr>(), port.parse::<u16>())
        && local_ips.contains(&head.into())
    {
        return format!("; if {port} is meant as the port, write [{head}]:{port}");
    }
    if local_ips.is_empty() { String::new() } else { format!("; it has {}", local_ips.iter().join(", ")) }
}

/// Checks that an agent could listen at `listen` and be reached from the peer address `peer_ip`.
///
/// # Errors
/// See [`AddressError`].
pub fn check_listen(listen: SocketAddr, peer_ip: Option<IpAddr>) -> Result<(), AddressError> {
    check_advertised(listen, peer_ip)?;
    match UdpSocket::bind(listen) {
        Ok(_) => Ok(()),
        // The UDP port may be free by the time the agent starts, and the agent checks again.
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(()),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
            Err(AddressError::NotLocal { ip: listen.ip(), has: external_addresses() })
        }
        Err(source) => Err(AddressError::BindPort { addr: listen, source }),
    }
}

/// Checks that this address can be advertised to a peer at `peer_ip`.
///
/// # Errors
/// [`AddressError::Loopback`].
fn check_advertised(advertised: SocketAddr, peer_ip: Option<IpAddr>) -> Result<(), AddressError> {
    let is_unreachable = advertised.ip().is_loopback() && peer_ip.is_some_and(|ip| !ip.is_loopback());
    if is_unreachable { Err(AddressError::Loopback(advertised.ip())) } else { Ok(()) }
}

/// Returns the best address for reaching this machine, from `peer_ip` if that is given.
///
/// # Errors
/// [`AddressError::NoReachableAddress`].
pub fn best_local_address(peer_ip: Option<IpAddr>) -> Result<IpAddr, AddressError> {
    let found = peer_ip.into_iter().chain(ROUTE_PROBE_ADDRESSES).find_map(source_address_for);
    found.or_else(|| external_addresses().first().copied()).ok_or(AddressError::NoReachableAddress)
}

/// Returns all addresses of this machine that other machines may be able to reach.
#[must_use]
pub fn external_addresses() -> Vec<IpAddr> {
    interface::external_addresses().unwrap_or_else(|error| {
        tracing::debug!("cannot list this machine's addresses: {error}");
        Vec::new()
    })
}

/// Returns the source address that this machine would use to reach `peer`, if it has a route. No packet is sent.
#[must_use]
pub fn source_address_for(peer: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((peer, AGENT_PORT)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// The listen address and the advertised address of a new node's agent.
#[derive(Clone, Debug)]
pub struct NodeAddresses {
    listen: SocketAddr,
    announce: Option<SocketAddr>,
    /// Whether the user chose no address, so that the agent listens on all of them.
    listens_everywhere: bool,
}

impl NodeAddresses {
    /// Uses the given addresses if they are usable, or else picks the one that routes to `peer_ip`.
    ///
    /// # Errors
    /// See [`AddressError`].
    pub fn choose(
        listen: Option<SocketAddr>,
        announce: Option<SocketAddr>,
        peer_ip: Option<IpAddr>,
    ) -> Result<NodeAddresses, AddressError> {
        announce.map_or(Ok(()), |advertised| check_advertised(advertised, peer_ip))?;
        let is_automatic = listen.is_none();
        let listen = match listen {
            Some(listen) => listen,
            None => (best_local_address(peer_ip)?, AGENT_PORT).into(),
        };
        // If another address is advertised, peers do not need to reach this one.
        check_listen(listen, peer_ip.filter(|_| !is_automatic && announce.is_none()))?;
        Ok(NodeAddresses { listen, announce, listens_everywhere: is_automatic })
    }

    /// If the user chose no address, switches to the IP family of `other`. Between dual-stack nodes, programs can
    /// migrate only if both nodes advertise the same family.
    #[must_use]
    pub fn adopt_ip_family_of(self, other: Option<SocketAddr>) -> NodeAddresses {
        let peer_ip = other.map(|other| other.ip()).filter(|ip| ip.is_ipv4() != self.listen.is_ipv4());
        match peer_ip.and_then(self::source_address_for) {
            Some(ip) if self.listens_everywhere && !ip.is_loopback() => {
                NodeAddresses { listen: (ip, self.listen.port()).into(), ..self }
            }
            _ => self,
        }
    }

    /// Returns the address that is advertised to peers.
    #[must_use]
    pub fn advertised(&self) -> SocketAddr {
        self.announce.unwrap_or(self.listen)
    }

    /// Returns the node configuration with these addresses.
    #[must_use]
    pub fn to_node_file(&self, cluster: String, name: String, server: bool) -> NodeFile {
        let NodeAddresses { listen, announce, listens_everywhere: is_automatic } = *self;
        NodeFile { cluster, name, listen, announce, everywhere: is_automatic, server }
    }

    /// Returns a hint on how to choose another address, if this one was picked automatically from several.
    #[must_use]
    pub fn alternatives_hint(&self, advertised: SocketAddr) -> Option<String> {
        let ip = advertised.ip();
        let others = external_addresses().iter().filter(|other| **other != ip).join(", ");
        (self.listens_everywhere && !others.is_empty()).then(|| {
            format!(
                "this node advertises {ip}; if peers can reach it only at {others}, run homing agent --listen IP"
            )
        })
    }
}

/// A machine named on the command line: an IP address or host name, optionally with the agent's UDP port.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{host}")]
pub struct HostPort {
    host: String,
    port: u16,
}

/// A text that is not a [`HostPort`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is neither an address such as 10.0.0.1, 10.0.0.1:7749 or [fd00::1]:7749 nor a host name")]
pub struct InvalidHostPort {
    text: String,
}

impl HostPort {
    /// Parses forms such as `10.0.0.1`, `fd00::1`, `[fd00::1]:7749`, `alpha` and `alpha.lab.example:7749`.
    ///
    /// # Errors
    /// Fails if `text` has none of these forms.
    pub fn parse(text: &str) -> Result<HostPort, InvalidHostPort> {
        if let Ok(addr) = text.parse::<SocketAddr>() {
            return Ok(HostPort { host: addr.ip().to_string(), port: addr.port() });
        }
        if let Ok(ip) = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
            return Ok(HostPort { host: ip.to_string(), port: AGENT_PORT });
        }
        let (host, port) =
            text.rsplit_once(':').map_or((text, Some(AGENT_PORT)), |(host, port)| (host, port.parse().ok()));
        let is_host_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_host = (1..=HOST_BYTES_MAX).contains(&host.len()) && host.chars().all(is_host_char);
        match port {
            Some(port @ 1..) if is_host => Ok(HostPort { host: host.to_owned(), port }),
            _ => Err(InvalidHostPort { text: text.to_owned() }),
        }
    }

    /// Resolves the host with the system resolver.
    ///
    /// # Errors
    /// [`AddressError::ResolveHost`].
    pub fn resolve(&self) -> Result<Vec<SocketAddr>, AddressError> {
        let failed = |source| AddressError::ResolveHost { name: self.host.clone(), source };
        let found: Vec<SocketAddr> =
            (self.host.as_str(), self.port).to_socket_addrs().map_err(failed)?.collect();
        if found.is_empty() { Err(failed(ErrorKind::NotFound.into())) } else { Ok(found) }
    }
}

/// External addresses (reserved for documentation) that are used to look up the default route.
const ROUTE_PROBE_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Maximum length of a DNS name.
const HOST_BYTES_MAX: usize = 253;

#[cfg(test)]
mod tests;
