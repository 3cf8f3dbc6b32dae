//! Injects faults into agents and into the network between them.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{LabNode, resume, suspend};
use cluster_tests::support::Chance;

use super::stage::Stage;

/// Repeatedly kills and restarts, or stops and continues, one to three agents at a time.
pub(super) fn strike_agents(stage: &Stage<'_>, mut chance: Chance) {
    while stage.goes_on() {
        rest(&mut chance);
        let victims = some(stage, 3, &mut chance);
        let taken: Vec<_> =
            victims.into_iter().filter_map(|number| Some((number, stage.take(number)?))).collect();
        let count = u64::try_from(taken.len()).unwrap();
        if chance.below(2) == 0 {
            taken.iter().for_each(|(number, _)| stage.kill_agent(*number));
            stage.killed.fetch_add(count, Ordering::Relaxed);
            rest(&mut chance);
            taken.iter().for_each(|(number, _)| stage.lab.node(*number).start_agent().unwrap());
        } else {
            let agents = taken.iter().filter_map(|(number, _)| stage.lab.node(*number).agent_pid());
            let agents: Vec<u32> = agents.collect();
            agents.iter().copied().for_each(suspend);
            stage.stopped.fetch_add(count, Ordering::Relaxed);
            rest(&mut chance);
            agents.into_iter().for_each(resume);
        }
    }
}

/// Repeatedly partitions the servers into two groups, in both directions or in only one.
pub(super) fn cut_lines(stage: &Stage<'_>, mut chance: Chance) {
    while stage.goes_on() {
        rest(&mut chance);
        // One group drops incoming datagrams, outgoing datagrams, or both.
        let side = some(stage, stage.lab.nodes().len() / 2, &mut chance);
        let others = stage.lab.nodes().iter().zip(1..).filter(|(_, number)| !side.contains(number));
        let others: Vec<String> = others.map(|(node, _)| node.address().to_string()).collect();
        let others = others.join(", ");
        let chain = |(hook, end): &(&str, &str)| {
            let rule = format!("meta l4proto udp ip {end} {{ {others} }} drop;");
            format!("chain {hook} {{ type filter hook {hook} priority 0; {rule} }}")
        };
        let ways = [("input", "saddr"), ("output", "daddr")];
        let ways = [&ways[..], &ways[..], &ways[..1], &ways[1..]][chance.below(4)];
        let table =
            format!("table inet {TABLE} {{\n{}\n}}", ways.iter().map(chain).collect::<Vec<_>>().join("\n"));
        let nft = |node: &LabNode, rules: &str| drop(node.run(&["nft", rules]).unwrap());
        side.iter().for_each(|number| nft(stage.lab.node(*number), &table));
        stage.cut.fetch_add(1, Ordering::Relaxed);
        rest(&mut chance);
        side.iter().for_each(|number| nft(stage.lab.node(*number), &format!("delete table inet {TABLE}")));
    }
}

/// Picks between one and `max` node numbers at random.
fn some(stage: &Stage<'_>, most: usize, chance: &mut Chance) -> Vec<usize> {
    let mut all: Vec<usize> = (1..=stage.lab.nodes().len()).collect();
    (0..=chance.below(most)).map(|_| all.swap_remove(chance.below(all.len()))).collect()
}

/// Sleeps for a random time that is sometimes long enough for an election.
fn rest(chance: &mut Chance) {
    thread::sleep(REST_MAX.mul_f64(chance.part()));
}

const REST_MAX: Duration = Duration::from_secs(4);

const TABLE: &str = "cut";
