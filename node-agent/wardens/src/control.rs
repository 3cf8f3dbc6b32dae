//! What an agent says to a warden and hears from it, over the warden's socket in the run directory.
//!
//! One frame each way at a time: the agent asks, the warden answers; `Progress` frames may come before the answer
//! of a move. Wardens outlive agents: a restarted agent connects to the sockets that it finds.

use std::net::{IpAddr, SocketAddr};

use migration::cpu::CpuNeeds;
use serde::{Deserialize, Serialize};
use transport::text::Text;
use transport::{Epoch, KeyHash, ProcessId};

/// What the home warden offers to a guest's agent, which passes it to the guest warden that it starts.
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
    /// The home warden's key: the guest warden accepts exactly this one.
    pub home_key: KeyHash,
    /// What the body needs from its node.
    pub needs: Needs,
}

/// What a body needs from a guest node, checked before anything is frozen.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Needs {
    /// Resident bytes now.
    pub memory_bytes: u64,
    /// Processes of the family.
    pub processes: u32,
    /// Threads of the family.
    pub threads: u32,
    /// The user at home.
    pub uid: u32,
    /// How much it gives way to others (`nice(1)`), from 0 to 18.
    pub nice: u8,
    /// Processor features and state layout.
    pub cpu: CpuNeeds,
}

/// A guest warden is up and waits for the home warden.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Accept {
    /// Where it listens (UDP).
    pub addr: SocketAddr,
    /// Its key.
    pub key: KeyHash,
}

/// An agent's request to a home or guest warden.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ToWarden {
    /// Home: look at the process without stopping it; answered by `Offer` or `Refused`.
    Prepare,
    /// Home: move the family to the node whose warden answered `Accept`; answered by `Moved` or `Failed`.
    Move {
        /// The node's name, for messages and events.
        node: String,
        /// Its warden.
        accept: Accept,
    },
    /// Home: bring the family home; answered by `Moved` or `Failed`.
    Recall,
    /// Home and guest: answered by `Status`.
    Status,
    /// Home and guest: the other warden was killed; answered by `Status`.
    PeerGone {
        /// Its key: an earlier or later one is not meant.
        key: KeyHash,
    },
    /// Home and guest: this node has restarted, and nothing of what ran there is left; answered by `Status`.
    NodeGone {
        /// Its name.
        node: String,
    },
    /// Home and guest: the agents have just met there, where the other warden may be, too; answered by `Status`. Wardens that
    /// are older than this hang up.
    NodeAt {
        /// Its name.
        node: String,
        /// Its present address.
        ip: IpAddr,
    },
    /// Guest: answered by `Partners`. Wardens that are older than this hang up.
    Partners,
    /// Home: whether the family splits while it is away, from now on; answered at once by `Status`, also during a move.
    ///
    /// In a family that splits, a process that calls `exec` stays at home unless it is the only one, and the family comes home
    /// before a process forks its third worker (see [`forking_parent`]). The setting is off in a new warden and lasts as long as
    /// the warden does. Wardens that are older than this hang up, and their families never split.
    Split(bool),
    /// Home, after `Prepare`: answered by `Requirements`. Wardens that are older than this hang up.
    Requirements {
        /// Whether to find out the size of the rseq area, for which a process at home is stopped briefly.
        with_rseq: bool,
    },
}

/// What a family requires of a guest's kernel beyond its [`Needs`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requirements {
    /// The highest process or thread ID, which a body keeps.
    pub highest_id: u32,
    /// The size with which its threads register for restartable sequences; 0 if they do not, or if it is unknown.
    pub rseq_bytes: u32,
}

/// The reason that a warden records when the family came home so that this process could fork a pool of workers.
#[must_use]
pub fn fork_reason(parent: u32) -> String {
    format!("{FORK_REASON}{parent}")
}

/// The process that was about to fork, if this reason for a return is a [`fork_reason`].
#[must_use]
pub fn forking_parent(reason: &str) -> Option<u32> {
    reason.strip_prefix(FORK_REASON)?.parse().ok()
}

const FORK_REASON: &str = "the forked workers of process ";

/// A warden's answer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum FromWarden {
    /// To `Prepare`.
    Offer(Offer),
    /// To `Prepare` and `Recall`: what cannot move, with its reasons; the program was not touched.
    Refused(Vec<Text>),
    /// While a move is under way, and while a large family is inspected.
    Progress {
        /// Pre-copy round, from 1; 0 before the first.
        round: u32,
        /// Bytes sent so far.
        bytes: u64,
    },
    /// The move is done.
    Moved(MoveReport),
    /// The move did not happen.
    Failed {
        /// What failed, where, why, what to do next.
        reason: Text,
        /// The program goes on where it was; if not, it has ended.
        goes_on: bool,
    },
    /// To `Status`.
    Status(WardenStatus),
    /// To `Partners`: the guests at the other ends of direct ways, each with the round trips in a second since the last answer.
    Partners(Vec<(String, f64)>),
    /// To `Requirements`.
    Requirements(Requirements),
}

/// One completed move in figures.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MoveReport {
    /// The epoch that began.
    pub epoch: Epoch,
    /// The node the family is at now.
    pub at: String,
    /// Bytes on the wire.
    pub bytes_sent: u64,
    /// Bytes resident at the freeze.
    pub bytes_resident: u64,
    /// Pre-copy rounds.
    pub rounds: u32,
    /// Bytes that the family changed in a second while they were sent.
    pub dirty_rate: u64,
    /// From the first stopped thread to the first running one, in microseconds.
    pub pause_us: u64,
    /// From the request to the end, in microseconds.
    pub total_us: u64,
}

/// A warden's family, as `ps` shows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WardenStatus {
    /// The warden's own process.
    pub pid: u32,
    /// Its key.
    pub key: KeyHash,
    /// `home` or `guest`.
    pub role: WardenRole,
    /// The family's first process.
    pub process: ProcessId,
    /// The home node's name.
    pub home_name: String,
    /// Where the family is; equals `home_name` when it is at home.
    pub at: String,
    /// Of the current residence.
    pub epoch: Epoch,
    /// True while a move is under way.
    pub moving: bool,
    /// The family's processes, first one first.
    pub processes: Vec<ProcessStatus>,
    /// Calls forwarded since the warden started.
    pub calls: u64,
    /// Payload bytes of those calls, both ways.
    pub call_bytes: u64,
    /// Home: calls since the last move that have left something behind.
    pub effects: u64,
    /// Calls that were refused with ENOSYS, by name with their count: what `why` tells.
    pub refused_calls: Vec<(String, u64)>,
}

/// One process of a family.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ProcessStatus {
    /// The pid at home.
    pub pid: u32,
    /// Its pid as the warden's own node sees it: the deputy at home, the body at the guest.
    pub local_pid: u32,
    /// `/proc/PID/comm`.
    pub command: String,
    /// Threads.
    pub threads: u32,
}

/// The content of a guest warden's [`CPU_TIME_FILE`](machine::config::CPU_TIME_FILE).
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct CpuTime {
    /// The family's first process.
    pub family: ProcessId,
    /// The warden's own process.
    pub warden: u32,
    /// CPU time of all bodies that the warden has had.
    pub cpu_ms: u64,
}

/// Which end of a family a warden keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WardenRole {
    /// Traces the deputy, grants epochs.
    Home,
    /// Traces the body.
    Guest,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_return_for_a_fork_is_distinguished_from_others() {
        assert_eq!(forking_parent(&fork_reason(4711)), Some(4711));
        assert_eq!(forking_parent("clone with CLONE_VM"), None);
    }
}
