//! The warm families of one run, their slots, and what the run has shown about its programs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use machine::sys::clock;
use policy::balance::adoption::ProgramRecord;
use protocol::balance::SlotGrant;
use transport::{Epoch, NodeId, ProcessId};

use super::watcher::Watcher;
use crate::event::Sighting;
use crate::programs::families::{Families, Family};

#[derive(Debug, Default)]
pub(super) struct AdoptingRun {
    pub(super) uid: u32,
    pub(super) families: BTreeMap<ProcessId, WarmFamily>,
    pub(super) guests: BTreeMap<NodeId, GuestSlots>,
    pub(super) programs: HashMap<String, ProgramRecord>,
    /// The watcher exists while a family is not closed.
    pub(super) watcher: Option<Watcher>,
    pub(super) sighting: Sighting,
    /// The live processes that have been offered to a family. Each gets one attempt.
    pub(super) offered: BTreeSet<u32>,
    /// The CPU demand at home, in cores, of everything but this run.
    pub(super) other_demand: f64,
}

/// One stay of a family at a guest.
#[derive(Debug)]
pub(super) struct WarmFamily {
    pub(super) guest: NodeId,
    pub(super) epoch: Epoch,
    pub(super) state: FamilyState,
    /// The processes whose adoption has been requested and has not ended.
    pub(super) tasks: Vec<u32>,
    pub(super) adopted_count: u32,
    pub(super) last_used_at: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FamilyState {
    /// The warden has been asked to linger, and has not replied yet.
    Asked,
    Open,
    Closed,
}

#[derive(Debug, Default)]
pub(super) struct GuestSlots {
    grant: Option<SlotGrant>,
    /// When the latest grant was requested.
    granted_at: Duration,
    /// When the request that is under way was sent.
    requested_at: Option<Duration>,
}

impl AdoptingRun {
    /// Returns the record of a program, unless the run has too many others.
    pub(super) fn program(&mut self, key: &str) -> Option<&mut ProgramRecord> {
        if self.programs.len() >= PROGRAMS_PER_RUN_MAX && !self.programs.contains_key(key) {
            self.programs.retain(|_, record| record.has_migrated());
        }
        if self.programs.len() < PROGRAMS_PER_RUN_MAX {
            self.programs.entry(key.to_owned()).or_default();
        }
        self.programs.get_mut(key)
    }

    /// Returns the open families at each guest, with their numbers of processes.
    pub(super) fn occupancy(&self, families: &Families) -> BTreeMap<NodeId, Vec<(ProcessId, u8)>> {
        let mut by_guest: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (first, warm) in self.families.iter().filter(|(_, warm)| warm.state == FamilyState::Open) {
            // The warden's last status may list processes that have exited, and lack those that were adopted since.
            let listed = families.by_first_process(first).into_iter().flat_map(Family::pids);
            let others = listed.filter(|pid| !self.offered.contains(pid) && exists(*pid)).count();
            by_guest
                .entry(warm.guest)
                .or_default()
                .push((*first, u8::try_from(others + warm.tasks.len()).unwrap_or(u8::MAX)));
        }
        by_guest
    }
}

impl WarmFamily {
    pub(super) fn new(guest: NodeId, epoch: Epoch) -> WarmFamily {
        WarmFamily {
            guest,
            epoch,
            state: FamilyState::Asked,
            tasks: Vec::new(),
            adopted_count: 0,
            last_used_at: None,
        }
    }

    /// Returns whether the family has an adopted process, or has had one lately.
    pub(super) fn is_in_use(&self, now: Duration) -> bool {
        !self.tasks.is_empty() || self.last_used_at.is_some_and(|at| now < at + IN_USE_TIME)
    }
}

impl GuestSlots {
    /// Returns whether a request is due, which the caller must then send.
    pub(super) fn start_request(&mut self, now: Duration) -> bool {
        let is_due = self.requested_at.is_none() && now >= self.granted_at + RENEWAL_INTERVAL;
        self.requested_at = self.requested_at.or(is_due.then_some(now));
        is_due
    }

    pub(super) fn on_reply(&mut self, grant: Option<SlotGrant>) {
        (self.grant, self.granted_at) = (grant, self.requested_at.take().unwrap_or_default());
    }

    pub(super) fn grant(&self, now: Duration) -> Option<SlotGrant> {
        self.grant.filter(|_| now < self.granted_at + GRANT_LIFETIME)
    }
}

/// Returns whether an ID is that of a process. Its other threads have no CPU clock of this kind.
pub(super) fn exists(pid: u32) -> bool {
    clock::cpu_time_ns(pid).is_ok()
}

/// How long slots stay valid after they were requested.
pub(super) const GRANT_LIFETIME: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(700);

/// How long after its last adopted process load balancing leaves a family where it is.
const IN_USE_TIME: Duration = Duration::from_secs(5);

const PROGRAMS_PER_RUN_MAX: usize = 256;
