//! Tests of the SWIM failure detector with many nodes on a simulated lossy network.

mod net;

use std::collections::HashSet;

use super::*;
use net::Net;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster in which every node sees every other node as alive.
fn converged_cluster(nodes: usize, loss_rate: f64, seed: u64) -> Net {
    let mut net = Net::new(nodes, loss_rate, seed);
    let elapsed = net.run_until(|net| (0..nodes).all(|node| net.all_report(node, Liveness::Alive)));
    println!("{nodes} nodes discovered each other after {elapsed:.1?}");
    assert!(elapsed < 20 * SECOND, "{elapsed:?}");
    net.deaths.clear();
    net
}

/// The nodes' probe periods are not synchronized: on average some node pings a dead node after one period, and suspects
/// it at the end of its own period.
#[test]
fn dead_node_is_detected_in_time() {
    for (nodes, runs, suspicion_s) in [(4, 40, 4.0), (16, 40, 5.0), (128, 20, 8.0)] {
        let mut net = converged_cluster(nodes, 0.0, 1);
        let (mut suspected, mut declared_dead, mut known_to_all) = (0.0, 0.0, 0.0);
        for run in 0..runs {
            let dead = run % nodes;
            net.run(SECOND.mul_f64(net.now.subsec_micros() as f64 / 1e6));
            net.nodes[dead] = None;
            let is_suspected = |net: &Net| {
                net.others(dead).any(|observer| net.liveness(observer, dead) == Some(Liveness::Suspect))
            };
            let first = net.run_until(is_suspected).as_secs_f64();
            let second = first + net.run_until(|net| !net.deaths.is_empty()).as_secs_f64();
            let last = second + net.run_until(|net| net.all_report(dead, Liveness::Down)).as_secs_f64();
            assert!(net.deaths.drain(..).all(|(died, ..)| died == dead), "a live node was declared dead");
            (suspected, declared_dead, known_to_all) =
                (suspected + first, declared_dead + second, known_to_all + last);
            net.start(dead, 2000 + u32::try_from(run).unwrap());
            net.run_until(|net| net.all_report(dead, Liveness::Alive));
        }
        let [suspected, declared_dead, known_to_all] =
            [suspected, declared_dead, known_to_all].map(|sum| sum / runs as f64);
        println!(
            "{nodes} nodes: suspected after {suspected:.2} s, declared dead after {declared_dead:.2} s, known \
             to all after {known_to_all:.2} s"
        );
        assert!((1.3..2.4).contains(&suspected), "{suspected}");
        assert!((declared_dead - suspected - suspicion_s).abs() < 0.1, "{declared_dead}");
    }
}

#[test]
fn packet_loss_causes_no_false_deaths() {
    let minutes = test_tier::by_tier(3, 3, 60);
    let mut net = converged_cluster(256, 0.05, 1);
    net.run(minutes * 60 * SECOND);
    println!("{} deaths within {:?}", net.deaths.len(), net.now);
    assert_eq!(net.deaths, []);
}

#[test]
fn traffic_per_node_is_independent_of_cluster_size() {
    let bytes = [8, 128].map(|nodes| {
        let mut net = converged_cluster(nodes, 0.0, 1);
        // Wait until the initial membership updates have finished spreading.
        net.run(60 * SECOND);
        net.bytes_sent = 0;
        net.run(20 * SECOND);
        net.bytes_sent / nodes / 20
    });
    println!("{bytes:?} bytes a second");
    assert!(bytes.iter().all(|bytes| (60..70).contains(bytes)), "{bytes:?}");
}

/// A third node probes indirectly on their behalf.
#[test]
fn mutually_unreachable_nodes_stay_alive() {
    for nodes in [3, 16] {
        let mut net = converged_cluster(nodes, 0.0, 1);
        net.blocked_links.insert((0, 1));
        for _ in 0..600 {
            net.run(SECOND);
            assert!(
                net.all_report(0, Liveness::Alive) && net.all_report(1, Liveness::Alive),
                "{:?}",
                net.now
            );
        }
    }
}

#[test]
fn suspected_node_refutes_and_dead_node_rejoins() {
    for (silence, dies) in [(3 * SECOND, false), (20 * SECOND, true)] {
        let mut net = converged_cluster(16, 0.05, 1);
        net.blocked_links = (1..16).map(|other| (0, other)).collect();
        net.run(silence);
        assert_eq!(net.all_report(0, Liveness::Down), dies);
        net.blocked_links.clear();
        let elapsed = net.run_until(|net| {
            net.all_report(0, Liveness::Alive)
                && net.others(0).all(|subject| net.liveness(0, subject) == Some(Liveness::Alive))
        });
        println!("silent for {silence:?}, alive to all {elapsed:.1?} later");
        assert!(elapsed < 10 * SECOND, "{elapsed:?}");
        let dead_nodes: HashSet<usize> = net.deaths.iter().map(|(dead, ..)| *dead).collect();
        assert_eq!(dead_nodes, if dies { HashSet::from([0]) } else { HashSet::new() });
    }
}

/// Simulates a restart of the network switch that connects all nodes.
#[test]
fn cluster_recovers_from_total_network_outage() {
    let mut net = converged_cluster(16, 0.0, 1);
    net.loss_rate = 1.0;
    net.run(600 * SECOND);
    net.loss_rate = 0.0;
    let elapsed = net.run_until(|net| (0..16).all(|subject| net.all_report(subject, Liveness::Alive)));
    println!("all nodes alive again after {elapsed:.1?}");
    assert!(elapsed < 10 * SECOND && net.deaths.is_empty(), "{elapsed:?} {:?}", net.deaths);
}

#[test]
fn partitioned_halves_merge_again() {
    let mut net = converged_cluster(16, 0.05, 1);
    net.blocked_links = (0..8).flat_map(|one| (8..16).map(move |other| (one, other))).collect();
    net.run_until(|net| {
        (0..8).all(|observer| (8..16).all(|subject| net.liveness(observer, subject) == Some(Liveness::Down)))
    });
    assert!((0..8).all(|observer| {
        (0..8).all(|subject| observer == subject || net.liveness(observer, subject) == Some(Liveness::Alive))
    }));
    net.blocked_links.clear();
    let elapsed = net.run_until(|net| (0..16).all(|subject| net.all_report(subject, Liveness::Alive)));
    println!("partition healed after {elapsed:.1?}");
}

/// This also works if the node's clock went back, so that its new incarnation is lower.
#[test]
fn restarted_agent_replaces_its_previous_incarnation() {
    for incarnation in [1100, 900] {
        let mut net = converged_cluster(16, 0.0, 1);
        net.start(0, incarnation);
        net.run(15 * SECOND);
        assert!(net.all_report(0, Liveness::Alive), "{incarnation}");
        let incarnation_seen_by = |observer: usize| {
            net.nodes[observer].as_ref().unwrap().find_member(NodeNumber(0)).unwrap().id().incarnation
        };
        assert!(net.others(0).all(|observer| incarnation_seen_by(observer) == incarnation_seen_by(1)
            && incarnation_seen_by(observer) >= incarnation));
        assert_eq!(net.deaths, []);
    }
}

/// A paused node receives nothing, and must not conclude from that that its peers are dead.
#[test]
fn paused_node_declares_no_peer_dead() {
    let mut net = converged_cluster(4, 0.0, 1);
    let mut stopped = net.nodes[0].take().unwrap();
    let now = net.now + 60 * SECOND;
    for _ in 0..3 {
        stopped.step(Event::Tick { now });
        assert!((1..4).all(|subject| stopped.liveness(NodeNumber(subject)) != Some(Liveness::Down)));
        assert!(stopped.next_tick_at() > now, "the node must wait for acks after the pause");
    }
}

#[test]
fn removed_member_is_forgotten() {
    let mut net = converged_cluster(4, 0.0, 1);
    net.nodes[3] = None;
    net.members.pop();
    for node in net.nodes[..3].iter_mut().flatten() {
        node.step(Event::MemberList(&net.members));
        assert_eq!(node.liveness(NodeNumber(3)), None);
    }
    net.run(30 * SECOND);
    assert!((0..3).all(|observer| net.nodes[observer].as_ref().unwrap().liveness(NodeNumber(3)).is_none()));
    assert_eq!(net.deaths, []);
}
