//! Brings home a family in which several processes compute at a crowded guest, so that they can leave one by one.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::{Cause, NodeLoad};
use wardens::control::WardenStatus;

use super::{Action, Balancer, Context, mib};

impl Balancer {
    /// Asks for the return of at most one such family.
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
            format!("{computing} of its processes compute at {at}, whose load is {demand:.1} on {cores:.1}; they leave home one by one")
        })
    }
}

/// A process computes if it gets at least this part of a fair share of its guest.
const COMPUTING_SHARE: f64 = 0.3;

/// Load per core, and its ratio to that of a better node, from which a guest counts as crowded.
const CROWDED: f64 = 1.25;

/// A family that is whole again after a split is left alone for this long.
const SPLIT_AGAIN_AFTER: Duration = Duration::from_secs(300);
