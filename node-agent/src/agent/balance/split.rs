//! Brings home a family with several CPU-bound processes on an overloaded guest, so that they can migrate separately.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::{Cause, NodeLoad};
use wardens::control::WardenStatus;

use super::{Action, Balancer, Context, mib};

impl Balancer {
    /// Requests the return of at most one family that should be split.
    pub(super) fn split_crowded(&mut self, context: &Context<'_>) {
        let away = context.programs.families.homes().map(|family| &family.status);
        let mut several = away.filter(|status| status.processes.len() > 1);
        let found = several.find_map(|status| Some((status.process, self.reason_to_split(context, status)?)));
        if let Some((process, reason)) = found {
            self.resident(process).whole_until = context.now + SPLIT_AGAIN_AFTER;
            self.wanted.push(Action::Split { process, reason });
        }
    }

    fn reason_to_split(&self, context: &Context<'_>, status: &WardenStatus) -> Option<String> {
        let (now, process, tunables) = (context.now, status.process, &self.tunables);
        let may_leave = self.residents.get(&process).is_none_or(|resident| {
            // Processes that share memory would leave together again.
            !resident.has_sharers
                && now >= resident.whole_until
                && resident.journey.may_leave(Cause::Benefit, now, tunables)
        });
        if !may_leave || !self.sends_by_load(context) || !context.programs.may_split(&process) {
            return None;
        }
        let guest_id = context.peers.id_of(&status.at).ok()?;
        let guest = self.gossip.table().get(node_number(guest_id), now)?.load().ok()?;
        let crowding = |node: &NodeLoad, more: f64| (node.demand() + more) / node.cores();
        let bodies = context.peers.get(guest_id)?.report.as_ref()?.bodies.iter();
        let bodies: Vec<_> = bodies.filter(|body| body.family == process).collect();
        let fair_percent = 100.0 / crowding(&guest, 0.0).max(1.0);
        let computing = bodies
            .iter()
            .filter(|body| f64::from(body.cpu_percent) >= COMPUTING_SHARE * fair_percent)
            .count();
        let home = self.desk.load(&self.load(context)?, now);
        let memory_mib = mib(bodies.iter().fold(0, |sum, body| body.rss_bytes.saturating_add(sum)));
        let has_memory = home.with(0.0, memory_mib).memory_share() <= tunables.memory_soft;
        let others =
            self.window(&home, now).into_iter().filter(|node| node.doors.open() && node.node != guest.node);
        let mut targets = others.chain([home]).filter(|node| context.may_be_at(&process, node.node));
        let is_worth_it = computing > 1
            && crowding(&guest, 0.0) >= CROWDED
            && targets.any(|node| CROWDED * crowding(&node, 1.0).max(1.0) <= crowding(&guest, 0.0));
        (is_worth_it && has_memory && self.is_free(context, &process, Cause::Benefit)).then(|| {
            let (demand, cores, at) = (guest.demand(), guest.cores(), &status.at);
            format!("{computing} of its processes are busy at {at}, whose load is {demand:.1} on {cores:.1} \
             cores; from home they can migrate one by one")
        })
    }
}

/// A process counts as CPU-bound if it gets at least this fraction of a fair CPU share on its guest.
const COMPUTING_SHARE: f64 = 0.3;

/// Minimum load per core, and minimum ratio to that of a better node, for a guest to count as overloaded.
const CROWDED: f64 = 1.25;

/// Minimum time between two attempts to split the same family.
const SPLIT_AGAIN_AFTER: Duration = Duration::from_secs(300);
