//! Lets the families that load balancing has migrated adopt the young processes of their runs.
//!
//! ```text
//! each check for migrations ──▶ warm families ──▶ Linger to their wardens, slot requests to their guests
//! watcher thread ──▶ the run's computing processes ──▶ policy ──▶ Adopt to a warden ──▶ the program's record
//! ```
//!
//! Nothing here is saved. A new agent finds the families that still have processes, and the others end by themselves.

mod founders;
mod hosted;
mod member;
mod place;
mod run;
mod warm;
mod watcher;

use std::collections::BTreeMap;

use machine::mark::RunMark;
use machine::shares::Quotas;
use protocol::balance::{SlotGrant, SlotRequest};
use protocol::control::AdoptionOutcome;
use transport::{Epoch, NodeId, ProcessId};

use self::founders::ShortRuns;
pub(super) use self::hosted::HostedSlots;
use self::run::AdoptingRun;
use self::watcher::Sighting;

/// Name of the capability with which a node advertises that it answers slot requests.
pub(crate) const CAPABILITY_SLOTS: &str = "grants slots";

/// The runs of this home that have had a family which could adopt.
#[derive(Debug)]
pub(super) struct Adopter {
    runs: BTreeMap<RunMark, AdoptingRun>,
    watcher_quota: Quotas,
    pub(super) short_runs: ShortRuns,
}

impl Default for Adopter {
    fn default() -> Adopter {
        Adopter {
            runs: BTreeMap::new(),
            short_runs: ShortRuns::default(),
            watcher_quota: Quotas::new(WATCHED_RUNS_MAX, WATCHED_RUNS_PER_USER_MAX),
        }
    }
}

/// A process, and the family that is asked to adopt it.
#[derive(Clone, Debug)]
pub(crate) struct Adoption {
    pub(crate) process: ProcessId,
    pub(crate) family: ProcessId,
    pub(crate) guest: NodeId,
    pub(crate) epoch: Epoch,
    program: String,
}

/// An action that the agent performs for one run.
#[derive(Debug)]
pub(crate) enum AdoptionAction {
    /// Set whether a family outlives its processes. If so, [`AdoptionMessage::LingerReplied`] follows.
    Linger { family: ProcessId, lingers: bool },
    /// Ask a guest for slots. [`AdoptionMessage::SlotsGranted`] follows.
    RequestSlots(NodeId, SlotRequest),
    /// Have a process adopted if it may migrate. [`AdoptionMessage::Ended`] follows.
    Adopt(Adoption),
    /// Log how many processes a family has adopted at a guest.
    LogTotal { family: ProcessId, guest: NodeId, uid: u32, count: u32 },
}

/// An event of one run.
#[derive(Debug)]
pub(crate) enum AdoptionMessage {
    Sighted(Sighting),
    /// The warden's reply, or `None` if it was too busy to give one.
    LingerReplied {
        family: ProcessId,
        is_accepted: Option<bool>,
    },
    SlotsGranted(NodeId, Option<SlotGrant>),
    Adopted(Adoption),
    Ended(Adoption, AdoptionOutcome),
}

/// The limits on the runs that adopt at the same time, each of which takes a thread.
const WATCHED_RUNS_MAX: u64 = 64;
const WATCHED_RUNS_PER_USER_MAX: u64 = 16;

/// The most private memory of a process that is offered. It leaves room for growth within the 16 MiB that a warden sends.
const PRIVATE_BYTES_MAX: u64 = 14 << 20;
