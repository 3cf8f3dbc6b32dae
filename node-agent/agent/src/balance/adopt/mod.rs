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
use protocol::balance::SlotRequest;
use transport::{NodeId, ProcessId};

use self::founders::ShortRuns;
pub(super) use self::hosted::HostedSlots;
use self::run::AdoptingRun;
use crate::event::Adoption;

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

/// The limits on the runs that adopt at the same time, each of which takes a thread.
const WATCHED_RUNS_MAX: u64 = 64;
const WATCHED_RUNS_PER_USER_MAX: u64 = 16;

/// The most private memory of a process that is offered. It leaves room for growth within the 16 MiB that a warden sends.
const PRIVATE_BYTES_MAX: u64 = 14 << 20;
