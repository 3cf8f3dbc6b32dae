//! The protocol between agents: one request and one response per stream.

use std::net::SocketAddr;

use cluster::queue::TaskId;
use ipc_messages::ports::PortList;
use jobs::output::{OutputChunk, Stream};
use machine::procfs;
use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};
use transport::text::Text;
use transport::wire::added;
use transport::{Capabilities, KeyHash, NodeId, ProcessId};

use crate::api::ForwardedRequest;
use crate::balance::{CapacityReply, CapacityRequest, RebalanceRequest, SlotGrant, SlotRequest};
use crate::control::{GuestWardenEndpoint, Offer};
use crate::rates::NodeRates;
use crate::view::{ClosedReason, Flow, LoggedEvent, MoveInProgress, Process};

mod accounting;
mod ends;
mod refusal;

pub use accounting::{GuestUsage, TaskUsage, UsageReport};
pub use ends::{EndId, OpenEnd};
pub use machine::reason::released::PeerError;
pub use refusal::{FAMILY_THREADS_MAX, GUEST_FAMILIES_MAX, NO_UDP_PORTS_HINT, Refusal};

/// A request from one agent to another.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Introduces the sender and lists the members that it knows. Reply: `Hello`.
    Hello(Hello),
    /// The sender's periodic status report. Reply: `Ack`.
    Report(Box<Report>),
    /// Asks whether the receiver would accept this family. Reply: `Refused`, with an empty list if it would.
    Check(Box<Offer>),
    /// Asks the receiver to accept this family and start a guest warden. Reply: `Accepted` or `Refused`.
    Place(Box<Offer>),
    /// Reports that one of the sender's wardens was killed. Reply: `Ack`.
    WardenGone {
        /// The family's first process.
        process: ProcessId,
        /// Hash of the killed warden's key.
        key: KeyHash,
    },
    /// Requests a new certificate for the sender's key. Reply: `Certified`.
    Certify {
        /// The certificate signing request, DER-encoded.
        request_der: Vec<u8>,
    },
    /// Sent by a guest to a family's home, to propose migrating the family elsewhere. Reply: `Decided`.
    ProposeMove(Box<RebalanceRequest>),
    /// Asks whether the receiver has capacity for one of the sender's families. Reply: `Capacity`, or none if loads are
    /// not known yet.
    Capacity(Box<CapacityRequest>),
    /// Requests a chunk of the output of a task whose home is the receiver, on behalf of a user. Reply: `Output`.
    Output {
        /// The task to read from.
        task: TaskId,
        /// Number of the attempt.
        attempt: u32,
        /// Standard output or standard error.
        stream: Stream,
        /// Byte offset at which to start reading.
        offset: u64,
        /// User ID of the requester.
        uid: u32,
    },
    /// Sends a signal to a task whose home is the receiver, on behalf of a user. Reply: `Signalled`.
    Signal {
        /// The task to signal.
        task: TaskId,
        /// Number of the attempt.
        attempt: u32,
        /// Signal number, as in signal(7).
        signal: i32,
        /// User ID of the requester.
        uid: u32,
    },
    /// Requests the receiver's capabilities. Reply: `Capabilities`, or none from a version that lacks this request.
    Capabilities,
    /// Tests whether the receiver's wardens are reachable: asks it to open a warden UDP port briefly and echo datagrams
    /// that contain the nonce. Reply: `Echo`. Sent only to nodes that advertise this capability.
    Echo {
        /// Random value that identifies the probe datagrams.
        nonce: u64,
    },
    /// Lists the sender's ports. Reply: `Ack`. Sent only to nodes that advertise support for ports.
    Ports(PortList),
    /// Requests the ends of pipes and connections that the receiver's programs hold. Reply: `OpenEnds`. Sent only to
    /// nodes that advertise this capability.
    OpenEnds,
    /// Asks which of the receiver's pipe and socket ends are offloaded to direct channels. Reply: `OffloadedEnds`.
    /// Sent only to nodes that advertise this capability.
    OffloadedEnds,
    /// Terminates the processes that a job's finished tasks have left running on the receiver. Reply:
    /// `LeftoversKilled`. Sent only to nodes that advertise this capability.
    KillLeftovers {
        /// Job number.
        job: u64,
        /// Index of a single task, or `None` for all tasks.
        index: Option<u32>,
        /// User ID of the requester.
        uid: u32,
    },
    /// A request of one of the sender's users. The replies are not a `PeerResponse`, but the
    /// [responses](crate::api::Response) that a local client would get. Sent only in the current encoding.
    Forwarded(Box<ForwardedRequest>),
    /// Requests the CA key, which only a Raft server gets. Reply: `CaKey`. Sent only at storage format 2 or later.
    CaKey,
    /// Requests the receiver's names for these users. Reply: `UserNames`. Sent only to nodes that advertise this
    /// capability.
    UserNames {
        /// The user IDs.
        uids: Vec<u32>,
    },
    /// Requests the transfer rates that the receiver measures. Reply: `Rates`. Sent only to nodes that advertise this
    /// capability.
    Rates,
    /// Requests the current CPU times of the sender's families. Reply: `GuestUsage`. Sent only to nodes that have hosted
    /// a family of this version.
    GuestUsage,
    /// Asks how many processes the sender's families at the receiver may adopt. Reply: `Slots`. Sent only to nodes that
    /// advertise this capability.
    Slots(SlotRequest),
    /// Like `Signal`, for some of the task's processes. An earlier release refuses it.
    SignalPart {
        /// The task to signal.
        task: TaskId,
        /// Number of the attempt.
        attempt: u32,
        /// Signal number, as in signal(7).
        signal: i32,
        /// User ID of the requester.
        uid: u32,
        /// The processes that get the signal.
        target: cluster::queue::SignalTarget,
    },
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerResponse {
    /// Reply to `Hello`.
    Hello(Hello),
    /// Reply to `Report`, `WardenGone` and `Ports`.
    Ack,
    /// Reply to `Place`: the guest warden that is now waiting for the family.
    Accepted(GuestWardenEndpoint),
    /// Reply to `Check` and `Place`: the reasons for refusing the family.
    Refused(Vec<Refusal>),
    /// Reply to `Certify`: the PEM-encoded certificate, or an error.
    Certified(Result<String, PeerError>),
    /// Reply to `ProposeMove`: the chosen target node, or `None` if the family stays.
    Decided(Option<NodeNumber>),
    /// Reply to the `Capacity` request.
    Capacity(Box<CapacityReply>),
    /// Reply to `Output`: the chunk and the number of bytes that could not be written to disk, or an error.
    Output(Result<(OutputChunk, u64), PeerError>),
    /// Reply to `Signal`: success or an error.
    Signalled(Result<(), PeerError>),
    /// Reply to the `Capabilities` request.
    Capabilities(Capabilities),
    /// Reply to `Echo`: the UDP socket that was opened for the reachability test, or `None` if no UDP port is free.
    Echo(Option<EchoSocket>),
    /// Reply to the `OpenEnds` request.
    OpenEnds(Vec<OpenEnd>),
    /// Reply to `OffloadedEnds`: the inode numbers of the pipes and sockets that use direct channels.
    OffloadedEnds(Vec<u64>),
    /// Reply to `KillLeftovers`: whether there were any leftover processes, or an error.
    LeftoversKilled(Result<bool, PeerError>),
    /// Reply to the `CaKey` request; `None` if the node does not have the key, or the requester may not have it.
    CaKey(Option<SecretPem>),
    /// Reply to `UserNames`: the user IDs that have a name, with that name.
    UserNames(Vec<(u32, Text)>),
    /// Reply to the `Rates` request.
    Rates(Box<NodeRates>),
    /// Reply to the `GuestUsage` request.
    GuestUsage(Vec<GuestUsage>),
    /// Reply to the `Slots` request; `None` if the node does not know its load or those families yet.
    Slots(Option<SlotGrant>),
}

/// A private key in PEM format, which debug output omits.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
#[debug("SecretPem(..)")]
pub struct SecretPem(pub String);

/// The message with which an agent introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The sender. Its id and name must be those of its certificate.
    pub member: Member,
    /// The machine that the sender runs on.
    pub machine: NodeBoot,
    /// The other members that the sender knows.
    pub members: Vec<Member>,
    /// Whether the sender holds the key of the cluster's CA.
    pub has_ca_key: bool,
}

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's ID, which is derived from its key and never reused.
    pub id: NodeId,
    /// The node's name in the cluster.
    pub name: String,
    /// UDP address of the node's agent.
    pub addr: SocketAddr,
}

/// A UDP socket that another agent has opened briefly, so that the requester can test whether its wardens are
/// reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoSocket {
    /// Address of the socket, which echoes datagrams that contain the request's nonce.
    pub echo_addr: SocketAddr,
    /// The requesting agent's address, as the other agent sees it.
    pub observed_addr: SocketAddr,
}

/// Identifies one boot of a node. Several nodes can share a machine: a process belongs to the node in whose network
/// namespace it runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBoot {
    /// The kernel's boot ID, which is the same for all nodes on one machine.
    pub boot_id: String,
    /// Inode number of the node's network namespace.
    pub network_namespace: u64,
    /// Start time of the node's PID 1, in clock ticks. If it or the boot ID changes, none of the node's earlier
    /// processes survive.
    pub started_ticks: u64,
}

impl NodeBoot {
    /// Returns the machine that this process runs on.
    ///
    /// # Errors
    /// If `/proc` is not mounted.
    pub fn current() -> std::io::Result<NodeBoot> {
        let started_ticks = procfs::process(1).map_or(0, |first| first.start_ticks);
        let boot_id = procfs::boot_id();
        Ok(NodeBoot { boot_id, network_namespace: procfs::network_namespace(0)?, started_ticks })
    }
}

/// A node's status, sent once a second. A lost report is superseded by the next.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Start time of the agent, in milliseconds since 1970-01-01 UTC. Event numbers restart with each incarnation.
    pub incarnation: u64,
    /// Load of the node as a whole.
    pub sample: NodeLoadSample,
    /// The managed processes whose home is this node, with command names only: full command lines are never sent.
    pub processes: Vec<Process>,
    /// The bodies that the node hosts for other homes.
    pub bodies: Vec<BodySample>,
    /// Traffic of the node's processes.
    pub flows: Vec<Flow>,
    /// Migrations of the node's processes that are in progress.
    pub moves: Vec<MoveInProgress>,
    /// The node's latest events with their sequence numbers, oldest first.
    pub events: Vec<(u64, LoggedEvent)>,
    /// Resource usage of tasks and guest families. `None` means that the previous report's figures still apply.
    #[serde(default, with = "added")]
    pub accounting: Option<UsageReport>,
    /// Whether `processes`, `bodies` and the usage of guest families are left out, because those of the previous report
    /// still apply. Set only for nodes that advertise this capability.
    #[serde(default, with = "added")]
    pub repeats_rows: bool,
}

/// A node's load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeLoadSample {
    /// Utilization of all CPUs, from 0 to 100.
    pub cpu_percent: f32,
    /// Number of CPUs.
    pub cpus: u32,
    /// Memory in use.
    pub mem_used_bytes: u64,
    /// Total memory.
    pub mem_total_bytes: u64,
    /// Why the node accepts no guest processes, if it has been closed.
    pub closed: Option<ClosedReason>,
    /// Whether writing a task record to the node's disk has failed recently.
    pub disk_fails: bool,
    /// Whether load balancing is turned off on the node. An older agent does not report it.
    #[serde(default, with = "added")]
    pub is_balancing_off: bool,
    /// The sender's CPU features and self-test results. An older agent reports no restriction.
    #[serde(default, with = "added")]
    pub abilities: NodeAbilities,
    /// Number of the node's families that have been recovered since its agent started.
    #[serde(default, with = "added")]
    pub recoveries: u64,
}

/// The abilities of a node's machine to send programs away and to host them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAbilities {
    /// The CPU features that its own programs use, as the low and high half of a bit set.
    pub cpu_features: [u64; 2],
    /// The CPU features that it does not offer to guest processes, in the same form.
    pub lacking_cpu_features: [u64; 2],
    /// Whether its self-test has shown that programs cannot leave it.
    pub cannot_send: bool,
    /// Whether its self-test has shown that it cannot host programs.
    pub cannot_host: bool,
    /// Memory that the tasks of other homes may reserve there.
    #[serde(default, with = "added")]
    pub guest_memory_bytes: u64,
    /// Whether the machine is shutting down, and will kill the guest processes that do not leave.
    #[serde(default, with = "added")]
    pub is_shutting_down: bool,
}

/// The resources that a body uses on its guest.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct BodySample {
    /// The family's first process.
    pub family: ProcessId,
    /// This process's pid at home.
    pub pid: u32,
    /// CPU usage, where 100 is one full core.
    pub cpu_percent: f32,
    /// Resident memory.
    pub rss_bytes: u64,
    /// Number of threads.
    pub threads: u32,
}
