//! The warm families of one run, their slots, and what the run has shown about its programs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use cluster::membership::node_number;
use machine::mark::RunMark;
use machine::shares::Quotas;
use machine::sys::clock;
use policy::balance::adoption::{OpenGuest, ProgramRecord, ShortTask};
use policy::balance::facts::{Facts, YoungProcess};
use policy::balance::{NodeLoad, NodeNumber};
use policy::gossip::LoadEntry;
use protocol::balance::{SlotGrant, SlotRequest};
use protocol::control::{AdoptionOutcome, FAMILY_SLOTS_MAX};
use transport::{Epoch, NodeId, ProcessId};

use super::AdoptionAction;
use super::watcher::Watcher;
use crate::balance::Context;
use crate::balance::state::State;
use crate::event::{Adoption, AdoptionMessage, Computing, Sighting};
use crate::programs::families::Family;

#[derive(Debug, Default)]
pub(super) struct AdoptingRun {
    uid: u32,
    families: BTreeMap<ProcessId, WarmFamily>,
    guests: BTreeMap<NodeId, GuestSlots>,
    programs: HashMap<String, ProgramRecord>,
    /// The watcher exists while a family is not closed.
    watcher: Option<Watcher>,
    sighting: Sighting,
    /// The live processes that have been offered to a family. Each gets one attempt.
    offered: BTreeSet<u32>,
    /// The CPU demand at home, in cores, of everything but this run.
    other_demand: f64,
    actions: Vec<AdoptionAction>,
}

/// One stay of a family at a guest.
#[derive(Debug)]
struct WarmFamily {
    guest: NodeId,
    epoch: Epoch,
    state: FamilyState,
    /// The processes whose adoption has been requested and has not ended.
    tasks: Vec<u32>,
    adopted_count: u32,
    /// The time until which load balancing leaves the family where it is, even without such a process.
    in_use_until: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FamilyState {
    /// The warden has been asked to linger, and has not replied yet.
    Asked,
    Open,
    Closed,
}

#[derive(Debug, Default)]
struct GuestSlots {
    grant: Option<SlotGrant>,
    /// When the latest grant was requested.
    granted_at: Duration,
    /// When the request that is under way was sent.
    requested_at: Option<Duration>,
}

impl AdoptingRun {
    pub(super) fn new(uid: u32) -> AdoptingRun {
        AdoptingRun { uid, ..AdoptingRun::default() }
    }

    pub(super) fn has_actions(&self) -> bool {
        !self.actions.is_empty()
    }

    pub(super) fn take_actions(&mut self) -> impl Iterator<Item = AdoptionAction> {
        self.actions.drain(..)
    }

    pub(super) fn has_placed(&self, process: &ProcessId, now: Duration) -> bool {
        let is_in_use = |warm: &WarmFamily| !warm.tasks.is_empty() || now < warm.in_use_until;
        self.families.get(process).is_some_and(is_in_use) || self.is_task(process.pid)
    }

    /// Returns whether a family at `node` could adopt the process.
    pub(super) fn has_room_for(
        &self,
        state: &State,
        process: &ProcessId,
        node: NodeNumber,
        now: Duration,
    ) -> bool {
        let candidate = self.sighting.computing.iter().find(|candidate| candidate.process == *process);
        let mut families = self.families.values().filter(|warm| node_number(warm.guest) == node);
        candidate.is_some_and(|candidate| self.predict_task(state, candidate, now).is_some())
            && families
                .any(|warm| warm.state != FamilyState::Closed && warm.tasks.len() < FAMILY_SLOTS_MAX.into())
    }

    /// Opens these families, each with its guest and epoch, and lets the others end with their last process.
    pub(super) fn set_families(
        &mut self,
        context: &Context<'_>,
        mark: RunMark,
        mut eligible: BTreeMap<ProcessId, (NodeId, Epoch)>,
        watcher_quota: &Quotas,
    ) {
        self.remove_families(|first, warm| eligible.get(first).is_none_or(|(_, epoch)| *epoch != warm.epoch));
        eligible.retain(|first, _| !self.families.contains_key(first));
        if self.watcher.is_none() && !eligible.is_empty() {
            let claim = watcher_quota.claim(self.uid, 1).ok();
            self.watcher = claim.and_then(|claim| Watcher::start(mark, self.uid, claim, context));
        }
        for (family, (guest, epoch)) in eligible.into_iter().filter(|_| self.watcher.is_some()) {
            let (state, in_use_until) = (FamilyState::Asked, Duration::ZERO);
            let warm = WarmFamily { guest, epoch, state, tasks: Vec::new(), adopted_count: 0, in_use_until };
            self.families.insert(family, warm);
            self.actions.push(AdoptionAction::Linger { family, lingers: true });
        }
    }

    fn remove_families(&mut self, is_selected: impl Fn(&ProcessId, &WarmFamily) -> bool) {
        for (family, warm) in self.families.extract_if(.., |first, warm| is_selected(first, warm)) {
            let (WarmFamily { guest, adopted_count: count, state, .. }, uid) = (warm, self.uid);
            self.actions.extend(
                (state != FamilyState::Closed).then_some(AdoptionAction::Linger { family, lingers: false }),
            );
            self.actions.extend((count > 0).then_some(AdoptionAction::LogTotal {
                family,
                guest,
                uid,
                count,
            }));
        }
    }

    /// Updates what is known about the run's programs and the rest of home's load, and renews its slots.
    pub(super) fn refresh(&mut self, context: &Context<'_>, state: &State, mark: RunMark) {
        self.offered.retain(|pid| exists(*pid));
        self.guests.retain(|guest, _| self.families.values().any(|warm| warm.guest == *guest));
        if self.families.values().all(|warm| warm.state == FamilyState::Closed) {
            (self.watcher, self.sighting) = Default::default();
            return;
        }
        // A family loses the key of its program with its first adoption.
        for first in self.families.keys().copied().collect::<Vec<_>>() {
            if let Some((program, family)) = state.records.program_key(&first).zip(state.records.get(&first))
                && let Some(record) = self.program(program)
            {
                let away_s = context.programs.away_usage.cpu_time(&first).as_secs_f64();
                record.observe_migrated(first.pid, family.cpu_s_at_home + away_s);
            }
        }
        for (program, record) in &mut self.programs {
            record.has_ended |= state.records.is_series(context, mark, program);
        }
        let others = state.meter.iter().filter(|(process, _)| {
            process.home != context.me.id
                || context.programs.run_of(process.pid).is_some_and(|other| other != mark)
        });
        // Unmanaged demand includes the run's own processes that were too short to be measured.
        let unmanaged = |home: NodeLoad| home.demand() - state.meter.total_demand() - home.cores().max(1.0);
        let unmanaged = state.measured_load(context).map_or(0.0, unmanaged).max(0.0);
        self.other_demand = others.map(|(_, measured)| measured.demand).sum::<f64>() + unmanaged;
        self.renew_slots(context);
    }

    pub(super) fn on_message(&mut self, context: &Context<'_>, state: &State, message: AdoptionMessage) {
        match message {
            AdoptionMessage::Sighted(sighting) if sighting.has_run_ended => {
                self.watcher = None;
                return self.remove_families(|_, _| true);
            }
            AdoptionMessage::Sighted(sighting) => {
                for program in &sighting.ended_programs {
                    self.program(program).into_iter().for_each(|record| record.has_ended = true);
                }
                self.sighting = sighting;
                if self.guests.is_empty() {
                    self.renew_slots(context);
                }
            }
            // The next check asks again.
            AdoptionMessage::LingerReplied { family, is_accepted: None } => _ = self.families.remove(&family),
            AdoptionMessage::LingerReplied { family, is_accepted: Some(is_accepted) } => {
                let state = if is_accepted { FamilyState::Open } else { FamilyState::Closed };
                self.families.entry(family).and_modify(|warm| warm.state = state);
                self.renew_slots(context);
            }
            AdoptionMessage::SlotsGranted(guest, grant) => {
                let slots = self.guests.entry(guest).or_default();
                (slots.grant, slots.granted_at) = (grant, slots.requested_at.take().unwrap_or_default());
            }
            AdoptionMessage::Adopted(Adoption { family, .. }) => {
                self.families.entry(family).and_modify(|warm| warm.adopted_count += 1);
                return;
            }
            AdoptionMessage::Ended(adoption, outcome) => {
                self.on_ended(state, &adoption, outcome, context.now)
            }
        }
        while let Some(adoption) = self.next_adoption(context, state)
            && let Some(warm) = self.families.get_mut(&adoption.family)
        {
            self.offered.insert(adoption.process.pid);
            warm.tasks.push(adoption.process.pid);
            self.actions.push(AdoptionAction::Adopt(adoption));
        }
    }

    fn on_ended(&mut self, state: &State, adoption: &Adoption, outcome: AdoptionOutcome, now: Duration) {
        let pid = adoption.process.pid;
        if let Some(warm) =
            self.families.get_mut(&adoption.family).filter(|warm| warm.epoch == adoption.epoch)
        {
            warm.tasks.retain(|task| *task != pid);
            warm.in_use_until = now + IN_USE_TIME;
            if matches!(outcome, AdoptionOutcome::FamilyClosed | AdoptionOutcome::Recalled) {
                warm.state = FamilyState::Closed;
            }
        }
        let Some(record) = self.program(&adoption.program) else { return };
        match outcome {
            AdoptionOutcome::Finished(usage) => {
                tracing::debug!(?usage, "adopted process {pid} has ended");
                record.record(super::short_task(&usage), now);
            }
            AdoptionOutcome::Refused => record.record_refusal(now),
            AdoptionOutcome::Recalled => record.pause(now),
            AdoptionOutcome::FamilyClosed => _ = self.offered.remove(&pid),
            // The warden cannot tell a recall for cost from any other move.
            AdoptionOutcome::Inconclusive if state.costs.has_recalled(&adoption.process) => record.pause(now),
            AdoptionOutcome::Inconclusive => {}
        }
    }

    /// Sends the slot requests that are due. A run needs none until one of its programs has ended.
    fn renew_slots(&mut self, context: &Context<'_>) {
        if !self.programs.values().any(|record| record.has_ended) {
            return;
        }
        for (guest, families) in self.occupancy(context) {
            let slots = self.guests.entry(guest).or_default();
            if slots.requested_at.is_none() && context.now >= slots.granted_at + RENEWAL_INTERVAL {
                slots.requested_at = Some(context.now);
                self.actions.push(AdoptionAction::RequestSlots(guest, SlotRequest { families }));
            }
        }
    }

    /// Chooses the youngest process that gains by a free slot, and its family.
    fn next_adoption(&self, context: &Context<'_>, state: &State) -> Option<Adoption> {
        let (families, guests): (Vec<ProcessId>, Vec<OpenGuest>) = self.free_slots(context, state).unzip();
        self.watcher.as_ref()?.set_eager(!guests.is_empty());
        guests.first()?;
        let is_at_home = |Computing { process, .. }: &&Computing| {
            !self.is_task(process.pid)
                && !state.departures.contains(process)
                && context.programs.families.by_home_pid(process.pid).is_none()
        };
        let at_home: Vec<&Computing> = self.sighting.computing.iter().filter(is_at_home).collect();
        let adopted_count =
            u32::try_from(self.families.values().flat_map(|warm| &warm.tasks).count()).ok()?;
        let home =
            state.measured_load(context)?.with_load(self.other_demand + at_home.len() as f64, 0.0).ok()?;
        let mut facts = YoungProcess { cpu_s: 0.0, task: None, home, adopted_count, guests };
        at_home.into_iter().filter(|one| one.program.is_some()).take(CANDIDATES_MAX).find_map(|candidate| {
            (facts.cpu_s, facts.task) =
                (candidate.cpu.as_secs_f64(), self.predict_task(state, candidate, context.now));
            // The process may not be managed yet, so its restraints are checked when the adoption starts.
            let target = state.decide(candidate.process.pid, Facts::Young(&facts), Vec::new).target()?;
            let family = families[facts.guests.iter().position(|guest| guest.load.node == target)?];
            let WarmFamily { guest, epoch, .. } = *self.families.get(&family)?;
            Some(Adoption {
                process: candidate.process,
                family,
                guest,
                epoch,
                program: candidate.program.clone()?,
            })
        })
    }

    fn predict_task(&self, state: &State, candidate: &Computing, now: Duration) -> Option<ShortTask> {
        let program =
            candidate.program.as_ref().filter(|_| !self.offered.contains(&candidate.process.pid))?;
        let profiles = state.records.profiles();
        let mem_mib = profiles.predict(program).map_or(ASSUMED_MEM_MIB, |usage| usage.mem_mib);
        self.programs.get(program)?.predict(&profiles.recent_cpu_s(program), mem_mib, now)
    }

    /// Returns one family with room for each guest at which the run has a free slot. It is the same one as long as
    /// possible, so that tasks share a file cache and spare families end.
    fn free_slots(
        &self,
        context: &Context<'_>,
        state: &State,
    ) -> impl Iterator<Item = (ProcessId, OpenGuest)> {
        self.occupancy(context).into_iter().filter_map(|(guest, families)| {
            let occupied = families.iter().map(|(_, count)| u32::from(*count)).sum();
            let slots =
                self.guests.get(&guest).filter(|slots| context.now < slots.granted_at + GRANT_LIFETIME)?;
            let SlotGrant { load, allowance_mib, .. } = slots.grant.filter(|grant| occupied < grant.slots)?;
            let (family, _) = families.into_iter().find(|(_, count)| *count < FAMILY_SLOTS_MAX)?;
            // The verdict names the guest by this number, so the guest must not choose it.
            let load = LoadEntry { node: node_number(guest).0, ..load }.load().ok()?;
            let rtt_s = state.cluster.distance().rtt_s(node_number(context.me.id), load.node);
            Some((family, OpenGuest { load, occupied, allowance_mib, rtt_s }))
        })
    }

    /// Returns the open families at each guest, with their numbers of processes.
    fn occupancy(&self, context: &Context<'_>) -> BTreeMap<NodeId, Vec<(ProcessId, u8)>> {
        let mut by_guest: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (first, warm) in self.families.iter().filter(|(_, warm)| warm.state == FamilyState::Open) {
            // The warden's last status may list processes that have exited, and lack those that were adopted since.
            let listed = context.programs.families.by_first_process(first).into_iter().flat_map(Family::pids);
            let count =
                listed.filter(|pid| !self.offered.contains(pid) && exists(*pid)).count() + warm.tasks.len();
            by_guest.entry(warm.guest).or_default().push((*first, u8::try_from(count).unwrap_or(u8::MAX)));
        }
        by_guest
    }

    fn is_task(&self, pid: u32) -> bool {
        self.families.values().any(|warm| warm.tasks.contains(&pid))
    }

    /// Returns the record of a program, unless the run has too many others.
    fn program(&mut self, key: &str) -> Option<&mut ProgramRecord> {
        if self.programs.len() >= PROGRAMS_PER_RUN_MAX && !self.programs.contains_key(key) {
            self.programs.retain(|_, record| record.has_migrated());
        }
        if self.programs.len() < PROGRAMS_PER_RUN_MAX {
            self.programs.entry(key.to_owned()).or_default();
        }
        self.programs.get_mut(key)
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

/// The peak memory of a program without a profile, in MiB.
const ASSUMED_MEM_MIB: f64 = 64.0;

/// The number of processes that one decision considers, which bounds a run's share of the agent's time.
const CANDIDATES_MAX: usize = 32;
