//! Finds the families that may adopt, and keeps their wardens, slots and watchers up to date.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use cluster::membership::node_number;
use machine::mark::RunMark;
use machine::procfs;
use protocol::balance::SlotRequest;
use protocol::control::WardenStatus;
use transport::{NodeId, ProcessId};

use super::AdoptionAction;
use super::run::{FamilyState, WarmFamily, exists};
use super::watcher::Watcher;
use crate::balance::{Action, Balancer, Context};
use crate::peers::capabilities::CAPABILITY_SLOTS;

impl Balancer {
    /// Opens the families that may adopt now, and closes the others.
    pub(crate) fn update_warm_families(&mut self, context: &Context<'_>) {
        let programs = context.programs;
        let mut eligible: BTreeMap<RunMark, BTreeMap<ProcessId, WarmFamily>> = BTreeMap::new();
        for status in programs.families.running_away().map(|family| &family.status) {
            if let Some((mark, guest)) = self.run_and_guest_if_eligible(context, status) {
                eligible
                    .entry(mark)
                    .or_default()
                    .insert(status.process, WarmFamily::new(guest, status.epoch));
            }
        }
        if !eligible.is_empty() {
            // Only a process at home can start those that a family would adopt.
            let at_home: HashSet<RunMark> =
                programs.pids_at_home().into_iter().filter_map(|pid| programs.run_of(pid)).collect();
            eligible.retain(|mark, _| at_home.contains(mark));
        }
        for (mark, run) in eligible.keys().filter_map(|mark| Some((*mark, programs.runs.get(*mark)?))) {
            self.adopter.runs.entry(mark).or_default().uid = run.uid;
        }
        for mark in self.adopter.runs.keys().copied().collect::<Vec<_>>() {
            let families = eligible.remove(&mark).unwrap_or_default();
            self.remove_warm_families(mark, |first, warm| {
                families.get(first).is_none_or(|now| now.epoch != warm.epoch)
            });
            families.into_iter().for_each(|(first, warm)| self.add_warm_family(context, mark, first, warm));
            self.refresh_run(context, mark);
        }
        self.adopter.runs.retain(|mark, _| programs.runs.get(*mark).is_some());
    }

    /// The home warden makes further checks, such as whether a user has moved the family.
    pub(super) fn run_and_guest_if_eligible(
        &self,
        context: &Context<'_>,
        status: &WardenStatus,
    ) -> Option<(RunMark, NodeId)> {
        let (programs, first) = (context.programs, &status.process);
        // A process that runs for long must be able to migrate by its own load.
        let mut ages = status
            .processes
            .iter()
            .filter_map(|member| procfs::process_age(programs.managed.get(member.pid)?.start_ticks));
        if !self.is_enabled() || ages.any(|age| age > MEMBER_AGE_MAX) {
            return None;
        }
        let (mark, guest) = (programs.away_usage.run_of(first)?, context.peers.id_of(&status.at).ok()?);
        let load = self.gossip.table().get(node_number(guest), context.now)?.load().ok()?;
        let is_eligible = load.admission.is_open()
            && context.peers.supports(guest, CAPABILITY_SLOTS)
            && self.can_rebalance_from_home(context.jobs)
            && programs.may_members_migrate_apart(first)
            && job_allows_adoption(context, mark)
            && !context.is_moving(first);
        is_eligible.then_some((mark, guest))
    }

    fn add_warm_family(&mut self, context: &Context<'_>, mark: RunMark, first: ProcessId, warm: WarmFamily) {
        let Some(run) = self.adopter.runs.get_mut(&mark).filter(|run| !run.families.contains_key(&first))
        else {
            return;
        };
        if run.watcher.is_none() {
            let claim = self.adopter.watcher_quota.claim(run.uid, 1).ok();
            run.watcher = claim.and_then(|claim| Watcher::start(mark, run.uid, claim, context));
        }
        if run.watcher.is_some() {
            run.families.insert(first, warm);
            self.pending_actions
                .push(Action::Adoption(mark, AdoptionAction::Linger { family: first, lingers: true }));
        }
    }

    /// Lets the selected families of a run end with their last process.
    pub(super) fn remove_warm_families(
        &mut self,
        mark: RunMark,
        is_selected: impl Fn(&ProcessId, &WarmFamily) -> bool,
    ) {
        let Some(run) = self.adopter.runs.get_mut(&mark) else { return };
        for (family, warm) in run.families.extract_if(.., |first, warm| is_selected(first, warm)) {
            let WarmFamily { guest, adopted_count: count, state, .. } = warm;
            let end =
                (state != FamilyState::Closed).then_some(AdoptionAction::Linger { family, lingers: false });
            let total =
                (count > 0).then_some(AdoptionAction::LogTotal { family, guest, uid: run.uid, count });
            self.pending_actions
                .extend(end.into_iter().chain(total).map(|action| Action::Adoption(mark, action)));
        }
    }

    fn refresh_run(&mut self, context: &Context<'_>, mark: RunMark) {
        let is_watched = self.adopter.runs.get(&mark).is_some_and(|run| run.watcher.is_some());
        let home = is_watched.then(|| self.measured_load(context)).flatten();
        let Some(run) = self.adopter.runs.get_mut(&mark) else { return };
        run.offered.retain(|pid| exists(*pid));
        run.guests.retain(|guest, _| run.families.values().any(|warm| warm.guest == *guest));
        if run.families.values().all(|warm| warm.state == FamilyState::Closed) {
            (run.watcher, run.sighting) = Default::default();
            return;
        }
        // A family loses the key of its program with its first adoption.
        for first in run.families.keys().copied().collect::<Vec<_>>() {
            if let Some(tracked) = self.tracked_families.get(&first)
                && let Some(record) = tracked.program_key.as_ref().and_then(|program| run.program(program))
            {
                let away_s = context.programs.away_usage.cpu_time(&first).as_secs_f64();
                record.observe_migrated(first.pid, tracked.cpu_s_at_home + away_s);
            }
        }
        for (program, record) in &mut run.programs {
            record.has_ended |= self.adopter.short_runs.is_series(context, &self.profiles, mark, program);
        }
        let is_other = |process: &ProcessId| {
            process.home != context.me.id
                || context.programs.run_of(process.pid).is_some_and(|other| other != mark)
        };
        let managed: f64 = self
            .meter
            .iter()
            .filter(|(process, _)| is_other(process))
            .map(|(_, measured)| measured.demand)
            .sum();
        // Unmanaged demand includes the run's own processes that were too short to be measured.
        let unmanaged =
            home.map_or(0.0, |home| home.demand() - self.meter.total_demand() - home.cores().max(1.0));
        run.other_demand = managed + unmanaged.max(0.0);
        self.renew_slots(context, mark);
    }

    /// Sends the slot requests that are due. A run needs none until one of its programs has ended.
    pub(super) fn renew_slots(&mut self, context: &Context<'_>, mark: RunMark) {
        let Some(run) = self
            .adopter
            .runs
            .get_mut(&mark)
            .filter(|run| run.programs.values().any(|record| record.has_ended))
        else {
            return;
        };
        for (guest, families) in run.occupancy(&context.programs.families) {
            if run.guests.entry(guest).or_default().start_request(context.now) {
                self.pending_actions.push(Action::Adoption(
                    mark,
                    AdoptionAction::RequestSlots(guest, SlotRequest { families }),
                ));
            }
        }
    }
}

/// Returns false for a job that has ended or has a memory limit. A guest reports the memory of a whole family, so that of
/// a process that has exited would count against the limit together with its successor's.
pub(super) fn job_allows_adoption(context: &Context<'_>, mark: RunMark) -> bool {
    context.programs.runs.attempt(mark).is_none_or(|(_, attempt)| {
        let job = context.cluster_state.queue.job(attempt.task.job);
        !attempt.is_over && job.is_some_and(|job| !job.may_have_memory_limit())
    })
}

/// The age of a process from which its family adopts no others.
const MEMBER_AGE_MAX: Duration = Duration::from_secs(30);
