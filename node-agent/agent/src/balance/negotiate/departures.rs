//! The migrations that this node has requested, and home's search for a target that accepts a family.

use std::collections::BTreeMap;
use std::time::Duration;

use policy::balance::decision::MigrationDecision;
use policy::balance::reservations::Refusal;
use policy::balance::search::{TargetQuery, TargetSearch};
use policy::balance::{Cause, NodeNumber, RttEstimates, Tunables, placement};
use policy::gossip::LoadEntry;
use protocol::balance::{CapacityReply, CapacityRequest, FamilyUsage, RebalanceRequest};
use protocol::peer::PeerResponse;
use tokio::sync::oneshot;
use transport::{NodeId, ProcessId};

use super::MIGRATION_START_TIMEOUT;
use crate::balance::Context;
use crate::balance::measure::meter::Meter;
use crate::balance::records::Records;

#[derive(Debug, Default)]
pub(crate) struct Departures {
    /// The families for which this node has requested a migration to another node, with the time of the request.
    requested_at: BTreeMap<ProcessId, Duration>,
    /// The negotiations of this home that wait for a target's reply.
    negotiations: BTreeMap<ProcessId, TargetNegotiation>,
}

/// Home's search for a node to migrate a family to, in which it asks the candidate targets for capacity one after
/// another.
#[derive(Debug)]
pub(crate) struct TargetNegotiation {
    request: RebalanceRequest,
    /// The candidate targets that have yet to be asked for capacity.
    search: TargetSearch<LoadEntry>,
    /// The target that is currently being asked.
    query: Option<TargetQuery<LoadEntry>>,
    /// Channel for sending the chosen target to the guest that proposed the migration; `None` if this node proposed it.
    reply: Option<oneshot::Sender<PeerResponse>>,
}

impl Departures {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &ProcessId> {
        self.requested_at.keys()
    }

    pub(crate) fn contains(&self, process: &ProcessId) -> bool {
        self.requested_at.contains_key(process)
    }

    pub(crate) fn is_negotiating(&self, process: &ProcessId) -> bool {
        self.negotiations.contains_key(process)
    }

    /// Iterates over the families for which `node` is being asked for capacity.
    pub(crate) fn asking(&self, node: NodeNumber) -> impl Iterator<Item = &FamilyUsage> {
        self.negotiations.values().filter(move |one| one.is_asking(node)).map(|one| &one.request.usage)
    }

    pub(crate) fn start(&mut self, process: ProcessId, now: Duration) {
        self.requested_at.insert(process, now);
    }

    pub(crate) fn finish(&mut self, process: &ProcessId) {
        self.requested_at.remove(process);
    }

    pub(crate) fn forget_older_than(&mut self, age: Duration, now: Duration) {
        self.requested_at.retain(|_, at| now < *at + age);
    }

    /// Forgets the requests that are no longer in progress, and returns the guest families among them that are still here.
    pub(crate) fn take_stalled_guests(&mut self, context: &Context<'_>, meter: &Meter) -> Vec<ProcessId> {
        let is_leaving = |process: &ProcessId, at: Duration| match process.home == context.me.id {
            true => self.negotiations.contains_key(process) || context.is_moving(process),
            false if meter.get(process).is_none() => false,
            false => context.now < at + MIGRATION_START_TIMEOUT || context.is_departing(process),
        };
        let finished = self.requested_at.extract_if(.., |process, at| !is_leaving(process, *at));
        let is_hosted = |process: &ProcessId| process.home != context.me.id && meter.get(process).is_some();
        finished.map(|(process, _)| process).filter(is_hosted).collect()
    }

    pub(crate) fn await_reply(&mut self, negotiation: TargetNegotiation) {
        self.negotiations.insert(negotiation.process(), negotiation);
    }

    pub(crate) fn take_negotiation(&mut self, process: &ProcessId) -> Option<TargetNegotiation> {
        self.negotiations.remove(process)
    }
}

impl TargetNegotiation {
    pub(crate) fn new(
        mut request: RebalanceRequest,
        reply: Option<oneshot::Sender<PeerResponse>>,
        tunables: &Tunables,
    ) -> TargetNegotiation {
        let search = TargetSearch::new(std::mem::take(&mut request.targets), tunables.target_queries_max);
        TargetNegotiation { request, search, query: None, reply }
    }

    pub(crate) fn process(&self) -> ProcessId {
        self.request.usage.process
    }

    pub(crate) fn is_asking(&self, node: NodeNumber) -> bool {
        self.query.is_some_and(|query| query.node.node == node.0)
    }

    /// Returns the next target that is a member, and the request for it.
    pub(crate) fn next_request(
        &mut self,
        context: &Context<'_>,
        records: &Records,
    ) -> Option<(NodeId, CapacityRequest)> {
        let (node, query) = std::iter::from_fn(|| self.search.next_query())
            .find_map(|query| Some((context.peers.id_of_number(NodeNumber(query.node.node))?, query)))?;
        self.query = Some(query);
        let RebalanceRequest { usage, cause, source, benefit_min_s, .. } = self.request.clone();
        let benefit_min_s = if cause == Cause::Start { query.benefit_min_s } else { benefit_min_s };
        // Send the nodes that the family left: by the time that it could return, home's agent may have forgotten them.
        let mut previous_nodes = vec![(NodeNumber(source.node), Duration::ZERO)];
        previous_nodes.extend(records.history(&usage.process).previous_nodes(context.now));
        Some((node, CapacityRequest { usage, cause, source, benefit_min_s, previous_nodes }))
    }

    /// A target that has refused a new program because it is busier than gossip said is asked again, if the other targets
    /// are no better.
    pub(crate) fn on_refusal(&mut self, reply: &CapacityReply, distance: &RttEstimates, tunables: &Tunables) {
        if let (Cause::Start, Err(Refusal::NotWorthIt), Some(query)) =
            (self.request.cause, reply.result, self.query)
            && let (Ok(source), Ok(target)) = (self.request.source.load(), reply.load.load())
        {
            let target = target.with_speed_if_similar(&source);
            let cost = placement::cost(&self.request.usage.as_placement_input(), &target, distance, tunables);
            let actual = placement::estimate(query.home_estimate.here_s, cost);
            self.search.record_refusal(TargetQuery { node: reply.load, ..query }, actual);
        }
    }

    /// Returns the figures of source and target after the target has accepted, unless a load is invalid.
    pub(crate) fn decision(&self, reply: &CapacityReply) -> Option<MigrationDecision> {
        Some(MigrationDecision {
            cause: self.request.cause,
            source: self.request.source.load().ok()?,
            target: reply.load.load().ok()?,
            source_estimate: self.query?.home_estimate,
            target_estimate: reply.result.ok()?,
        })
    }

    /// Sends the result to the guest that has proposed the migration. Returns false if this node has.
    pub(crate) fn reply_to_guest(self, to: Option<NodeNumber>) -> bool {
        // If the guest has stopped waiting, it will send another request.
        self.reply.map(|reply| drop(reply.send(PeerResponse::Decided(to)))).is_some()
    }
}
