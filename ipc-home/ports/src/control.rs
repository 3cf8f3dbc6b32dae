//! The protocol of the relay's control socket. The relay outlives agent upgrades, so these messages must never gain
//! fields. Later additions are new requests, or travel in the tail of a frame, which older readers ignore.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use ipc_home::traffic::Reading;
use machine::sockets;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use transport::NodeId;
use transport::frame::{Reader, Writer};
use transport::text::Text;
use transport::wire::extensible;

use crate::names::{HOME_SYMLINK_NAME, Port, PortList, RelayContact};
use crate::users::{PeerProcess, TrustRule, User};

/// The first message on a connection to the relay's control socket.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ControlRequest {
    /// Makes this the agent's long-lived connection, on which it sends [`ToRelay`] and receives [`FromRelay`] messages.
    Attach(NodeId, Vec<TrustRule>),
    /// Lists all ports. The reply is one [`PortRow`] for each port.
    List,
    /// Asks which remote process is the client behind the relay's socket with this inode. The reply is an
    /// `Option<PeerProcess>`.
    IdentifyClient(u32),
    /// Asks, for the agent, how much the relay has sent. The reply is a `Vec<(String, Reading)>` with the peer's name
    /// and the totals of each link. An older relay closes the connection.
    SentTraffic,
}

/// An update of the cluster state, which the agent sends to its relay.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToRelay {
    /// Adds or updates a cluster member and its port list. With `None` the relay keeps the previous list, because a
    /// restarted agent has not received any yet.
    Node(Member, Option<PortList>),
    /// The full member list. Nodes that are not in it have left the cluster.
    Members(Vec<NodeId>),
}

/// A message from the relay to its agent.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromRelay {
    /// The UDP port and key of this relay, which the agent publishes to the other nodes.
    Contact(RelayContact),
    /// A warning for the event log, which `homing events` shows.
    Notice(Text),
}

/// A cluster node as the local agent sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's ID, which is derived from its key.
    pub id: NodeId,
    /// Node name, which is also the name of its ports directory.
    pub name: String,
    /// IP address of the node.
    pub ip: IpAddr,
    /// Coarse network distance to the node: the base-4 logarithm of the round-trip time to its agent in milliseconds,
    /// so that it seldom changes. `None` while that agent is unreachable.
    pub distance: Option<u32>,
}

/// One entry in the cluster-wide list of ports.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortRow {
    /// Name of the port's home node.
    pub home: String,
    /// The port's name, type, owner and mode, as its home publishes them.
    pub port: Port,
    /// Usage of the port; `None` if its home does not respond.
    pub usage: Option<PortUsage>,
}

/// Usage information for a port, which only its home can collect.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortUsage {
    /// The process that holds the port's socket.
    pub server: Option<PeerProcess>,
    /// One entry for each client connection to the port.
    pub clients: Vec<PortClient>,
    /// Messages from and to other nodes in the last second. Local messages are missing, because the kernel does not
    /// count them.
    pub messages_per_s: u64,
    /// The level of the queue, if the port is one. It is sent in the frame's tail.
    #[serde(skip)]
    pub queue: Option<QueueLevel>,
}

/// How full a queue of `homing port queue` is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueLevel {
    /// Number of stored messages.
    pub depth: u32,
    /// Maximum number of stored messages, if there is one.
    pub capacity: Option<u32>,
}

/// One connection to a port.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PortClient {
    /// The process that made the connection.
    pub process: PeerProcess,
    /// Socket inode that identifies the connection.
    pub inode: u64,
    /// Bytes transferred so far in both directions, if the connection is relayed.
    pub bytes: Option<u64>,
}

impl PortRow {
    /// Redacts the port's usage for the user `uid`. Root and the users who own or serve the port see everything. Other
    /// users see their own connections, the server if they are connected to it, and the number of connections.
    pub(crate) fn visible_to(mut self, uid: u32) -> PortRow {
        let Some(usage) = &mut self.usage else { return self };
        let is_own = |process: &PeerProcess| process.user.uid == uid;
        if uid == 0 || uid == self.port.uid || usage.server.as_ref().is_some_and(is_own) {
            return self;
        }
        usage.queue = None;
        usage.server.take_if(|_| !usage.clients.iter().any(|client| is_own(&client.process)));
        for client in usage.clients.iter_mut().filter(|client| !is_own(&client.process)) {
            let process =
                PeerProcess { node: Text::default(), pid: 0, program: Text::default(), user: User::NOBODY };
            *client = PortClient { process, inode: 0, bytes: None };
        }
        self
    }
}

impl PortUsage {
    /// Returns the tail of the frame that carries this usage.
    pub(crate) fn encode_tail(&self) -> Vec<u8> {
        self.queue.and_then(|level| extensible::encode(&level).ok()).unwrap_or_default()
    }

    /// Adds what the tail of its frame contains. An older relay sends an empty one.
    pub(crate) fn with_tail(self, tail: &[u8]) -> PortUsage {
        PortUsage { queue: extensible::decode(tail).ok(), ..self }
    }

    /// Returns the connections whose clients the requesting user may see.
    pub fn visible_clients(self) -> impl Iterator<Item = PortClient> {
        self.clients.into_iter().filter(|client| client.inode != 0)
    }
}

/// Lists all ports of the cluster. `root` is the ports root, which has a directory for each node.
///
/// # Errors
/// Fails if the connection to the relay breaks.
pub async fn list(root: &Path) -> io::Result<Vec<PortRow>> {
    let mut rows = Vec::new();
    let Some((mut reader, _)) = send_request(root, &ControlRequest::List).await? else { return Ok(rows) };
    while let Some((row, tail)) = reader.recv::<PortRow>().await.map_err(io::Error::other)? {
        rows.push(PortRow { usage: row.usage.map(|usage| usage.with_tail(&tail)), ..row });
    }
    Ok(rows)
}

/// Returns what this node's relay has sent on each link, with the name of the peer. The list is empty if no relay runs,
/// if it is too old to count, or if the caller is not the agent's user.
pub async fn sent_traffic(root: &Path) -> Vec<(String, Reading)> {
    let Ok(Some((mut reader, _))) = send_request(root, &ControlRequest::SentTraffic).await else {
        return Vec::new();
    };
    let reply = reader.recv::<Vec<(String, Reading)>>().await;
    reply.ok().flatten().map(|(links, _)| links).unwrap_or_default()
}

/// Identifies the client process of a connection that a local server has accepted.
///
/// # Errors
/// Fails if the client has disconnected, or if the descriptor is not such a connection.
pub async fn identify_client(root: &Path, connection: &impl AsFd) -> io::Result<PeerProcess> {
    let peer = || sockets::peer_of(connection).ok_or(io::ErrorKind::NotConnected);
    if let Some((mut reader, _)) = send_request(root, &ControlRequest::IdentifyClient(peer()?.inode)).await?
        && let (Some(process), _) =
            reader.recv().await.map_err(io::Error::other)?.ok_or(io::ErrorKind::UnexpectedEof)?
    {
        return Ok(process);
    }
    // Check the peer again: the relay may have closed and forgotten the connection in the meantime.
    peer()?;
    PeerProcess::from_socket_peer(connection, &root.join(HOME_SYMLINK_NAME).read_link()?.to_string_lossy())
}

pub(crate) type ControlConnection = (Reader<OwnedReadHalf>, Writer<OwnedWriteHalf>);

/// Connects to the relay and sends a request. Returns `None` if no relay is running.
pub(crate) async fn send_request(
    root: &Path,
    request: &ControlRequest,
) -> io::Result<Option<ControlConnection>> {
    let (reader, writer) = match UnixStream::connect(socket_path(root)).await {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) => {
            return Ok(None);
        }
        stream => stream?.into_split(),
    };
    let mut writer = Writer::new(writer);
    writer.send(request, &[]).await.map_err(io::Error::other)?;
    Ok(Some((Reader::new(reader), writer)))
}

/// Returns the path of the relay's control socket.
#[must_use]
pub fn socket_path(root: &Path) -> PathBuf {
    root.join(".relay")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(queue: Option<QueueLevel>) -> PortUsage {
        PortUsage { server: None, clients: Vec::new(), messages_per_s: 0, queue }
    }

    const LEVEL: Option<QueueLevel> = Some(QueueLevel { depth: 3, capacity: Some(8) });

    #[test]
    fn the_queue_level_travels_only_in_the_tail() {
        let mut header = Vec::new();
        transport::wire::encode(&usage(LEVEL), &mut header).unwrap();
        assert_eq!(header, [0, 0, 0], "the three released fields");
        for queue in [LEVEL, None] {
            assert_eq!(usage(None).with_tail(&usage(queue).encode_tail()).queue, queue);
        }
    }

    #[test]
    fn only_root_and_the_owner_see_the_queue_level() {
        let name = "ana/frames".to_owned().try_into().unwrap();
        let port = Port { name, kind: None, inode: 1, uid: 1000, gid: 1000, mode: 0o666, has_backlog: false };
        let row = PortRow { home: "n1".into(), port, usage: Some(usage(LEVEL)) };
        let seen = [0, 1000, 1001].map(|uid| row.clone().visible_to(uid).usage.unwrap().queue);
        assert_eq!(seen, [LEVEL, LEVEL, None]);
    }
}
