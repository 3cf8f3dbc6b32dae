//! The home's side of load balancing: validates a rebalance request and finds a target that accepts the family. Only
//! home may migrate it.

use std::time::Duration;

use policy::balance::decision::{Estimate, LoadSummary, MigrationDecision};
use policy::balance::reservations::Refusal;
use policy::balance::search::{TargetQuery, TargetSearch};
use policy::balance::{Cause, NodeLoad, NodeNumber, placement};
use policy::gossip::LoadEntry;
use protocol::balance::{CapacityReply, CapacityRequest, FamilyUsage, RebalanceRequest};
use protocol::control::Offer;
use protocol::peer::PeerResponse;
use tokio::sync::oneshot;
use transport::{NodeId, ProcessId};

use crate::balance::evict::eviction::eviction_targets;
use crate::balance::{Action, Balancer, Context};
use crate::mover::limits::uses_our_warden_protocol;

/// Home's search for a node to migrate a family to, in which it asks the candidate targets for capacity one after
/// another.
#[derive(Debug)]
pub(crate) struct TargetNegotiation {
    request: RebalanceRequest,
    /// The candidate targets that have yet to be asked for capacity.
    search: TargetSearch<LoadEntry>,
    /// The target that is currently being asked.
    pending_query: Option<TargetQuery<LoadEntry>>,
    /// Channel for sending the chosen target to the guest that proposed the migration; `None` if this node proposed it.
    reply_to_guest: Option<oneshot::Sender<PeerResponse>>,
}

impl TargetNegotiation {
    pub(crate) fn process(&self) -> ProcessId {
        self.request.usage.process
    }

    /// Returns the family's usage if `node` is currently being asked for capacity.
    pub(crate) fn usage_if_asking_node(&self, node: NodeNumber) -> Option<&FamilyUsage> {
        self.pending_query.filter(|query| query.node.node == node.0).map(|_| &self.request.usage)
    }
}

impl Balancer {
    /// Handles a rebalance request from node `from`, which must host the body, by asking the targets one after another.
    pub(crate) fn start_negotiation(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        mut request: RebalanceRequest,
        reply: Option<oneshot::Sender<PeerResponse>>,
    ) {
        let now = context.now;
        let process = request.usage.process;
        let tunables = self.tunables;
        let negotiation = |mut request: RebalanceRequest| {
            let search = TargetSearch::new(std::mem::take(&mut request.targets), tunables.target_queries_max);
            TargetNegotiation { request, search, pending_query: None, reply_to_guest: reply }
        };
        let is_valid = request.usage.is_valid() && context.is_hosted_by(from, &process);
        if !is_valid || !self.may_migrate(context, &process, request.cause) {
            return self.finish_negotiation(negotiation(request), None, now);
        }
        request.targets.truncate(tunables.target_queries_max);
        let is_own = from == context.me.id;
        let tracked = self.tracked_family(process);
        request.usage.dirty_mib_s = tracked.dirty_mib_s;
        if !is_own {
            // Only for a remote family: a local one has measurements, which are better than the request's predicted
            // usage.
            tracked.last_usage = Some(request.usage.clone());
        }
        let (was_refused, history) = (tracked.was_move_refused, tracked.migration_history.clone());
        let wardens_are_current = tracked.wardens_match_version.filter(|_| context.is_away(&process));
        let (cause, source) = (request.cause, NodeNumber(request.source.node));
        let is_allowed = |node| {
            history.may_leave(cause, now, &tunables)
                && history.may_go_to(node, cause, now, &tunables)
                && context.may_run_on(&process, node)
                && !(matches!(cause, Cause::Start | Cause::Benefit)
                    && self.has_family_for(context, &process, node))
                && may_be_same_version(wardens_are_current, context.runs_current_version(node))
        };
        let mut spare_nodes = if cause.is_load_balancing() { Vec::new() } else { self.gossiped_loads(now) };
        spare_nodes.retain(|spare| spare.node != source);
        replace_unusable_targets(&mut request.targets, &spare_nodes, is_allowed);
        if was_refused && cause != Cause::Benefit && !request.targets.is_empty() {
            // Ask a random target first, because the best one may be the very one that always refuses this family.
            let other = self.random.below(request.targets.len());
            request.targets.swap(0, other);
        }
        self.negotiations.insert(process, negotiation(request));
        self.query_next_target(context, process);
    }

    /// Records the version of a family's wardens from their offer, so that nodes of another version are not asked.
    pub(crate) fn record_warden_version(&mut self, offer: &Offer) {
        self.tracked_family(offer.process).wardens_match_version =
            Some(uses_our_warden_protocol(&offer.needs));
    }

    /// Asks the next target for capacity. If there is none, the family stays.
    fn query_next_target(&mut self, context: &Context<'_>, process: ProcessId) {
        let now = context.now;
        let Some(mut negotiation) = self.negotiations.remove(&process) else { return };
        negotiation.pending_query = negotiation.search.next_query();
        let Some(query) = negotiation.pending_query else {
            return self.finish_negotiation(negotiation, None, now);
        };
        let RebalanceRequest { usage, cause, source, benefit_min_s, .. } = negotiation.request.clone();
        let benefit_min_s = if cause == Cause::Start { query.benefit_min_s } else { benefit_min_s };
        // Send the nodes that the family left: by the time that it could return, home's agent may have forgotten them.
        let current_node = std::iter::once((NodeNumber(source.node), Duration::ZERO));
        let previous_nodes =
            current_node.chain(self.tracked_family(process).migration_history.previous_nodes(now)).collect();
        let capacity_request = CapacityRequest { usage, cause, source, benefit_min_s, previous_nodes };
        self.negotiations.insert(process, negotiation);
        let Some(id) = context.peers.id_of_number(NodeNumber(query.node.node)) else {
            return self.query_next_target(context, process);
        };
        if id == context.me.id {
            let reply = self.on_capacity_request(context, id, &capacity_request);
            return self.on_capacity_reply(context, process, reply);
        }
        self.pending_actions.push(Action::RequestCapacity { node: id, request: Box::new(capacity_request) });
    }

    pub(crate) fn on_capacity_reply(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        reply: Option<CapacityReply>,
    ) {
        let now = context.now;
        let query = self.negotiations.get(&process).and_then(|negotiation| negotiation.pending_query);
        let Some(to) = query.map(|query| NodeNumber(query.node.node)) else { return };
        let Some(reply) = reply.filter(|reply| reply.load.node == to.0) else {
            return self.query_next_target(context, process);
        };
        self.gossip.record_load(now, reply.load);
        let target_estimate = match reply.result {
            Ok(target_estimate) => target_estimate,
            Err(refusal) => {
                if refusal == Refusal::NotWorthIt {
                    self.record_overload_refusal(process, &reply.load);
                }
                return self.query_next_target(context, process);
            }
        };
        let Some(negotiation) = self.negotiations.remove(&process) else { return };
        // The family may have been pinned or moved while waiting for the reply.
        let decision = build_decision(&negotiation, &reply, target_estimate)
            .filter(|decision| self.may_migrate(context, &process, decision.cause));
        let Some(decision) = decision.map(Box::new) else {
            return self.finish_negotiation(negotiation, None, now);
        };
        self.pending_actions.push(Action::StartMigration { negotiation: Box::new(negotiation), decision });
    }

    /// Records that a target refused a new program because it is busier than gossip said. It is asked again if the
    /// other targets are no better.
    fn record_overload_refusal(&mut self, process: ProcessId, actual_load: &LoadEntry) {
        let Balancer { negotiations, tunables, rtt_estimates: round_trips, .. } = self;
        let Some(negotiation) = negotiations.get_mut(&process) else { return };
        let TargetNegotiation { request, search, pending_query: Some(query), .. } = negotiation else {
            return;
        };
        if let (Cause::Start, Ok(source), Ok(target)) =
            (request.cause, request.source.load(), actual_load.load())
        {
            let target = target.with_speed_if_similar(&source);
            let cost = placement::cost(&request.usage.as_placement_input(), &target, round_trips, tunables);
            let query = TargetQuery { node: *actual_load, ..*query };
            search.record_refusal(query, placement::estimate(query.home_estimate.here_s, cost));
        }
    }

    /// Ends the search for a target node: the family migrates to `to`, or stays if that is `None`.
    pub(crate) fn finish_negotiation(
        &mut self,
        negotiation: TargetNegotiation,
        to: Option<NodeNumber>,
        now: Duration,
    ) {
        match negotiation.reply_to_guest {
            // If the guest has stopped waiting, it will send another request.
            Some(reply) => drop(reply.send(PeerResponse::Decided(to))),
            None if to.is_none() => self.cancel_departure(negotiation.request.usage.process, now),
            None => {}
        }
    }

    /// Like [`Balancer::is_free_to_migrate`], but leaves the load of a family that adopts to the choice of slots.
    pub(crate) fn may_migrate(&self, context: &Context<'_>, process: &ProcessId, cause: Cause) -> bool {
        self.is_free_to_migrate(context, process, cause)
            && !(matches!(cause, Cause::Start | Cause::Benefit)
                && self.is_placed_by_adoption(context, process))
    }

    /// Returns whether a process of this home may migrate for this cause now: it is managed, not pinned, and not
    /// already being negotiated for or migrated. Eviction from a guest overrides a pin.
    pub(super) fn is_free_to_migrate(
        &self,
        context: &Context<'_>,
        process: &ProcessId,
        cause: Cause,
    ) -> bool {
        let is_away = context.is_away(process);
        let mut sharers = self.sharers.groups.get(&process.pid).into_iter().flatten();
        let is_pinned = context.programs.is_pinned(process)
            || sharers.any(|pid| context.programs.is_process_pinned(*pid));
        // A process that has exited is no longer managed, but its family may still be running away from home.
        (is_away || !context.programs.managed_members(process).is_empty())
            && (!is_pinned || !cause.is_load_balancing() && is_away)
            && !context.programs.is_reserved_away(process)
            && !self.negotiations.contains_key(process)
            && !context.is_moving(process)
            && !is_cooling_down(context, process, cause)
    }
}

/// Returns whether load balancing must leave a process at home because it has recently come home by itself.
fn is_cooling_down(context: &Context<'_>, process: &ProcessId, cause: Cause) -> bool {
    cause.is_load_balancing() && !context.is_away(process) && context.programs.cooldown(process).is_some()
}

/// Returns false if a family's wardens and a node are known to have different versions. Each argument is whether that
/// side has this build's version, if that is known.
fn may_be_same_version(wardens_are_current: Option<bool>, node_is_current: Option<bool>) -> bool {
    wardens_are_current.zip(node_is_current).is_none_or(|(wardens, node)| wardens == node)
}

/// Removes the targets that are not allowed, and replaces each with one of the least loaded `spare_nodes` that is. A
/// guest proposes only a few targets, and does not know which of them the family can use.
fn replace_unusable_targets(
    targets: &mut Vec<(LoadEntry, Estimate)>,
    spare_nodes: &[NodeLoad],
    is_allowed: impl Fn(NodeNumber) -> bool,
) {
    let removed = targets.extract_if(.., |(target, _)| !is_allowed(NodeNumber(target.node))).count();
    let is_listed = |node: NodeNumber| targets.iter().any(|(target, _)| target.node == node.0);
    let usable = spare_nodes.iter().filter(|spare| !is_listed(spare.node) && is_allowed(spare.node));
    let replacements = eviction_targets(usable, None, removed);
    targets.extend(replacements);
}

/// Builds the record of a migration decision from the loads and estimates of source and target. Returns `None` if a
/// load is invalid.
fn build_decision(
    negotiation: &TargetNegotiation,
    reply: &CapacityReply,
    target_estimate: Estimate,
) -> Option<MigrationDecision> {
    let summarize = |entry: &LoadEntry| entry.load().ok().map(|load| LoadSummary::from(&load));
    let TargetQuery { node: target, home_estimate: source_estimate, .. } = negotiation.pending_query?;
    Some(MigrationDecision {
        cause: negotiation.request.cause,
        source: summarize(&negotiation.request.source)?,
        target: summarize(&target)?,
        target_reported_load: summarize(&reply.load)?,
        source_estimate,
        target_estimate,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_version_mismatch_excludes_a_node() {
        for is_current in [false, true] {
            assert!(may_be_same_version(Some(is_current), Some(is_current)));
            assert!(!may_be_same_version(Some(is_current), Some(!is_current)));
            assert!(may_be_same_version(Some(is_current), None));
            assert!(may_be_same_version(None, Some(is_current)));
        }
    }

    #[test]
    fn eviction_asks_a_usable_node_that_the_guest_did_not_propose() {
        let node = |number| NodeLoad::new(NodeNumber(number), 1.0, 1.0, 1000.0).unwrap();
        let nodes: Vec<NodeLoad> = (1..=40).map(node).collect();
        let mut targets = eviction_targets(nodes.iter(), Some(NodeNumber(1)), 16);
        replace_unusable_targets(&mut targets, &nodes, |node| [3, 40].contains(&node.0));
        assert_eq!(targets.iter().map(|(target, _)| target.node).collect::<Vec<_>>(), [3, 40]);
    }
}
