//! Tests of an agent's replies to load-balancing requests.

use policy::balance::reservations::Refusal;
use policy::balance::{Cause, NodeLoad, NodeNumber};
use policy::gossip::LoadEntry;
use protocol::balance::{CapacityReply, CapacityRequest, FamilyUsage, RebalanceRequest};

use super::*;

const BRAVO: NodeId = NodeId([2; 32]);

fn reported_load(home: NodeId, pid: u32) -> FamilyUsage {
    let process = ProcessId { home, pid, start_ticks: 1 };
    FamilyUsage {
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
fn overloaded_node() -> LoadEntry {
    let node = NodeLoad::new(NodeNumber(0x0202_0202), 1.0, 1.0, 1000.0).unwrap();
    LoadEntry::from_load(&node.with_load(6.0, 10.0).unwrap())
}

async fn send_request(agent: &mut Agent, from: NodeId, request: PeerRequest) -> Option<PeerResponse> {
    let (reply, response) = oneshot::channel();
    agent.handle(Event::PeerRequested { id: from, request, reply });
    response.await.ok()
}

async fn request_capacity(agent: &mut Agent, from: NodeId, pid: u32) -> CapacityReply {
    request_capacity_for(agent, from, pid, Cause::Benefit, 0.5).await
}

async fn request_capacity_for(
    agent: &mut Agent,
    from: NodeId,
    pid: u32,
    cause: Cause,
    benefit_min_s: f64,
) -> CapacityReply {
    let (facts, source) = (reported_load(BRAVO, pid), overloaded_node());
    let request = CapacityRequest { usage: facts, cause, source, benefit_min_s, previous_nodes: Vec::new() };
    match send_request(agent, from, PeerRequest::Capacity(Box::new(request))).await {
        Some(PeerResponse::Capacity(reply)) => *reply,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn capacity_is_reserved_only_for_the_home_and_counts_immediately() {
    let TestAgent { mut agent, queue: _queue, process: _, _dir } = alpha();
    agent.handle(Event::EverySecond);
    agent.handle(Event::DeadlinePassed);
    let refused = request_capacity(&mut agent, NodeId([3; 32]), 7).await;
    assert_eq!(refused.result, Err(Refusal::InvalidRequest));
    let first = request_capacity(&mut agent, BRAVO, 7).await;
    assert!(first.result.is_ok_and(|estimate| estimate.is_worthwhile()), "{first:?}");
    assert_eq!(first.load.demand_x16, refused.load.demand_x16 + 16);
    let repeated = request_capacity(&mut agent, BRAVO, 7).await;
    assert_eq!(
        repeated.load.demand_x16, first.load.demand_x16,
        "a repeated request should reserve only one slot"
    );
    assert!(request_capacity(&mut agent, BRAVO, 8).await.result.is_ok());
    assert_eq!(request_capacity(&mut agent, BRAVO, 9).await.result, Err(Refusal::NoSlot));
}

#[tokio::test]
async fn new_program_is_accepted_only_above_the_minimum_benefit() {
    let TestAgent { mut agent, queue: _queue, process: _, _dir } = alpha();
    agent.handle(Event::EverySecond);
    agent.handle(Event::DeadlinePassed);
    // At home the program needs seven seconds per CPU-second. A negative or NaN minimum benefit counts as zero.
    for (benefit_min_s, is_accepted) in [(60.0, false), (0.0, true), (-60.0, true), (f64::NAN, true)] {
        let reply = request_capacity_for(&mut agent, BRAVO, 7, Cause::Start, benefit_min_s).await;
        let refused = reply.result.err();
        assert_eq!(refused, (!is_accepted).then_some(Refusal::NotWorthIt), "{benefit_min_s}");
    }
}

#[tokio::test]
async fn only_the_hosting_node_may_propose_a_move() {
    let mut alpha = alpha();
    alpha.agent.programs.managed.manage(&alpha.process.clone());
    let (pid, start_ticks) = (alpha.process.pid, alpha.process.start_ticks);
    for home in [alpha.agent.node.me.id, BRAVO] {
        let mut facts = reported_load(home, pid);
        facts.process.start_ticks = start_ticks;
        let targets = vec![(overloaded_node(), policy::balance::decision::Estimate::default())];
        let proposal = RebalanceRequest {
            usage: facts,
            cause: Cause::Benefit,
            source: overloaded_node(),
            benefit_min_s: 0.5,
            targets,
        };
        let reply = send_request(&mut alpha.agent, BRAVO, PeerRequest::ProposeMove(Box::new(proposal))).await;
        assert!(matches!(reply, Some(PeerResponse::Decided(None))), "{reply:?}");
    }
    assert!(alpha.agent.moves.progress().is_empty());
}

fn may_balance(agent: &mut Agent, process: &ProcessId) -> bool {
    agent.with_balancer(|balancer, context| balancer.survey(context).may_migrate(process, Cause::Benefit))
}

#[tokio::test]
async fn manually_moved_process_is_pinned_until_unpinned() {
    let mut alpha = alpha();
    let process = ProcessId {
        home: alpha.agent.node.me.id,
        pid: alpha.process.pid,
        start_ticks: alpha.process.start_ticks,
    };
    alpha.agent.programs.managed.manage(&alpha.process.clone());
    assert!(may_balance(&mut alpha.agent, &process));
    alpha.agent.on_move_completed(process, "bravo", &MoveReport::default(), false);
    assert!(may_balance(&mut alpha.agent, &process), "an automatic migration should not pin the process");
    alpha.agent.on_move_completed(process, "bravo", &MoveReport::default(), true);
    assert!(!may_balance(&mut alpha.agent, &process));
    let mut responses = alpha.send_request(Request::Pin { pid: process.pid, pinned: false });
    assert!(
        matches!(alpha.next_response(&mut responses).await, Response::Pinned { at, .. } if at == "alpha")
    );
    assert!(may_balance(&mut alpha.agent, &process));
}
