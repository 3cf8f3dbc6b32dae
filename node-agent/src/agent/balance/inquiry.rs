//! The home's side of load balancing: validates a rebalance request and finds a target that accepts the family. Only
//! home may migrate it.

use std::time::Duration;

use policy::balance::decision::{Decision, Estimate, Side, Verdict};
use policy::balance::desk::Refusal;
use policy::balance::placement;
use policy::balance::search::{Question, Search};
use policy::balance::{Cause, NodeNumber};
use policy::gossip::{self, LoadEntry};
use tokio::sync::oneshot;
use transport::{NodeId, ProcessId};

use super::talk::{Facts, Room, RoomAnswer, Wish};
use super::{Action, Balancer, Context};
use crate::agent::protocol::PeerResponse;

/// A rebalance request whose candidate targets are being asked for capacity.
#[derive(Debug)]
pub(in crate::agent) struct Inquiry {
    wish: Wish,
    /// Search over the request's candidate targets.
    search: Search<LoadEntry>,
    /// The target that is currently being asked.
    asked: Option<Question<LoadEntry>>,
    /// Channel on which the guest waits for the decision.
    reply: Option<oneshot::Sender<PeerResponse>>,
}

impl Inquiry {
    /// Returns the family that is being negotiated for.
    pub(super) fn process(&self) -> ProcessId {
        self.wish.facts.process
    }

    /// Returns the family's usage if `node` is currently being asked for capacity.
    pub(super) fn facts_if_asking(&self, node: NodeNumber) -> Option<&Facts> {
        self.asked.filter(|question| question.node.node == node.0).map(|_| &self.wish.facts)
    }
}

impl Balancer {
    /// Handles a rebalance request from node `from`, which must host the body, by asking the targets one after another.
    pub(in crate::agent) fn begin_inquiry(
        &mut self,
        context: &Context<'_>,
        from: NodeId,
        mut wish: Wish,
        reply: Option<oneshot::Sender<PeerResponse>>,
    ) {
        let now = context.now;
        let process = wish.facts.process;
        let tunables = self.tunables;
        let inquiry = |mut wish: Wish| {
            let search = Search::new(std::mem::take(&mut wish.targets), tunables.tries);
            Inquiry { wish, search, asked: None, reply }
        };
        let is_valid = wish.facts.is_possible() && context.holds(from, &process);
        if !is_valid || !self.is_free(context, &process, wish.cause) {
            return self.end_inquiry(inquiry(wish), None, now);
        }
        wish.targets.truncate(tunables.tries);
        wish.targets.retain(|(there, _)| context.may_be_at(&process, NodeNumber(there.node)));
        let is_own = from == context.me.id;
        let resident = self.resident(process);
        wish.facts.dirty_mib_s = resident.dirty_mib_s;
        if !is_own {
            // Only for a remote family: a local one has measurements, which are better than the request's predicted
            // usage.
            resident.told = Some(wish.facts.clone());
        }
        let journey = &resident.journey;
        if !journey.may_leave(wish.cause, now, &tunables) {
            wish.targets.clear();
        }
        wish.targets
            .retain(|(there, _)| journey.may_go_to(NodeNumber(there.node), wish.cause, now, &tunables));
        if resident.refused && wish.cause != Cause::Benefit && !wish.targets.is_empty() {
            // Ask a random target first, because the best one may be the very one that always refuses this family.
            let other = self.random.below(wish.targets.len());
            wish.targets.swap(0, other);
        }
        self.inquiries.insert(process, inquiry(wish));
        self.ask_next(context, process);
    }

    /// Asks the next target for capacity. If there is none, the family stays.
    fn ask_next(&mut self, context: &Context<'_>, process: ProcessId) {
        let now = context.now;
        let Some(mut inquiry) = self.inquiries.remove(&process) else { return };
        inquiry.asked = inquiry.search.ask();
        let Some(question) = inquiry.asked else { return self.end_inquiry(inquiry, None, now) };
        let Wish { facts, cause, here, benefit_min_s, .. } = inquiry.wish.clone();
        let benefit_min_s = if cause == Cause::Start { question.benefit_min_s } else { benefit_min_s };
        // Send the nodes that the family left: by the time that it could return, home's agent may have forgotten them.
        let leaves = std::iter::once((NodeNumber(here.node), Duration::ZERO));
        let left = leaves.chain(self.resident(process).journey.left(now)).collect();
        let room = Room { facts, cause, here, benefit_min_s, left };
        self.inquiries.insert(process, inquiry);
        let Some(id) = context.peers.numbered(NodeNumber(question.node.node)) else {
            return self.ask_next(context, process);
        };
        if id == context.me.id {
            let answer = self.on_room_asked(context, id, &room);
            return self.on_room_answer(context, process, answer);
        }
        self.wanted.push(Action::AskForRoom { node: id, room: Box::new(room) });
    }

    pub(super) fn on_room_answer(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        answer: Option<RoomAnswer>,
    ) {
        let now = context.now;
        let asked = self.inquiries.get(&process).and_then(|inquiry| inquiry.asked);
        let Some(to) = asked.map(|question| NodeNumber(question.node.node)) else { return };
        let Some(answer) = answer.filter(|answer| answer.load.node == to.0) else {
            return self.ask_next(context, process);
        };
        self.gossip.step(gossip::Event::Answered { now, entry: answer.load });
        let confirmed = match answer.promise {
            Ok(confirmed) => confirmed,
            Err(refusal) => {
                if refusal == Refusal::NotWorthIt {
                    self.knows_better(context, process, &answer.load);
                }
                return self.ask_next(context, process);
            }
        };
        let Some(inquiry) = self.inquiries.remove(&process) else { return };
        let Some(decision) = decision(&inquiry, &answer, confirmed) else {
            return self.end_inquiry(inquiry, None, now);
        };
        // The family may have been pinned or moved while waiting for the reply.
        if !self.is_free(context, &process, decision.cause) {
            return self.end_inquiry(inquiry, None, now);
        }
        self.wanted.push(Action::Move { inquiry: Box::new(inquiry), decision: Box::new(decision) });
    }

    /// Records that the queried target is busier than assumed. A new program may still go there if the other targets
    /// are no better.
    fn knows_better(&mut self, context: &Context<'_>, process: ProcessId, truth: &LoadEntry) {
        let distance = self.distances(context);
        let Balancer { inquiries, tunables, .. } = self;
        let Some(Inquiry { wish, search, asked: Some(question), .. }) = inquiries.get_mut(&process) else {
            return;
        };
        if let (Cause::Start, Ok(here), Ok(there)) = (wish.cause, wish.here.load(), truth.load()) {
            let cost = placement::cost(&wish.facts.program(), &there.beside(&here), &distance, tunables);
            let question = Question { node: *truth, ..*question };
            search.refused(question, placement::estimate(question.claimed.here_s, cost));
        }
    }

    /// Ends a negotiation: the family migrates to `to`, or stays if that is `None`.
    pub(in crate::agent) fn end_inquiry(&mut self, inquiry: Inquiry, to: Option<NodeNumber>, now: Duration) {
        match inquiry.reply {
            // If the guest has stopped waiting, it will send another request.
            Some(reply) => drop(reply.send(PeerResponse::Decided(to))),
            None if to.is_none() => self.stays(inquiry.wish.facts.process, now),
            None => {}
        }
    }

    /// Returns whether a process of this home may migrate for this cause now: it is managed, not pinned, and not
    /// already being negotiated for or migrated. Eviction from a guest overrides a pin.
    pub(in crate::agent) fn is_free(&self, context: &Context<'_>, process: &ProcessId, cause: Cause) -> bool {
        let is_away = context.is_away(process);
        let mut sharers = self.sharers.get(&process.pid).into_iter().flatten();
        let is_pinned = context.programs.is_pinned(process)
            || sharers.any(|pid| context.programs.is_process_pinned(*pid));
        // A process that has exited is no longer managed, but its family may still be running away from home.
        (is_away || !context.programs.cared_of(process).is_empty())
            && (!is_pinned || !cause.is_load() && is_away)
            && !self.inquiries.contains_key(process)
            && !context.is_moving(process)
    }
}

/// Builds the decision from the figures of both nodes. Returns `None` if they are invalid.
fn decision(inquiry: &Inquiry, answer: &RoomAnswer, confirmed: Estimate) -> Option<Decision> {
    let side = |entry: &LoadEntry| entry.load().ok().map(|load| Side::from(&load));
    let Question { node: there, claimed, .. } = inquiry.asked?;
    Some(Decision {
        process: u64::from(inquiry.wish.facts.process.pid),
        cause: inquiry.wish.cause,
        here: side(&inquiry.wish.here)?,
        there: side(&there)?,
        truth: Some(side(&answer.load)?),
        claimed,
        confirmed: Some(confirmed),
        verdict: Verdict::Go,
    })
}
