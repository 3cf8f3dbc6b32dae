//! Probes whether warden traffic gets through between this node and another: a firewall may allow the agents' UDP port
//! but not the wardens'. The other agent briefly opens one of its warden UDP ports and echoes a nonce.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use machine::config::Ports;
use policy::balance::Random;
use tokio::net::UdpSocket;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use transport::NodeId;
use transport::endpoint::Connection;

use super::{Peers, ask};
use crate::agent::nursery::Nursery;
use crate::agent::protocol::{PeerRequest, PeerResponse};
use crate::api::{Passage, Passages, Reason, Response};
use machine::proc::unix_ms;

/// The echo socket that the other agent has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Echo {
    /// Address of the socket, which echoes datagrams that contain the request's nonce.
    pub at: SocketAddr,
    /// The requesting agent's address, as the other agent sees it.
    pub you: SocketAddr,
}

impl Peers {
    /// Probes the connectivity to every other node. `advertised` is this node's advertised address, and `others` are
    /// its other addresses.
    pub(in crate::agent) fn passages(
        &self,
        nursery: &Arc<Nursery>,
        told: SocketAddr,
        others: Vec<SocketAddr>,
    ) -> impl Future<Output = Response> + Send + 'static {
        let nodes: Vec<_> = self
            .members
            .iter()
            .map(|member| {
                (member.id, member.name.clone(), self.echoes(member.id), self.connection(member.id))
            })
            .collect();
        let nursery = Arc::clone(nursery);
        async move {
            let mut asked = tokio::task::JoinSet::new();
            for (id, name, echoes, connection) in nodes {
                let nursery = Arc::clone(&nursery);
                asked.spawn(async move {
                    let passage = match connection {
                        Err(refusal) => (Passage::Unreached(refusal.to_string()), None),
                        Ok(connection) => try_way(&nursery, id, (&connection, echoes)).await,
                    };
                    (name, passage)
                });
            }
            let mut all = asked.join_all().await;
            all.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
            let is_own =
                |addr: &SocketAddr| addr.ip() == told.ip() || others.iter().any(|own| own.ip() == addr.ip());
            let seen_at = all.iter().find_map(|(name, (_, you))| {
                let elsewhere = you.filter(|you| !is_own(you))?;
                Some((name.clone(), elsewhere.ip()))
            });
            let nodes = all.into_iter().map(|(name, (passage, _))| (name, passage)).collect();
            Response::Passages(Passages { told, seen_at, ports: nursery.ports.to_string(), nodes })
        }
    }

    /// Returns whether a node supports the `Echo` request.
    pub(in crate::agent) fn echoes(&self, id: NodeId) -> bool {
        self.affirms(id, ECHOES)
    }

    /// Opens a warden UDP port on which another agent's probe is echoed.
    pub(in crate::agent) fn echo(&self, nursery: &Nursery, id: NodeId, mark: u64) -> Option<Echo> {
        let you = self.connection(id).ok()?.remote_address();
        let room = ROOM.try_acquire().ok()?;
        let socket = open(nursery.bound(), &nursery.ports, mark)?;
        let mut at = socket.local_addr().ok()?;
        at.set_ip(nursery.reached_from(Some(you.ip())));
        tokio::spawn(async move {
            // The prober never signals completion, so the socket closes after a timeout.
            let _ = timeout(OPEN_MAX, send_back(socket, mark)).await;
            drop(room);
        });
        Some(Echo { at, you })
    }
}

/// Probes a node's warden UDP ports. Returns the result and the address at which that node sees this one.
pub(in crate::agent) async fn try_way(
    nursery: &Nursery,
    id: NodeId,
    (connection, echoes): (&Connection, bool),
) -> (Passage, Option<SocketAddr>) {
    if !echoes {
        return (Passage::Unknown, None);
    }
    let mark = Random::new(unix_ms() ^ u64::from(id.0[0]) << 56).bits();
    let echo = match ask(connection, &PeerRequest::Echo { mark }).await {
        Ok(PeerResponse::Echo(Some(echo))) => echo,
        Ok(_) => return (Passage::Unreached("the node has no free UDP port for a warden".into()), None),
        Err(refusal) => return (Passage::Unreached(refusal.to_string()), None),
    };
    let Some(socket) = open(nursery.bound(), &nursery.ports, mark) else {
        return (Passage::Unreached("this node has no free UDP port for a warden".into()), None);
    };
    let passage = if comes_back(&socket, echo.at, mark).await { Passage::Open } else { Passage::Shut };
    (passage, Some(echo.you))
}

/// Returns the reason and the fix to show when a node's warden UDP ports are blocked.
pub(in crate::agent) fn shut(ports: &Ports) -> Reason {
    Reason {
        text: "the UDP ports of its wardens are not reachable from this node".into(),
        fix: Some(format!("let UDP {ports} through between the machines in both directions")),
    }
}

/// Sends the nonce until it is echoed, at most `TRIES` times. Returns whether it was echoed.
async fn comes_back(socket: &UdpSocket, at: SocketAddr, mark: u64) -> bool {
    let mark = mark.to_le_bytes();
    for _ in 0..TRIES {
        // A send error counts as a lost probe.
        let _ = socket.send_to(&mark, at).await;
        let answered = timeout(ANSWER_MAX, async {
            let mut answer = [0; 16];
            while !matches!(socket.recv_from(&mut answer).await, Ok((8, _)) if answer[..8] == mark) {}
        });
        if answered.await.is_ok() {
            return true;
        }
    }
    false
}

/// Echoes datagrams that consist of the nonce, and ignores all others.
async fn send_back(socket: UdpSocket, mark: u64) {
    let mark = mark.to_le_bytes();
    let mut heard = [0; 16];
    for _ in 0..HEARD_MAX {
        if let Ok((8, from)) = socket.recv_from(&mut heard).await
            && heard[..8] == mark
        {
            // The prober retries if this reply is lost.
            let _ = socket.send_to(&mark, from).await;
        }
    }
}

/// Binds a free UDP port from the wardens' range.
fn open(ip: IpAddr, ports: &Ports, mark: u64) -> Option<UdpSocket> {
    let count = ports.0.clone().count();
    let first = usize::try_from(mark).unwrap_or_default() % count.max(1);
    let mut tried = ports.0.clone().cycle().skip(first).take(count.min(PORTS_MAX));
    let socket = tried.find_map(|port| std::net::UdpSocket::bind((ip, port)).ok())?;
    socket.set_nonblocking(true).ok()?;
    UdpSocket::from_std(socket).ok()
}

/// Name of the capability that advertises support for the `Echo` request.
pub(in crate::agent) const ECHOES: &str = "sends back";

/// Limits the number of echo sockets that are open at a time. Further requests get none.
static ROOM: Semaphore = Semaphore::const_new(32);

const OPEN_MAX: Duration = Duration::from_secs(5);
const ANSWER_MAX: Duration = Duration::from_millis(400);
const TRIES: usize = 5;

/// Maximum number of datagrams that one echo socket reads.
const HEARD_MAX: usize = 64;

/// Maximum number of UDP ports to try to bind. Most are free.
const PORTS_MAX: usize = 50;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_mark_comes_back() {
        let here = IpAddr::from([127, 0, 0, 1]);
        let ports: Ports = "20000-59999".parse().unwrap();
        let (there, own) = (open(here, &ports, 77).unwrap(), open(here, &ports, 78).unwrap());
        let at = there.local_addr().unwrap();
        let serving = tokio::spawn(send_back(there, 7));
        assert!(comes_back(&own, at, 7).await);
        own.send_to(b"anything", at).await.unwrap();
        let mut answer = [0; 16];
        assert!(timeout(Duration::from_millis(50), own.recv_from(&mut answer)).await.is_err());
        serving.abort();
        let _ = serving.await;
        assert!(!comes_back(&own, at, 7).await, "the echo socket is closed, so no echo should arrive");
    }
}
