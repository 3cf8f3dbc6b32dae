//! The home of a family, which alone moves it: is the wish a good one, and which node takes it?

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

/// A wish whose targets are being asked.
#[derive(Debug)]
pub(in crate::agent) struct Inquiry {
    wish: Wish,
    /// Among the targets of the wish.
    search: Search<LoadEntry>,
    /// The target that is asked now.
    asked: Option<Question<LoadEntry>>,
    /// Where the guest waits for the decision.
    reply: Option<oneshot::Sender<PeerResponse>>,
}

impl Inquiry {
    /// The family that it is about.
    pub(super) fn process(&self) -> ProcessId {
        self.wish.facts.process
    }

    /// Returns the family's figures if `node` is being asked for room right now.
    pub(super) fn facts_if_asking(&self, node: NodeNumber) -> Option<&Facts> {
        self.asked.filter(|question| question.node.node == node.0).map(|_| &self.wish.facts)
    }
}

impl Balancer {
    /// Takes up a wish of `from`, which must hold the body, and asks its targets one after the other.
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
            // Of those who are here more is known than what they are expected to need.
            resident.told = Some(wish.facts.clone());
        }
        let journey = &resident.journey;
        if !journey.may_leave(wish.cause, now, &tunables) {
            wish.targets.clear();
        }
        wish.targets
            .retain(|(there, _)| journey.may_go_to(NodeNumber(there.node), wish.cause, now, &tunables));
        if resident.refused && wish.cause != Cause::Benefit && !wish.targets.is_empty() {
            // The best one may be just the one that can never take it.
            let other = self.random.below(wish.targets.len());
            wish.targets.swap(0, other);
        }
        self.inquiries.insert(process, inquiry(wish));
        self.ask_next(context, process);
    }

    /// Asks the next target for room; without one the family stays.
    fn ask_next(&mut self, context: &Context<'_>, process: ProcessId) {
        let now = context.now;
        let Some(mut inquiry) = self.inquiries.remove(&process) else { return };
        inquiry.asked = inquiry.search.ask();
        let Some(question) = inquiry.asked else { return self.end_inquiry(inquiry, None, now) };
        let Wish { facts, cause, here, benefit_min_s, .. } = inquiry.wish.clone();
        let benefit_min_s = if cause == Cause::Start { question.benefit_min_s } else { benefit_min_s };
        // It may come back only through its home, whose agent may have forgotten by then where it was.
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
        // Somebody may have pinned or moved it meanwhile.
        if !self.is_free(context, &process, decision.cause) {
            return self.end_inquiry(inquiry, None, now);
        }
        self.wanted.push(Action::Move { inquiry: Box::new(inquiry), decision: Box::new(decision) });
    }

    /// The target that was asked is busier than the wish says. A program that has just begun may go there all the same if
    /// the others are no better.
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

    /// The family goes to this node, or stays.
    pub(in crate::agent) fn end_inquiry(&mut self, inquiry: Inquiry, to: Option<NodeNumber>, now: Duration) {
        match inquiry.reply {
            // A guest that has not waited for it asks again.
            Some(reply) => drop(reply.send(PeerResponse::Decided(to))),
            None if to.is_none() => self.stays(inquiry.wish.facts.process, now),
            None => {}
        }
    }

    /// Whether a process of this node may move for this reason now: it is in care, nobody has put it where it is, and
    /// nobody is about to move it. A guest whose node is needed cannot stay, whoever has put it there.
    pub(in crate::agent) fn is_free(&self, context: &Context<'_>, process: &ProcessId, cause: Cause) -> bool {
        let is_away = context.is_away(process);
        let mut sharers = self.sharers.get(&process.pid).into_iter().flatten();
        let is_pinned = context.programs.is_pinned(process)
            || sharers.any(|pid| context.programs.is_process_pinned(*pid));
        // Who has ended is in nobody's care, but its family goes on.
        (is_away || !context.programs.cared_of(process).is_empty())
            && (!is_pinned || !cause.is_load() && is_away)
            && !self.inquiries.contains_key(process)
            && !context.is_moving(process)
    }
}

/// The move with the numbers of both sides; nothing if they make no sense.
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
