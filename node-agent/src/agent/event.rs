//! The events that the agent's loop handles.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use cluster::queue::TaskId;
use cluster::swim::Datagram;
use tokio::sync::{mpsc, oneshot};
use transport::endpoint::Connection;
use transport::{Facts, NodeId};
use wardens::control::WardenStatus;

use super::access::Caller;
use super::balance::News;
use super::credentials::certificate::Signed;
use super::jobs::Tended;
use super::nursery::WardenError;
use super::peers::DialError;
use super::peers::newcomers::Examined;
use super::protocol::{Hello, PeerRequest, PeerResponse};
use crate::api::{Request, Response};
use crate::mover;

/// An input to the agent's event loop.
#[derive(Debug)]
pub(super) enum Event {
    /// The once-a-second timer has fired.
    Second,
    /// A deadline has passed: for a move, for redialling a peer, or for the balancer's next poll.
    Due,
    /// A local client has sent a request.
    Asked { caller: Caller, request: Request, reply: Reply },
    /// A member has connected; `dialled` is true if this node initiated the connection.
    PeerConnected { connection: Connection, dialled: bool },
    /// A member could not be reached.
    PeerUnreachable { id: NodeId, error: DialError },
    /// The connection with this serial number has closed.
    PeerClosed { id: NodeId, serial: u64 },
    /// A member has replied to this node's `Hello`.
    PeerGreeted { id: NodeId, hello: Hello },
    /// A member has reported its capabilities.
    PeerFacts { id: NodeId, facts: Facts },
    /// The identity check of a newly connected peer has finished.
    Examined(Box<Examined>),
    /// A request from a peer whose machine identity has not been checked yet.
    StrangerAsked { request: PeerRequest, reply: oneshot::Sender<PeerResponse> },
    /// Another machine at this address is confirmed to be running this node, so this one is a clone.
    Copied(SocketAddr),
    /// A member connects from `from`, but is unreachable at its advertised address.
    OneWay { id: NodeId, told: SocketAddr, from: IpAddr },
    /// A member has sent a request.
    PeerAsked { id: NodeId, request: PeerRequest, reply: oneshot::Sender<PeerResponse> },
    /// A join or certificate renewal request was granted, or refused with this reason.
    JoinerAnswered { name: String, renews: bool, from: SocketAddr, result: Result<(), String> },
    /// The result of a status request to a warden.
    WardenAnswered { socket: PathBuf, status: Result<WardenStatus, WardenError> },
    /// A guest warden has reported the traffic on its direct channels.
    Partners { socket: PathBuf, round_trips_per_s: Vec<(String, f64)> },
    /// A warden process has exited.
    WardenEnded { socket: PathBuf, pid: u32 },
    /// Bytes that each of these processes shares with others, and that its migration will turn into private copies.
    Copies(Vec<(u32, u64)>),
    /// An event for the mover with this ticket.
    Move { ticket: u64, event: mover::Event },
    /// A message for the load balancer.
    Balance(News),
    /// A SWIM failure detector datagram from a member.
    Watch(Datagram),
    /// The replicated state has changed.
    Agreed,
    /// The result of a request for a new certificate.
    Certified(Result<Signed, String>),
    /// A reconciliation of one of this node's tasks has finished.
    JobTended { task: TaskId, attempt: u32, tended: Tended },
    /// A task of this node has started or ended.
    JobNews { task: TaskId },
    /// The agent must shut down.
    Stop,
}

/// Channel for the responses to a client. They are dropped if the client reads too slowly or has disconnected.
pub(super) type Reply = mpsc::Sender<Response>;
