//! The control protocol between an agent and a warden, over the warden's socket in the run directory.
//!
//! The agent sends one request at a time and the warden replies. `Progress` frames may precede the reply to a move.
//! Wardens outlive agents, so a restarted agent reconnects to the sockets that it finds.

use std::net::{IpAddr, SocketAddr};

use machine::reason::{Reason, ReasonCode};
use migration::cpu::CpuFeatures;
use serde::{Deserialize, Serialize};
use transport::text::Text;
use transport::wire::added;
use transport::{Epoch, KeyHash, ProcessId};

pub use crate::came_home::{CameHomeRecord, RecallCause};
use crate::traffic::FamilyTraffic;

/// The home warden's offer of a family to a guest's agent, which passes it to the guest warden that it starts.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Offer {
    /// The family's first process.
    pub process: ProcessId,
    /// The home node's name, for messages and events.
    pub home_name: String,
    /// The command name (`/proc/PID/comm`), for messages and events.
    pub command: String,
    /// The epoch that home will grant if the move commits.
    pub epoch: Epoch,
    /// The home warden's key. The guest warden accepts no other.
    pub home_key: KeyHash,
    /// The resources that the family needs from the guest node.
    pub needs: ResourceNeeds,
}

/// The resources that a family needs from a guest node. They are checked before anything is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResourceNeeds {
    /// Current resident memory in bytes.
    pub memory_bytes: u64,
    /// Number of processes in the family.
    pub processes: u32,
    /// Number of threads in the family.
    pub threads: u32,
    /// UID of the owner at home.
    pub uid: u32,
    /// The family's nice value (see `nice(1)`), from 0 to 18.
    pub nice: u8,
    /// Required CPU features and register state layout.
    pub cpu: CpuFeatures,
}

/// A guest warden's acceptance of an offer: it has started and is waiting for the home warden.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GuestWardenEndpoint {
    /// UDP address on which the guest warden listens.
    pub addr: SocketAddr,
    /// Hash of the guest warden's key.
    pub key: KeyHash,
}

/// An agent's request to a home or guest warden.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ToWarden {
    /// Asks a home warden to inspect the process without stopping it. The reply is `Offer` or `Refused`.
    Prepare,
    /// Asks a home warden to migrate the family to the node that accepted it. The reply is `Moved` or `Failed`.
    Move {
        /// The node's name, for messages and events.
        node: String,
        /// Address and key of that node's guest warden.
        accept: GuestWardenEndpoint,
        /// How a process at home leaves. Older wardens ignore this, so the move must follow [`ToWarden::prepare`] with
        /// the same value.
        #[serde(default, with = "added")]
        sharing: Sharing,
        /// Whether load balancing or an eviction has chosen this move, and no user.
        #[serde(default, with = "added")]
        is_automatic: bool,
    },
    /// Asks a home warden to bring the family home. The reply is `Moved` or `Failed`.
    Recall,
    /// Queries a home or guest warden's status. The reply is `Status`.
    Status,
    /// Notifies a home or guest warden that its peer warden was killed. The reply is `Status`.
    PeerGone {
        /// Hash of the killed warden's public key, which distinguishes it from earlier and later peer wardens.
        key: KeyHash,
    },
    /// Notifies a home or guest warden that a node has restarted and lost everything that ran on it. The reply is
    /// `Status`.
    NodeGone {
        /// Name of the node.
        node: String,
    },
    /// Notifies a home or guest warden of the address at which the agent has just reached a node, where the peer warden
    /// may be reachable too. The reply is `Status`. Older wardens close the connection.
    NodeAt {
        /// Name of the node.
        node: String,
        /// Current IP address of the node.
        ip: IpAddr,
    },
    /// Asks a guest warden for its direct channel traffic. The reply is `Partners`. Older wardens close the connection.
    Partners,
    /// Sets whether a family that is away "splits", which means that its new processes stay at home, where they can
    /// migrate separately. The home warden replies `Status` immediately, even during a move.
    ///
    /// In a family that splits, a process that calls `exec` stays at home unless it is the only one, and the family
    /// comes home before a process forks its third worker (see [`RecallCause::Fork`]), and when its remote
    /// accesses take too much of its time. The setting is off in a new
    /// warden and lasts as long as the warden does. Older wardens close the connection, and their families never split.
    Split(bool),
    /// Asks a home warden, after `Prepare`, what the family requires of a guest's kernel. The reply is `Requirements`.
    /// Older wardens close the connection.
    Requirements {
        /// Whether to find out the size of the rseq area, for which a process at home is stopped briefly.
        with_rseq: bool,
    },
    /// Asks a home or guest warden to report its family's next activity, so that an idle one need not be polled. The
    /// replies are `Status` immediately, and `Active` once the status may have changed. Computation without forwarded
    /// calls is not reported. Older wardens close the connection.
    Watch,
    /// Asks a guest warden for its traffic counters. The reply is `Traffic`. Older wardens close the connection.
    Traffic,
    /// Like `Prepare`, for a `Move` with [`Sharing::Alone`]. Older wardens close the connection.
    PrepareAlone,
    /// Notifies a home warden that its family shares memory with a lost one, and must exit too. The sender holds the
    /// user's lock for losses, and the family exits when that is released. The reply is `Held`, or `Status` if the request
    /// must be repeated. Older wardens close the connection.
    SharerLost {
        /// Why the family is terminated.
        reason: Text,
    },
    /// Asks a guest warden to send its family home if the node is running out of memory. The reply is `Status`. Older
    /// wardens close the connection.
    CheckMemory,
    /// Notifies a guest warden that its family is being evicted, and must migrate however long it is frozen. The reply is
    /// `Status`. Older wardens close the connection.
    MustLeave,
    /// Sets whether a home warden keeps its family's wardens for a few seconds after the last process has exited. It
    /// applies until the next migration. The reply is `Status`, or `Refused` if the family can adopt nothing.
    Linger(bool),
    /// Asks a home warden to add a process at home to its family at the guest. The replies are `Adopted` if that
    /// succeeds, and in any case `AdoptionEnded`.
    Adopt {
        /// The process to adopt.
        process: ProcessId,
        /// The epoch of the family's stay at the guest that the agent has chosen.
        epoch: Epoch,
    },
}

impl ToWarden {
    /// Returns the request that prepares a `Move` with this `sharing`.
    #[must_use]
    pub fn prepare(sharing: Sharing) -> ToWarden {
        match sharing {
            Sharing::Together => ToWarden::Prepare,
            Sharing::Alone => ToWarden::PrepareAlone,
        }
    }
}

/// How a process that shares memory leaves home. It holds until the family is home again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    /// All its sharers migrate with it, and so does their shared memory. If one of them is away alone, it leaves alone
    /// too. A family that is already away moves as it is.
    #[default]
    Together,
    /// Only this process migrates, and its shared memory stays at home. This is refused for a family that is away
    /// and has taken several processes along.
    Alone,
}

/// A family's requirements on the guest's kernel, in addition to its [`ResourceNeeds`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelRequirements {
    /// The highest process or thread ID in the family. Bodies keep their IDs at the guest.
    pub highest_id: u32,
    /// Size of the area that the threads registered for restartable sequences (rseq), or 0 if there is none or it is
    /// unknown.
    pub rseq_bytes: u32,
}

/// A warden's reply to an agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FromWarden {
    /// Reply to `Prepare`: the family can migrate.
    Offer(Offer),
    /// Reply to `Prepare` or `Recall`: the reasons why the family cannot migrate. The program was not affected.
    Refused(#[serde(with = "machine::reason::as_texts")] Vec<Reason>),
    /// Progress report, sent during a migration and while a large family is being inspected.
    Progress {
        /// Pre-copy round, from 1; 0 before the first.
        round: u32,
        /// Bytes sent so far.
        bytes: u64,
        /// Bytes that will have been sent after the current round, if known. It grows with each round.
        #[serde(default, with = "added")]
        bytes_total: Option<u64>,
    },
    /// The migration succeeded.
    Moved(MoveReport),
    /// The migration failed.
    Failed {
        /// Error message for the user: what failed, where, why, and what to do next.
        reason: Text,
        /// Whether the program keeps running where it was. If not, it has exited.
        still_runs: bool,
        /// Whether the frozen program has turned out to be unable to migrate, so that trying again would not help.
        #[serde(default, with = "added")]
        is_obstacle: bool,
        /// The kind of the reason.
        #[serde(default, with = "added")]
        code: ReasonCode,
    },
    /// Reply to `Status`.
    Status(WardenStatus),
    /// Reply to `Partners`: the guests at the other ends of direct channels, each with its round trips per second since
    /// the last reply.
    Partners(Vec<(String, f64)>),
    /// Reply to `Requirements`.
    Requirements(KernelRequirements),
    /// Last reply to `Watch`.
    Active,
    /// Reply to `Traffic`.
    Traffic(FamilyTraffic),
    /// Reply to `SharerLost`: the family is given up, and none of its calls is executed any more.
    Held,
    /// First reply to `Adopt`: the process runs at the guest.
    Adopted,
    /// Last reply to `Adopt`.
    AdoptionEnded(AdoptionOutcome),
}

/// The outcome for a process that a family was asked to adopt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdoptionOutcome {
    /// The process has stayed at home, because it cannot join the family.
    Refused,
    /// The process has stayed at home, and the family adopts no others at this guest.
    FamilyClosed,
    /// The process's program has ended at the guest.
    Finished(AdoptedUsage),
    /// The family has had to come home.
    Recalled,
    /// The outcome shows nothing about the program: the family was busy or has moved, or the process was killed.
    Inconclusive,
}

/// The resources that an adopted process has used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdoptedUsage {
    /// The program's CPU time on both nodes, in microseconds.
    pub cpu_us: u64,
    /// The program's peak resident memory.
    pub peak_bytes: u64,
    /// The process's share of the home warden's CPU time, in microseconds.
    pub home_cpu_us: u64,
    /// The number of calls that were forwarded home.
    pub calls: u32,
}

/// The number of processes from which a family adopts no more. A warden's one thread keeps about that many compilers busy.
pub const FAMILY_SLOTS_MAX: u8 = 4;

/// Statistics of one completed migration.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MoveReport {
    /// The epoch of the family's stay at its new location.
    pub epoch: Epoch,
    /// The node the family is at now.
    pub at: String,
    /// Bytes of the migration that were sent over the network.
    pub bytes_sent: u64,
    /// The family's resident memory when it was frozen, in bytes.
    pub bytes_resident: u64,
    /// Number of pre-copy rounds.
    pub rounds: u32,
    /// Bytes per second that the family dirtied during pre-copy.
    pub dirty_rate: u64,
    /// Downtime in microseconds, from the first stopped thread to the first running one.
    pub pause_us: u64,
    /// Total duration in microseconds, from the request to completion.
    pub total_us: u64,
    /// Number of processes that migrated, if known.
    #[serde(default, with = "added")]
    pub processes: Option<u32>,
    /// Whether the family left home without its sharers, so that their shared memory stayed there.
    #[serde(default, with = "added")]
    pub is_alone: bool,
}

/// The state of a warden and its family, from which the agent builds `homing ps`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WardenStatus {
    /// PID of the warden.
    pub pid: u32,
    /// Hash of the warden's key.
    pub key: KeyHash,
    /// Whether this is a home or a guest warden.
    pub role: WardenRole,
    /// The family's first process.
    pub process: ProcessId,
    /// The home node's name.
    pub home_name: String,
    /// Name of the node where the family runs. It equals `home_name` when the family is at home.
    pub at: String,
    /// The current epoch.
    pub epoch: Epoch,
    /// Whether a migration is in progress.
    pub moving: bool,
    /// The family's processes, starting with its first process.
    pub processes: Vec<ProcessStatus>,
    /// Calls forwarded since the warden started.
    pub calls: u64,
    /// Payload bytes of the forwarded calls, in both directions.
    pub call_bytes: u64,
    /// Number of forwarded system calls with lasting side effects since the last migration. Only home wardens count
    /// them.
    pub effects: u64,
    /// Name and count of each call that was refused with ENOSYS, as shown by `homing why`.
    pub refused_calls: Vec<(String, u64)>,
    /// Whether the guest warden answers the home warden's probes. `None` while the family is at home, from a guest
    /// warden, and from an older warden.
    #[serde(default, with = "added")]
    pub is_in_contact: Option<bool>,
    /// One entry for each process and each shared memory object that stays at home for it. Only home wardens report
    /// these.
    #[serde(default, with = "added")]
    pub home_shared: Vec<HomeSharedUsage>,
    /// Percentage of the last second that the family spent on remote accesses. Only home wardens report it.
    #[serde(default, with = "added")]
    pub remote_access_percent: u8,
    /// Calls that guests have answered from the file cache since the family left home. Only home wardens report it.
    #[serde(default, with = "added")]
    pub cached_calls: u64,
    /// Set by a home warden while the family's guest does not answer.
    #[serde(default, with = "added")]
    pub guest_silence: Option<GuestSilence>,
    /// Why home gives the family's guest no promises for its file cache. Only home wardens report it.
    #[serde(default, with = "added")]
    pub file_cache_off: Option<Text>,
    /// Whether the family would survive the loss of its guest. Only home wardens report it, and only if recovery is on.
    #[serde(default, with = "added")]
    pub recovery: Option<RecoveryStatus>,
    /// The kind of reason in `file_cache_off`.
    #[serde(default, with = "added")]
    pub file_cache_off_code: Option<ReasonCode>,
    /// The names and counts of the most frequent of `calls`, in that order. Only home wardens report them.
    #[serde(default, with = "added")]
    pub frequent_calls: Vec<(String, u64)>,
}

/// Whether a family that is away could continue from its recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStatus {
    /// Covered by the point that was taken at this time, in milliseconds since the Unix epoch.
    CoveredSince(u64),
    /// Not covered, for this reason.
    Uncovered(Text),
}

impl WardenStatus {
    /// Returns the status of a guest warden on the node `at` that has not received anything from home yet.
    #[must_use]
    pub fn new(pid: u32, key: KeyHash, process: ProcessId, home_name: &str, at: &str) -> WardenStatus {
        WardenStatus {
            pid,
            key,
            role: WardenRole::Guest,
            process,
            home_name: home_name.to_owned(),
            at: at.to_owned(),
            epoch: Epoch(0),
            moving: true,
            processes: Vec::new(),
            calls: 0,
            call_bytes: 0,
            effects: 0,
            refused_calls: Vec::new(),
            is_in_contact: None,
            guest_silence: None,
            home_shared: Vec::new(),
            remote_access_percent: 0,
            cached_calls: 0,
            file_cache_off: None,
            file_cache_off_code: None,
            frequent_calls: Vec::new(),
            recovery: None,
        }
    }
}

/// How long home has waited for a guest that does not answer. The most urgent value is the smallest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GuestSilence {
    /// Seconds until home gives up the guest.
    pub remaining_s: u64,
    /// Seconds since the guest last answered.
    pub silent_s: u64,
    /// Whether the process will then be recovered, as far as home knows now.
    #[serde(default, with = "added")]
    pub is_covered: bool,
}

impl GuestSilence {
    /// Describes the wait for the guest with this name.
    #[must_use]
    pub fn describe(self, guest: &str) -> String {
        let next = if self.is_covered { "recovering" } else { "giving up" };
        format!("{guest} silent for {} s, {next} in {} s", self.silent_s, self.remaining_s)
    }
}

/// The remote accesses of one process to one shared memory object that stays at home. The counts only grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HomeSharedUsage {
    /// PID of the process at home.
    pub pid: u32,
    /// ID of the object, which is the same for all its sharers.
    pub memory: u64,
    /// Number of remote accesses, including futex calls.
    pub accesses: u64,
    /// Bytes of shared memory that these accesses read or wrote.
    pub bytes: u64,
}

/// One process of a family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessStatus {
    /// PID of the process at home.
    pub pid: u32,
    /// PID on the warden's own node: that of the deputy at home, or of the body at the guest.
    pub local_pid: u32,
    /// Command name, from `/proc/PID/comm`.
    pub command: String,
    /// Number of threads.
    pub threads: u32,
}

/// The CPU time that a family has used on a guest, as its guest warden writes it to
/// `CPU_TIME_EXTENSION`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct GuestCpuTime {
    /// The family's first process.
    pub family: ProcessId,
    /// PID of the guest warden.
    pub warden: u32,
    /// Total CPU time of all bodies that the warden has hosted, in milliseconds.
    pub cpu_ms: u64,
}

/// The side of a family that a warden supervises.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WardenRole {
    /// The home warden, which traces the deputies and grants epochs.
    Home,
    /// The guest warden, which traces the bodies.
    Guest,
}
