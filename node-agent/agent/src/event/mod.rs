//! The events that the agent's loop handles.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Instant;

use cluster::queue::TaskId;
use cluster::swim::Datagram;
use jobs::end_report::EndReport;
use jobs::reconcile::ReconcileResult;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use protocol::api::jobs::JobResponse;
use protocol::api::{ForwardedRequest, Request, Response};
use protocol::control::WardenStatus;
use protocol::peer::{Hello, PeerRequest, PeerResponse};
use tokio::sync::{mpsc, oneshot};
use transport::endpoint::Connection;
use transport::text::Text;
use transport::{Capabilities, NodeId};

use crate::access::Caller;
use crate::mover;
use crate::warden_client::WardenError;

mod balance;
mod peers;
mod renewal;
mod reports;

pub(crate) use balance::{Adoption, AdoptionMessage, BalancerMessage, Computing, Sighting};
pub(crate) use peers::{DialError, IdentityCheckResult, PendingResponses, UnverifiedPeer};
pub(crate) use renewal::{IssuedCertificate, RenewalError, RenewalResult};
pub(crate) use reports::{EndedRun, GuestTimes, MetricsInput};

/// An input to the agent's event loop.
#[derive(Debug)]
pub(super) enum Event {
    /// The once-a-second timer has fired.
    EverySecond,
    /// A deadline has passed: for a move, for redialling a peer, or for the balancer's next poll.
    DeadlinePassed,
    /// A local client has sent a request.
    ClientRequest { caller: Caller, request: Request, reply: ReplySender },
    /// A member has connected; `dialled` is true if this node initiated the connection.
    PeerConnected { connection: Connection, dialled: bool },
    /// A member could not be reached.
    PeerUnreachable { id: NodeId, error: DialError },
    /// The QUIC connection to a member has closed. `serial` distinguishes it from other connections to that member.
    PeerDisconnected { id: NodeId, serial: u64 },
    /// A member has replied to this node's `Hello`.
    PeerGreeted { id: NodeId, hello: Hello },
    /// A member has reported its capabilities.
    PeerCapabilities { id: NodeId, capabilities: Capabilities },
    /// The check whether a newly connected peer runs on a cloned disk has finished.
    CloneCheckFinished(Box<IdentityCheckResult>),
    /// A request from a peer that has not passed the check for cloned disks yet.
    UnverifiedPeerRequest { request: PeerRequest, reply: oneshot::Sender<PeerResponse> },
    /// Another machine at this address is confirmed to be running this node, so this machine's disk is a clone.
    ClonedDiskConfirmed(SocketAddr),
    /// A member can connect to this node, from the IP address `from`, but this node cannot reach it at its advertised
    /// address.
    OneWayReachable { id: NodeId, advertised: SocketAddr, from: IpAddr },
    /// A member has sent a request.
    PeerRequested { id: NodeId, request: PeerRequest, reply: oneshot::Sender<PeerResponse> },
    /// A member has forwarded a request of one of its users.
    RequestForwarded { id: NodeId, request: Box<ForwardedRequest>, reply: oneshot::Sender<PendingResponses> },
    /// A join or certificate renewal request was granted, or refused with this reason.
    JoinHandled { name: String, is_renewal: bool, from: SocketAddr, refusal: Option<Text> },
    /// The result of a status request to a warden.
    WardenStatusReceived { socket: PathBuf, requested_at: Instant, status: Result<WardenStatus, WardenError> },
    /// An idle family has become active, or its warden cannot report that. `is_supported` is false for a warden of an
    /// older release.
    WardenWatchEnded { socket: PathBuf, is_supported: bool },
    /// A guest warden has reported the traffic on its direct channels.
    DirectChannelTraffic { socket: PathBuf, round_trips_per_s: Vec<(String, f64)> },
    /// A warden process has exited.
    WardenExited { socket: PathBuf, pid: u32 },
    /// For each process that is leaving home, the bytes that it shared with others and that become private copies.
    DepartureMeasured { started_ticks: u64, copies: Vec<(u32, u64)> },
    /// For each process that has come home, the bytes that its migration may have turned into private copies.
    SharedMemoryMeasured(Vec<(u32, u64)>),
    /// An event for the state machine of one migration.
    Mover { move_id: u64, event: mover::Event },
    /// A message for the load balancer.
    Balance(BalancerMessage),
    /// An event that concerns the adoption of a run's processes.
    Adoption(RunMark, AdoptionMessage),
    /// A SWIM failure detector datagram from a member.
    SwimDatagram(Datagram),
    /// The replicated state has changed.
    ClusterStateChanged,
    /// The result of a request for a new certificate.
    CertificateResult(RenewalResult),
    /// A background task has compared one of this node's tasks with the job queue, and has started, stopped or reported
    /// it as needed.
    TaskReconciled { task: TaskId, attempt: u32, result: ReconcileResult },
    /// The result of one of this node's tasks is ready to be proposed.
    TaskEnding(Box<EndReport>),
    /// A task of this node has started or ended.
    TaskChanged { task: TaskId },
    /// The guests of a run that has ended have sent their CPU times, or have timed out.
    GuestTimesFetched { run: EndedRun, times: GuestTimes, reply: ReplySender },
    /// An HTTP client has asked for the metrics.
    MetricsRequested { reply: oneshot::Sender<MetricsInput> },
    /// A task runs at this home, although a restored queue does not list it as running.
    UnlistedTaskRuns { label: String, pid: u32 },
    /// A user's request has succeeded. `action` is a phrase that follows the user's name.
    ActionDone { uid: u32, action: String },
    /// The agent must shut down.
    Shutdown,
    /// The machine is shutting down, so the agent must evict the guest processes and then exit.
    MachineShutdown,
}

impl Event {
    /// Queues the event for the agent. It is dropped if the agent is shutting down.
    pub(super) async fn send_to(self, events: &mpsc::Sender<Event>) {
        let _ = events.send(self).await;
    }
}

/// Channel for the responses to a client. They are dropped if the client reads too slowly or has disconnected.
pub(super) type ReplySender = mpsc::Sender<Response>;

/// Sends a response to a client, which may have disconnected.
pub(super) fn send_response(reply: &ReplySender, response: Response) {
    // A client that has disconnected or does not read loses the response; the event log still has the outcome.
    let _ = reply.try_send(response);
}

/// Replies to a local client from a background task once `operation` has completed. Always returns `Ok`.
pub(super) fn reply_later(
    reply: ReplySender,
    operation: impl Future<Output = Result<Response, Failure>> + Send + 'static,
) -> Result<(), Failure> {
    tokio::spawn(async move { send_response(&reply, operation.await.unwrap_or_else(Response::Failed)) });
    Ok(())
}

/// Returns a channel for the one response to a request. It passes that on to `reply`, and has `action` logged unless it
/// is known to have failed.
pub(super) fn log_action(
    reply: ReplySender,
    events: &mpsc::Sender<Event>,
    caller: Caller,
    action: String,
) -> ReplySender {
    let (events, (sender, mut receiver)) = (events.clone(), mpsc::channel(1));
    tokio::spawn(async move {
        let Some(response) = receiver.recv().await else { return };
        let action = match &response {
            Response::Failed(failure) if failure.code == ExitCode::NoAgent => {
                Some(format!("{action} (unconfirmed: the Raft servers did not respond)"))
            }
            Response::Failed(_) => None,
            Response::Job(JobResponse::Pending) => Some(format!("{action} (unconfirmed: still in progress)")),
            _ => Some(action),
        };
        if let Some(action) = action {
            Event::ActionDone { uid: caller.uid, action }.send_to(&events).await;
        }
        send_response(&reply, response);
    });
    sender
}
