//! Tests of the SWIM failure detector with many nodes on a simulated lossy network.

mod net;

use std::collections::HashSet;

use super::*;
use net::Net;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster in which every node sees every other node as alive.
fn settled(nodes: usize, lost: f64, seed: u64) -> Net {
    let mut net = Net::new(nodes, lost, seed);
    let took = net.run_until(|net| (0..nodes).all(|node| net.all_say(node, Verdict::Lives)));
    println!("{nodes} nodes discovered each other after {took:.1?}");
    assert!(took < 20 * SECOND, "{took:?}");
    net.deaths.clear();
    net
}

/// The nodes' probe periods are not synchronized: on average some node pings a dead node after one period, and suspects
/// it at the end of its own period.
#[test]
fn a_death_is_found_in_time() {
    for (nodes, runs, suspicion_s) in [(4, 40, 4.0), (16, 40, 5.0), (128, 20, 8.0)] {
        let mut net = settled(nodes, 0.0, 1);
        let (mut suspected, mut found, mut known) = (0.0, 0.0, 0.0);
        for run in 0..runs {
            let dead = run % nodes;
            net.run(SECOND.mul_f64(net.now.subsec_micros() as f64 / 1e6));
            net.nodes[dead] = None;
            let told = |net: &Net| net.others(dead).any(|by| net.verdict(by, dead) == Some(Verdict::Suspect));
            let first = net.run_until(told).as_secs_f64();
            let second = first + net.run_until(|net| !net.deaths.is_empty()).as_secs_f64();
            let last = second + net.run_until(|net| net.all_say(dead, Verdict::Dead)).as_secs_f64();
            assert!(net.deaths.drain(..).all(|(died, ..)| died == dead), "a live node was declared dead");
            (suspected, found, known) = (suspected + first, found + second, known + last);
            net.start(dead, 2000 + u32::try_from(run).unwrap());
            net.run_until(|net| net.all_say(dead, Verdict::Lives));
        }
        let [suspected, found, known] = [suspected, found, known].map(|sum| sum / runs as f64);
        println!(
            "{nodes} nodes: suspected after {suspected:.2} s, declared dead after {found:.2} s, known \
             to all after {known:.2} s"
        );
        assert!((1.3..2.4).contains(&suspected), "{suspected}");
        assert!((found - suspected - suspicion_s).abs() < 0.1, "{found}");
    }
}

#[test]
fn nobody_dies_of_lost_datagrams() {
    let minutes = if std::env::var_os("HOMING_FULL").is_some() { 60 } else { 3 };
    let mut net = settled(256, 0.05, 1);
    net.run(minutes * 60 * SECOND);
    println!("{} deaths within {:?}", net.deaths.len(), net.now);
    assert_eq!(net.deaths, []);
}

#[test]
fn a_node_tells_as_much_among_many_as_among_few() {
    let bytes = [8, 128].map(|nodes| {
        let mut net = settled(nodes, 0.0, 1);
        // Wait until the initial membership updates have finished spreading.
        net.run(60 * SECOND);
        net.bytes = 0;
        net.run(20 * SECOND);
        net.bytes / nodes / 20
    });
    println!("{bytes:?} bytes a second");
    assert!(bytes.iter().all(|bytes| (60..70).contains(bytes)), "{bytes:?}");
}

/// A third node probes indirectly on their behalf.
#[test]
fn two_that_cannot_reach_each_other_live() {
    for nodes in [3, 16] {
        let mut net = settled(nodes, 0.0, 1);
        net.cut.insert((0, 1));
        for _ in 0..600 {
            net.run(SECOND);
            assert!(net.all_say(0, Verdict::Lives) && net.all_say(1, Verdict::Lives), "{:?}", net.now);
        }
    }
}

#[test]
fn a_suspect_contradicts_and_a_dead_one_comes_back() {
    for (silence, dies) in [(3 * SECOND, false), (20 * SECOND, true)] {
        let mut net = settled(16, 0.05, 1);
        net.cut = (1..16).map(|other| (0, other)).collect();
        net.run(silence);
        assert_eq!(net.all_say(0, Verdict::Dead), dies);
        net.cut.clear();
        let took = net.run_until(|net| {
            net.all_say(0, Verdict::Lives)
                && net.others(0).all(|of| net.verdict(0, of) == Some(Verdict::Lives))
        });
        println!("silent for {silence:?}, alive to all {took:.1?} later");
        assert!(took < 10 * SECOND, "{took:?}");
        let of_whom: HashSet<usize> = net.deaths.iter().map(|(dead, ..)| *dead).collect();
        assert_eq!(of_whom, if dies { HashSet::from([0]) } else { HashSet::new() });
    }
}

/// Simulates a restart of the network switch that connects all nodes.
#[test]
fn all_who_were_alone_go_on_together() {
    let mut net = settled(16, 0.0, 1);
    net.lost = 1.0;
    net.run(600 * SECOND);
    net.lost = 0.0;
    let took = net.run_until(|net| (0..16).all(|of| net.all_say(of, Verdict::Lives)));
    println!("all nodes alive again after {took:.1?}");
    assert!(took < 10 * SECOND && net.deaths.is_empty(), "{took:?} {:?}", net.deaths);
}

#[test]
fn two_halves_find_together_again() {
    let mut net = settled(16, 0.05, 1);
    net.cut = (0..8).flat_map(|one| (8..16).map(move |other| (one, other))).collect();
    net.run_until(|net| (0..8).all(|by| (8..16).all(|of| net.verdict(by, of) == Some(Verdict::Dead))));
    assert!((0..8).all(|by| (0..8).all(|of| by == of || net.verdict(by, of) == Some(Verdict::Lives))));
    net.cut.clear();
    let took = net.run_until(|net| (0..16).all(|of| net.all_say(of, Verdict::Lives)));
    println!("partition healed after {took:.1?}");
}

/// This also works if the node's clock went back, so that its new incarnation is lower.
#[test]
fn a_restarted_agent_takes_the_place_of_its_former_self() {
    for incarnation in [1100, 900] {
        let mut net = settled(16, 0.0, 1);
        net.start(0, incarnation);
        net.run(15 * SECOND);
        assert!(net.all_say(0, Verdict::Lives), "{incarnation}");
        let known =
            |by: usize| net.nodes[by].as_ref().unwrap().known(NodeNumber(0)).unwrap().id().incarnation;
        assert!(net.others(0).all(|by| known(by) == known(1) && known(by) >= incarnation));
        assert_eq!(net.deaths, []);
    }
}

/// A paused node receives nothing, and must not conclude from that that its peers are dead.
#[test]
fn a_node_that_was_stopped_accuses_nobody() {
    let mut net = settled(4, 0.0, 1);
    let mut stopped = net.nodes[0].take().unwrap();
    let now = net.now + 60 * SECOND;
    for _ in 0..3 {
        stopped.step(Event::Tick { now });
        assert!((1..4).all(|of| stopped.verdict(NodeNumber(of)) != Some(Verdict::Dead)));
        assert!(stopped.next_due() > now, "the node must wait for acks after the pause");
    }
}

#[test]
fn who_is_no_member_any_longer_is_forgotten() {
    let mut net = settled(4, 0.0, 1);
    net.nodes[3] = None;
    net.members.pop();
    for node in net.nodes[..3].iter_mut().flatten() {
        node.step(Event::Members(&net.members));
        assert_eq!(node.verdict(NodeNumber(3)), None);
    }
    net.run(30 * SECOND);
    assert!((0..3).all(|by| net.nodes[by].as_ref().unwrap().verdict(NodeNumber(3)).is_none()));
    assert_eq!(net.deaths, []);
}
