//! The closed set of things that can happen to an agent.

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

/// All that can happen to an agent.
#[derive(Debug)]
pub(super) enum Event {
    /// A second is over.
    Second,
    /// A move's deadline is over, a peer is to be dialled again, or loads are to be looked at.
    Due,
    /// A client asks.
    Asked { caller: Caller, request: Request, reply: Reply },
    /// A member is connected; `dialled` if this side did it.
    PeerConnected { connection: Connection, dialled: bool },
    /// A member could not be reached.
    PeerUnreachable { id: NodeId, error: DialError },
    /// A connection with this serial number is over.
    PeerClosed { id: NodeId, serial: u64 },
    /// A member answered our `Hello`.
    PeerGreeted { id: NodeId, hello: Hello },
    /// A member was asked for its facts.
    PeerFacts { id: NodeId, facts: Facts },
    /// It was found out who a newcomer is.
    Examined(Box<Examined>),
    /// Somebody asks who has yet to show which machine he is.
    StrangerAsked { request: PeerRequest, reply: oneshot::Sender<PeerResponse> },
    /// This node was found to live on another machine, at this address.
    Copied(SocketAddr),
    /// A member says that it is there, where nobody answers, and speaks from elsewhere.
    OneWay { id: NodeId, told: SocketAddr, from: IpAddr },
    /// A member asks.
    PeerAsked { id: NodeId, request: PeerRequest, reply: oneshot::Sender<PeerResponse> },
    /// Somebody asked to join, or for another certificate, and was given one, or not for this reason.
    JoinerAnswered { name: String, renews: bool, from: SocketAddr, result: Result<(), String> },
    /// A warden was asked how its family is.
    WardenAnswered { socket: PathBuf, status: Result<WardenStatus, WardenError> },
    /// A guest warden has told of its direct ways.
    Partners { socket: PathBuf, round_trips_per_s: Vec<(String, f64)> },
    /// A warden's process is no more.
    WardenEnded { socket: PathBuf, pid: u32 },
    /// These processes share this many bytes with others, which their migration will copy.
    Copies(Vec<(u32, u64)>),
    /// Something happened to a move.
    Move { ticket: u64, event: mover::Event },
    /// Something about loads, and about who moves by them.
    Balance(News),
    /// A member has something to say about who lives.
    Watch(Datagram),
    /// The cluster agreed on something.
    Agreed,
    /// This node's key was certified anew, or not for this reason.
    Certified(Result<Signed, String>),
    /// A task of this node was tended.
    JobTended { task: TaskId, attempt: u32, tended: Tended },
    /// A task of this node has begun or ended.
    JobNews { task: TaskId },
    /// The agent is told to stop.
    Stop,
}

/// Where the responses to a client go. They are dropped when the client reads too slowly or is gone.
pub(super) type Reply = mpsc::Sender<Response>;
