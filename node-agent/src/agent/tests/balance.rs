//! Tests of an agent's replies to load-balancing requests.

use cluster::membership::node_number;
use policy::balance::desk::Refusal;
use policy::balance::{Cause, NodeLoad, NodeNumber, SameDistance, Tunables, placement};
use policy::gossip::LoadEntry;

use super::*;
use crate::agent::balance::talk::{Facts, Room, RoomAnswer, Wish};

const BRAVO: NodeId = NodeId([2; 32]);

fn facts(home: NodeId, pid: u32) -> Facts {
    let process = ProcessId { home, pid, start_ticks: 1 };
    Facts {
        process,
        demand: 1.0,
        age_s: 10.0,
        mem_mib: 100.0,
        dirty_mib_s: 0.0,
        calls_per_cpu_s: 0.0,
        peers: Vec::new(),
    }
}

/// Returns the load of a node with one core and six runnable programs.
fn crowded() -> LoadEntry {
    let node = NodeLoad::new(NodeNumber(0x0202_0202), 1.0, 1.0, 1000.0).unwrap();
    LoadEntry::of(&node.loaded(6.0, 10.0).unwrap())
}

async fn ask(agent: &mut Agent, from: NodeId, request: PeerRequest) -> Option<PeerResponse> {
    let (reply, response) = oneshot::channel();
    agent.handle(Event::PeerAsked { id: from, request, reply });
    response.await.ok()
}

async fn room(agent: &mut Agent, from: NodeId, pid: u32) -> RoomAnswer {
    room_for(agent, from, pid, Cause::Benefit, 0.5).await
}

async fn room_for(agent: &mut Agent, from: NodeId, pid: u32, cause: Cause, benefit_min_s: f64) -> RoomAnswer {
    let (facts, here) = (facts(BRAVO, pid), crowded());
    let room = Room { facts, cause, here, benefit_min_s, left: Vec::new() };
    match ask(agent, from, PeerRequest::Room(Box::new(room))).await {
        Some(PeerResponse::Room(answer)) => *answer,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn room_is_promised_to_the_home_of_a_family_and_counts_at_once() {
    let Lone { mut agent, queue: _queue, process: _, _dir } = alpha();
    agent.handle(Event::Second);
    agent.handle(Event::Due);
    let refused = room(&mut agent, NodeId([3; 32]), 7).await;
    assert_eq!(refused.promise, Err(Refusal::BadClaim));
    let first = room(&mut agent, BRAVO, 7).await;
    assert!(first.promise.is_ok_and(|estimate| estimate.worth_it()), "{first:?}");
    assert_eq!(first.load.demand_x16, refused.load.demand_x16 + 16);
    let repeated = room(&mut agent, BRAVO, 7).await;
    assert_eq!(repeated.load.demand_x16, first.load.demand_x16, "a repeated request should reserve only one slot");
    assert!(room(&mut agent, BRAVO, 8).await.promise.is_ok());
    assert_eq!(room(&mut agent, BRAVO, 9).await.promise, Err(Refusal::NoSlot));
}

#[tokio::test]
async fn a_new_program_must_gain_here_what_its_home_can_have_elsewhere() {
    let Lone { mut agent, queue: _queue, process: _, _dir } = alpha();
    agent.handle(Event::Second);
    agent.handle(Event::Due);
    // At home the program needs seven seconds per CPU-second. A negative or NaN minimum benefit counts as zero.
    for (benefit_min_s, is_taken) in [(60.0, false), (0.0, true), (-60.0, true), (f64::NAN, true)] {
        let answer = room_for(&mut agent, BRAVO, 7, Cause::Start, benefit_min_s).await;
        let refused = answer.promise.err();
        assert_eq!(refused, (!is_taken).then_some(Refusal::NotWorthIt), "{benefit_min_s}");
    }
}

/// The target computes with the rounded load that home reports, so home must use the same values.
#[tokio::test]
async fn home_reckons_with_the_numbers_that_it_tells() {
    let Lone { mut agent, queue: _queue, process: _, _dir } = alpha();
    let me = node_number(agent.node.me.id);
    let load = |node, cores, demand| {
        NodeLoad::new(node, cores, 1.0, 1000.0).and_then(|node| node.loaded(demand, 10.0)).unwrap()
    };
    let (here, there) = (load(me, 0.3, 41.0), load(NodeNumber(2), 1.0, 2.0));
    let wish = {
        let facts = facts(agent.node.me.id, 7);
        agent.balance(|balancer, context| balancer.wish_to_start(context, &here, &[there], facts)).unwrap()
    };
    let (tunables, distance) = (Tunables::default(), SameDistance(0.0));
    let told = placement::cost(&wish.facts.program(), &wish.here.load().unwrap(), &distance, &tunables);
    assert_eq!(wish.targets[0].1.here_s, told);
}

#[tokio::test]
async fn only_the_node_that_has_a_body_says_where_it_would_fare_better() {
    let mut alpha = alpha();
    alpha.agent.programs.care.take(&alpha.process.clone());
    let (pid, start_ticks) = (alpha.process.pid, alpha.process.start_ticks);
    for home in [alpha.agent.node.me.id, BRAVO] {
        let mut facts = facts(home, pid);
        facts.process.start_ticks = start_ticks;
        let targets = vec![(crowded(), policy::balance::decision::Estimate::default())];
        let wish = Wish { facts, cause: Cause::Benefit, here: crowded(), benefit_min_s: 0.5, targets };
        let answer = ask(&mut alpha.agent, BRAVO, PeerRequest::Wish(Box::new(wish))).await;
        assert!(matches!(answer, Some(PeerResponse::Decided(None))), "{answer:?}");
    }
    assert!(alpha.agent.moves.is_empty());
}

fn is_free(agent: &mut Agent, process: &ProcessId) -> bool {
    agent.balance(|balancer, context| balancer.is_free(context, process, Cause::Benefit))
}

#[tokio::test]
async fn who_was_moved_by_hand_stays_until_unpinned() {
    let mut alpha = alpha();
    let process = ProcessId {
        home: alpha.agent.node.me.id,
        pid: alpha.process.pid,
        start_ticks: alpha.process.start_ticks,
    };
    alpha.agent.programs.care.take(&alpha.process.clone());
    assert!(is_free(&mut alpha.agent, &process));
    alpha.agent.has_moved(process, "bravo", &MoveReport::default(), false);
    assert!(is_free(&mut alpha.agent, &process), "an automatic migration should not pin the process");
    alpha.agent.has_moved(process, "bravo", &MoveReport::default(), true);
    assert!(!is_free(&mut alpha.agent, &process));
    let mut responses = alpha.ask(Request::Pin { pid: process.pid, stays: false });
    assert!(matches!(alpha.answer(&mut responses).await, Response::Pinned { at } if at == "alpha"));
    assert!(is_free(&mut alpha.agent, &process));
}
