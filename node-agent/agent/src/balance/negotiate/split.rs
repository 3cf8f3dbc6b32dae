//! Brings home a family with several CPU-bound processes on an overloaded guest, so that they can migrate separately.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::{Cause, NodeLoad};
use protocol::control::WardenStatus;

use crate::balance::{Action, Balancer, Context, to_mib};

impl Balancer {
    /// Brings home at most one family whose CPU-bound processes overload their guest, so that they can migrate
    /// separately.
    pub(crate) fn recall_overloading_family(&mut self, context: &Context<'_>) {
        let away = context.programs.families.away_or_moving().map(|family| &family.status);
        let mut multi_process = away.filter(|status| status.processes.len() > 1);
        let candidate =
            multi_process.find_map(|status| Some((status.process, self.reason_to_recall(context, status)?)));
        if let Some((process, reason)) = candidate {
            self.tracked_family(process).next_separation_at = context.now + OVERLOAD_RECALL_BACKOFF;
            self.pending_actions.push(Action::Recall { process, reason });
        }
    }

    fn reason_to_recall(&self, context: &Context<'_>, status: &WardenStatus) -> Option<String> {
        let (now, process, tunables) = (context.now, status.process, &self.tunables);
        let may_leave = self.tracked_families.get(&process).is_none_or(|tracked| {
            // Processes that share much memory would leave together again.
            !tracked.shares_memory
                && now >= tracked.next_separation_at
                && tracked.migration_history.may_leave(Cause::Benefit, now, tunables)
        });
        let can_rebalance = may_leave && self.can_rebalance_from_home(context.jobs);
        if !can_rebalance || !context.programs.may_members_migrate_apart(&process) {
            return None;
        }
        let guest_id = context.peers.id_of(&status.at).ok()?;
        let guest = self.gossip.table().get(node_number(guest_id), now)?.load().ok()?;
        let load_per_core = |node: &NodeLoad, more: f64| (node.demand() + more) / node.cores();
        let bodies = context.peers.report(guest_id)?.bodies.iter();
        let bodies: Vec<_> = bodies.filter(|body| body.family == process).collect();
        let guest_load = load_per_core(&guest, 0.0);
        let fair_percent = 100.0 / guest_load.max(1.0);
        let busy_percent = CPU_BOUND_FAIR_SHARE_MIN * fair_percent;
        let busy_count = bodies.iter().filter(|body| f64::from(body.cpu_percent) >= busy_percent).count();
        let home = self.load_with_reservations(context)?;
        let memory_mib = to_mib(bodies.iter().fold(0, |sum, body| body.rss_bytes.saturating_add(sum)));
        let has_memory =
            home.plus_load(0.0, memory_mib).memory_used_fraction() <= tunables.avoid_memory_fraction;
        let others = self.candidate_loads(&home, now).into_iter();
        let others = others.filter(|node| node.admission.is_open() && node.node != guest.node);
        // The processes would leave home again with wardens of this version.
        let others = others.filter(|node| !context.runs_another_version(node.node));
        let mut targets = others.chain([home]).filter(|node| context.may_run_on(&process, node.node));
        let is_worth_it = busy_count > 1
            && guest_load >= GUEST_OVERLOAD_RATIO
            && targets.any(|node| GUEST_OVERLOAD_RATIO * load_per_core(&node, 1.0).max(1.0) <= guest_load);
        (is_worth_it && has_memory && self.may_migrate(context, &process, Cause::Benefit)).then(|| {
            let (demand, cores, at) = (guest.demand(), guest.cores(), &status.at);
            format!(
                "its processes can spread only from home; {busy_count} of them are busy at {at}, whose load is \
                 {demand:.1} on {cores:.1} cores"
            )
        })
    }
}

/// A process counts as CPU-bound if it gets at least this fraction of a fair CPU share on its guest.
const CPU_BOUND_FAIR_SHARE_MIN: f64 = 0.3;

/// A guest counts as overloaded if its load per core is at least this, and at least this many times that of another
/// node.
const GUEST_OVERLOAD_RATIO: f64 = 1.25;

/// Minimum time between two attempts to bring the same family home so that its processes can migrate separately.
const OVERLOAD_RECALL_BACKOFF: Duration = Duration::from_secs(300);
