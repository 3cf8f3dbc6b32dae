//! Probes whether warden traffic gets through between this node and another: a firewall may allow the agents' UDP port
//! but not the wardens'. The other agent briefly opens one of its warden UDP ports and echoes a nonce.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use machine::config::UdpPortRange;
use machine::reason::ReasonCode;
use policy::balance::Random;
use protocol::api::{ConnectivityReport, Reachability, RefusalReason, Response};
use protocol::peer::{EchoSocket, PeerRequest, PeerResponse};
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use transport::NodeId;
use transport::endpoint::Connection;

use super::{Peers, send_request};
use crate::supervisor::WardenSupervisor;
use machine::clock::unix_ms;

impl Peers {
    /// Probes the connectivity to every other node. `advertised` is this node's advertised address, and `others` are
    /// its other addresses.
    pub(crate) fn probe_warden_ports(
        &self,
        supervisor: &Arc<WardenSupervisor>,
        advertised: SocketAddr,
        others: Vec<SocketAddr>,
    ) -> impl Future<Output = Response> + Send + 'static {
        let target = |id| (id, self.name_of(id), self.supports(id, ECHO_CAPABILITY), self.connection(id));
        let nodes: Vec<_> = self.members.iter().map(|member| target(member.id)).collect();
        let supervisor = Arc::clone(supervisor);
        async move {
            let probes =
                nodes.into_iter().map(async |(id, name, supports_echo, connection)| match connection {
                    Err(refusal) => (name, (Reachability::Unreachable(refusal.to_string()), None)),
                    Ok(connection) => (name, probe_node(&supervisor, id, (&connection, supports_echo)).await),
                });
            let mut results = join_all(probes).await;
            results.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
            let is_own = |addr: &SocketAddr| {
                addr.ip() == advertised.ip() || others.iter().any(|own| own.ip() == addr.ip())
            };
            let seen_at = results.iter().find_map(|(name, (_, observed_addr))| {
                let foreign_addr = observed_addr.filter(|observed_addr| !is_own(observed_addr))?;
                Some((name.clone(), foreign_addr.ip()))
            });
            let nodes = results.into_iter().map(|(name, (reachability, _))| (name, reachability)).collect();
            let (ports, is_file_cache_off) = (supervisor.udp_ports.to_string(), !supervisor.has_file_cache);
            Response::Connectivity(ConnectivityReport {
                advertised,
                seen_at,
                ports,
                nodes,
                is_file_cache_off,
            })
        }
    }

    /// Opens a UDP socket in the wardens' port range that echoes `nonce` for a few seconds, so that node `id` can test
    /// whether a firewall blocks that range.
    pub(crate) fn open_echo_socket(
        &self,
        supervisor: &WardenSupervisor,
        id: NodeId,
        nonce: u64,
    ) -> Option<EchoSocket> {
        let observed_addr = self.connection(id).ok()?.remote_address();
        let permit = ECHO_SOCKET_PERMITS.try_acquire().ok()?;
        let socket = bind_warden_port(supervisor.bind_ip(), &supervisor.udp_ports, nonce)?;
        let mut echo_addr = socket.local_addr().ok()?;
        echo_addr.set_ip(supervisor.ip_for_peer(Some(observed_addr.ip())));
        tokio::spawn(async move {
            // The prober never signals completion, so the socket closes after a timeout.
            let _ = timeout(ECHO_SOCKET_LIFETIME, serve_echo(socket, nonce)).await;
            drop(permit);
        });
        Some(EchoSocket { echo_addr, observed_addr })
    }
}

/// Probes a node's warden UDP ports. Returns the result and the address at which that node sees this one.
pub(crate) async fn probe_node(
    supervisor: &WardenSupervisor,
    id: NodeId,
    (connection, supports_echo): (&Connection, bool),
) -> (Reachability, Option<SocketAddr>) {
    if !supports_echo {
        return (Reachability::Unknown, None);
    }
    let nonce = Random::new(unix_ms() ^ u64::from(id.0[0]) << 56).next_bits();
    let unreachable = |reason: &str| (Reachability::Unreachable(reason.to_owned()), None);
    let echo = match send_request(connection, &PeerRequest::Echo { nonce }).await {
        Ok(PeerResponse::Echo(Some(echo))) => echo,
        Ok(_) => return unreachable("the node has no free UDP port for a warden"),
        Err(refusal) => return unreachable(&refusal.to_string()),
    };
    let Some(socket) = bind_warden_port(supervisor.bind_ip(), &supervisor.udp_ports, nonce) else {
        return unreachable("this node has no free UDP port for a warden");
    };
    let is_open = is_echoed(&socket, echo.echo_addr, nonce).await;
    (if is_open { Reachability::Open } else { Reachability::WardenPortsBlocked }, Some(echo.observed_addr))
}

/// Returns the reason and the fix to show when a node's warden UDP ports are blocked.
pub(crate) fn blocked_ports_reason(ports: &UdpPortRange) -> RefusalReason {
    RefusalReason {
        text: "the UDP ports of its wardens are not reachable from this node".into(),
        fix: Some(format!("let UDP {ports} through between the machines in both directions")),
        code: ReasonCode::Unreachable,
    }
}

/// Sends the nonce until it is echoed, at most `ECHO_ATTEMPTS` times. Returns whether it was echoed.
async fn is_echoed(socket: &UdpSocket, at: SocketAddr, nonce: u64) -> bool {
    let nonce = nonce.to_le_bytes();
    for _ in 0..ECHO_ATTEMPTS {
        // A send error counts as a lost probe.
        let _ = socket.send_to(&nonce, at).await;
        let echoed = timeout(ECHO_TIMEOUT, async {
            let mut reply = [0; 16];
            while !matches!(socket.recv_from(&mut reply).await, Ok((8, _)) if reply[..8] == nonce) {}
        });
        if echoed.await.is_ok() {
            return true;
        }
    }
    false
}

/// Echoes datagrams that consist of the nonce, and ignores all others.
async fn serve_echo(socket: UdpSocket, nonce: u64) {
    let nonce = nonce.to_le_bytes();
    let mut datagram = [0; 16];
    for _ in 0..ECHO_DATAGRAMS_MAX {
        if let Ok((8, from)) = socket.recv_from(&mut datagram).await
            && datagram[..8] == nonce
        {
            // The prober retries if this reply is lost.
            let _ = socket.send_to(&nonce, from).await;
        }
    }
}

/// Binds a free UDP port from the wardens' range.
fn bind_warden_port(ip: IpAddr, ports: &UdpPortRange, nonce: u64) -> Option<UdpSocket> {
    let count = ports.0.clone().count();
    let first = usize::try_from(nonce).unwrap_or_default() % count.max(1);
    let mut candidates = ports.0.clone().cycle().skip(first).take(count.min(BIND_ATTEMPTS_MAX));
    let socket = candidates.find_map(|port| std::net::UdpSocket::bind((ip, port)).ok())?;
    socket.set_nonblocking(true).ok()?;
    UdpSocket::from_std(socket).ok()
}

/// Name of the capability that advertises support for the `Echo` request.
pub(crate) const ECHO_CAPABILITY: &str = "sends back";

/// Limits how many UDP sockets are open at a time to echo peers' firewall probes. Further requests get none.
static ECHO_SOCKET_PERMITS: Semaphore = Semaphore::const_new(32);

const ECHO_SOCKET_LIFETIME: Duration = Duration::from_secs(5);
const ECHO_TIMEOUT: Duration = Duration::from_millis(400);
const ECHO_ATTEMPTS: usize = 5;

/// Maximum number of datagrams that a UDP socket opened for a peer's firewall probe reads.
const ECHO_DATAGRAMS_MAX: usize = 64;

/// Maximum number of UDP ports to try to bind. Most are free.
const BIND_ATTEMPTS_MAX: usize = 50;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_nonce_is_echoed() {
        let localhost = IpAddr::from([127, 0, 0, 1]);
        let ports: UdpPortRange = "20000-59999".parse().unwrap();
        let (server, client) = (
            bind_warden_port(localhost, &ports, 77).unwrap(),
            bind_warden_port(localhost, &ports, 78).unwrap(),
        );
        let at = server.local_addr().unwrap();
        let serving = tokio::spawn(serve_echo(server, 7));
        assert!(is_echoed(&client, at, 7).await);
        client.send_to(b"anything", at).await.unwrap();
        let mut reply = [0; 16];
        assert!(timeout(Duration::from_millis(50), client.recv_from(&mut reply)).await.is_err());
        serving.abort();
        let _ = serving.await;
        assert!(!is_echoed(&client, at, 7).await, "the echo socket is closed, so no echo should arrive");
    }
}
