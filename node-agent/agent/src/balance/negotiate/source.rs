//! The source's side of load balancing: finds the local families that would run faster on another node.

use std::time::Duration;

use policy::balance::migration::{self, Process, RankingContext};
use policy::balance::{Cause, NodeLoad, NodeNumber, memory_relief, payback};
use policy::gossip::LoadEntry;
use protocol::balance::{FamilyUsage, RebalanceRequest};
use transport::ProcessId;

use crate::balance::measure::meter::Measurement;
use crate::balance::{Action, Balancer, Context};

impl Balancer {
    /// Requests migrations for the families that would gain most and for new programs, up to this node's limit on
    /// concurrent outgoing migrations.
    pub(crate) fn request_migrations(&mut self, context: &Context<'_>) {
        if !self.is_enabled() || self.eviction.is_some() {
            return;
        }
        // A request that is refused immediately also frees its slot immediately, so the loop needs a bound.
        for _ in 0..MOVE_REQUESTS_PER_PASS_MAX {
            let leaving_mib = self.leaving_since.keys().map(|process| self.mem_mib_of(process));
            if !self.tunables.may_start_migration(self.own_load.threads(), leaving_mib) {
                return;
            }
            let best = self.most_beneficial_request(context);
            let Some(request) = best.or_else(|| self.request_for_new_program(context)) else { return };
            let process = request.usage.process;
            // Only the chosen process is checked, because this reads `/proc`.
            let is_premature = request.cause != Cause::Memory
                && process.home == context.me.id
                && self.sharers.may_have_unlisted_sharers(context.programs, process.pid);
            if is_premature {
                self.tracked_family(process).retry_after = context.now + UNLISTED_SHARERS_BACKOFF;
            } else {
                self.submit_request(context, request);
            }
        }
    }

    /// Returns the memory size of a family that is here or is leaving, in MiB.
    fn mem_mib_of(&self, process: &ProcessId) -> f64 {
        let reported_mib = || Some(self.tracked_families.get(process)?.last_usage.as_ref()?.mem_mib);
        let measured_mib = self.meter.get(process).map(|measurement| measurement.mem_mib);
        measured_mib.or_else(reported_mib).unwrap_or(f64::INFINITY)
    }

    /// Sends a rebalance request to the family's home, or handles it directly if that is this node.
    pub(crate) fn submit_request(&mut self, context: &Context<'_>, request: RebalanceRequest) {
        let process = request.usage.process;
        self.leaving_since.insert(process, context.now);
        if process.home == context.me.id {
            self.reserve_trips(process);
            return self.start_negotiation(context, context.me.id, request, None);
        }
        self.pending_actions.push(Action::RequestRebalance(Box::new(request)));
    }

    /// Handles home's reply to a proposal to migrate a guest family away from this node. `to` is the chosen target, or
    /// `None` if the family stays.
    pub(crate) fn on_target_decided(&mut self, process: ProcessId, to: Option<NodeNumber>, now: Duration) {
        let Some(to) = to else { return self.cancel_departure(process, now) };
        if let Some(measurement) = self.meter.get(&process) {
            let (demand, mem_mib) = (measurement.demand, measurement.mem_mib);
            self.sent_load.record(to, demand, mem_mib, now);
        }
    }

    /// Cancels a family's planned departure, and delays the next request for it.
    pub(crate) fn cancel_departure(&mut self, process: ProcessId, now: Duration) {
        self.leaving_since.remove(&process);
        let tracked = self.tracked_family(process);
        tracked.retry_after = tracked.retry_after.max(now + MOVE_REFUSED_BACKOFF);
    }

    /// Returns a rebalance request for the family that would gain most from a migration.
    fn most_beneficial_request(&self, context: &Context<'_>) -> Option<RebalanceRequest> {
        let now = context.now;
        let Balancer { tunables, gossip, migration_damper: churn_brake, .. } = self;
        let local_load = self.load_after_departures(context)?;
        let entries = gossip.table().freshest(now, tunables.candidate_nodes_max);
        let benefit_min_s =
            churn_brake.benefit_min_s(now, entries.iter().map(|entry| entry.moves_30s), tunables);
        let window = self.candidate_loads(&local_load, now);
        let usage = self.family_usages();
        let processes: Vec<Process<'_>> = (0..)
            .zip(&usage)
            .filter_map(|(number, usage)| {
                let tracked = self.tracked_families.get(&usage.process)?;
                let movable = self.may_request_migration(context, &usage.process, Cause::Benefit);
                let has_node_to_itself = self.has_node_to_itself(usage, &local_load, now);
                Some(Process {
                    has_node_to_itself,
                    ..usage.as_migration_input(number, &tracked.migration_history, movable)
                })
            })
            .collect();
        let affine_numbers =
            migration::home_and_peer_nodes(&processes).into_iter().filter(|node| *node != local_load.node);
        let load_of = |node| self.load_with_sent_families(&local_load, &gossip.table().get(node, now)?, now);
        let affine_nodes: Vec<NodeLoad> = affine_numbers.filter_map(load_of).collect();
        let rank_context = RankingContext {
            target_loads: &window,
            home_and_peer_loads: &affine_nodes,
            distance: &self.rtt_estimates,
            now,
            benefit_min_s,
            tunables,
        };
        // Relieving memory pressure takes priority over migrations for CPU load.
        let mut proposals = Vec::new();
        if memory_relief::is_low_on_memory(&local_load, self.own_load.pressure, tunables) {
            proposals = memory_relief::rank(&local_load, &processes, &rank_context);
        }
        let repaying = processes.iter().filter(|process| {
            let usage = usize::try_from(process.id).ok().and_then(|index| usage.get(index));
            process.movable && usage.is_some_and(|usage| self.is_worth_migrating(context, usage))
        });
        proposals.extend(migration::rank(&local_load, &repaying.copied().collect::<Vec<_>>(), &rank_context));
        let best = proposals.first()?;
        let matching = proposals.iter().filter(|one| one.process == best.process && one.cause == best.cause);
        let targets =
            matching.map(|proposal| (LoadEntry::from_load(&proposal.target), proposal.estimate)).collect();
        let usage = usage.get(usize::try_from(best.process).ok()?)?.clone();
        let source = LoadEntry::from_load(&local_load);
        Some(RebalanceRequest { usage, cause: best.cause, source, benefit_min_s, targets })
    }

    /// Returns whether the rest of this node's load is no reason for a family to leave.
    pub(super) fn has_node_to_itself(
        &self,
        usage: &FamilyUsage,
        local_load: &NodeLoad,
        now: Duration,
    ) -> bool {
        let tracked = self.tracked_families.get(&usage.process);
        tracked.is_some_and(|tracked| tracked.contention.has_node_to_itself(usage.demand, local_load, now))
    }

    /// Returns the load of every other node, as it was gossiped.
    pub(crate) fn gossiped_loads(&self, now: Duration) -> Vec<NodeLoad> {
        self.gossip.table().freshest(now, usize::MAX).iter().filter_map(|entry| entry.load().ok()).collect()
    }

    /// Returns the loads of the candidate targets, which are the nodes with the most recent gossip, including the
    /// families that this node has sent there since.
    pub(super) fn candidate_loads(&self, local_load: &NodeLoad, now: Duration) -> Vec<NodeLoad> {
        let entries = self.gossip.table().freshest(now, self.tunables.candidate_nodes_max);
        entries.iter().filter_map(|entry| self.load_with_sent_families(local_load, entry, now)).collect()
    }

    /// Returns another node's gossiped load, plus the families that this node has sent there since or is asking it to
    /// accept.
    fn load_with_sent_families(
        &self,
        local_load: &NodeLoad,
        entry: &LoadEntry,
        now: Duration,
    ) -> Option<NodeLoad> {
        let load = self.sent_load.add_unreported(&entry.load().ok()?, entry.age(), now);
        let requested =
            self.negotiations.values().filter_map(|negotiation| negotiation.usage_if_asking_node(load.node));
        let load = requested.fold(load, |load, usage| load.plus_load(usage.demand, usage.mem_mib));
        Some(load.with_speed_if_similar(local_load))
    }

    /// Returns this node's load including reservations, but excluding the families that are leaving.
    pub(super) fn load_after_departures(&self, context: &Context<'_>) -> Option<NodeLoad> {
        let leaving = self.leaving_since.keys().filter_map(|process| self.meter.get(process));
        let all = self.load_with_reservations(context)?;
        Some(leaving.fold(all, |load, family| load.plus_load(-family.demand, -family.mem_mib)))
    }

    /// Returns the usage of every family on this node.
    pub(crate) fn family_usages(&self) -> Vec<FamilyUsage> {
        let Balancer { meter, tunables, tracked_families, .. } = self;
        let speed = self.own_load.cpu_speed();
        // On an overloaded node processes accumulate little CPU time. One that has waited this long is unlikely to exit
        // soon either.
        let age_from_waiting = |measurement: &Measurement| {
            (measurement.cpu_demanded_s / payback::RUNNABLE_TO_CPU_TIME_RATIO).min(tunables.cpu_used_min_s)
        };
        meter
            .iter()
            .map(|(process, measurement)| FamilyUsage {
                process: *process,
                demand: measurement.demand,
                age_s: (measurement.cpu_age_s * speed).max(age_from_waiting(measurement)),
                mem_mib: measurement.mem_mib,
                dirty_mib_s: tracked_families.get(process).map_or(0.0, |tracked| tracked.dirty_mib_s),
                calls_per_cpu_s: measurement.calls_per_cpu_s()
                    + self.expected_accesses_per_cpu_s(process, measurement),
                peers: self.direct_channel_peers.get(process).cloned().unwrap_or_default(),
            })
            .collect()
    }

    /// Returns whether this node may request a migration for a family: it is not backing off, and no other migration is
    /// pending.
    pub(crate) fn may_request_migration(
        &self,
        context: &Context<'_>,
        process: &ProcessId,
        cause: Cause,
    ) -> bool {
        let is_backing_off =
            self.tracked_families.get(process).is_none_or(|tracked| context.now < tracked.retry_after);
        if is_backing_off || self.leaving_since.contains_key(process) {
            return false;
        }
        if process.home == context.me.id {
            return self.may_migrate(context, process, cause)
                && context.programs.inspector.is_memory_sharing_known(process.pid);
        }
        context.programs.families.hosted_by_first_process(process).is_some_and(|family| !family.status.moving)
    }
}

/// Maximum number of migrations that this node requests in one balancing pass.
const MOVE_REQUESTS_PER_PASS_MAX: usize = 64;

/// Delay before this node again requests a migration for a family whose last request was refused, so that other
/// families get their turn.
const MOVE_REFUSED_BACKOFF: Duration = Duration::from_secs(2);

/// Delay before a process whose sharers are still being inspected is considered again.
const UNLISTED_SHARERS_BACKOFF: Duration = Duration::from_millis(100);
