//! Injects faults into agents and into the network between them.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use cluster_tests::lab::{LabNode, resume, suspend};
use cluster_tests::support::Rng;

use super::scenario::FaultScenario;

/// Repeatedly kills and restarts, or stops and continues, one to three agents at a time.
pub(super) fn disrupt_agents(scenario: &FaultScenario<'_>, mut rng: Rng) {
    while scenario.is_running() {
        sleep_randomly(&mut rng);
        let victims = pick_nodes(scenario, 3, &mut rng);
        let locked: Vec<_> = victims
            .into_iter()
            .filter_map(|number| Some((number, scenario.try_lock_node(number)?)))
            .collect();
        let count = u64::try_from(locked.len()).unwrap();
        if rng.below(2) == 0 {
            locked.iter().for_each(|(number, _)| scenario.kill_agent(*number));
            scenario.killed.fetch_add(count, Ordering::Relaxed);
            sleep_randomly(&mut rng);
            locked.iter().for_each(|(number, _)| scenario.lab.node(*number).start_agent().unwrap());
        } else {
            let agents = locked.iter().filter_map(|(number, _)| scenario.lab.node(*number).agent_pid());
            let agents: Vec<u32> = agents.collect();
            agents.iter().copied().for_each(suspend);
            scenario.stopped.fetch_add(count, Ordering::Relaxed);
            sleep_randomly(&mut rng);
            agents.into_iter().for_each(resume);
        }
    }
}

/// Repeatedly partitions the servers into two groups, in both directions or in only one.
pub(super) fn partition_network(scenario: &FaultScenario<'_>, mut rng: Rng) {
    while scenario.is_running() {
        sleep_randomly(&mut rng);
        // One group drops incoming datagrams, outgoing datagrams, or both.
        let side = pick_nodes(scenario, scenario.lab.nodes().len() / 2, &mut rng);
        let others = scenario.lab.nodes().iter().zip(1..).filter(|(_, number)| !side.contains(number));
        let others: Vec<String> = others.map(|(node, _)| node.address().to_string()).collect();
        let others = others.join(", ");
        let chain = |(hook, address_field): &(&str, &str)| {
            let rule = format!("meta l4proto udp ip {address_field} {{ {others} }} drop;");
            format!("chain {hook} {{ type filter hook {hook} priority 0; {rule} }}")
        };
        let hooks = [("input", "saddr"), ("output", "daddr")];
        let hooks = [&hooks[..], &hooks[..], &hooks[..1], &hooks[1..]][rng.below(4)];
        let table =
            format!("table inet {TABLE} {{\n{}\n}}", hooks.iter().map(chain).collect::<Vec<_>>().join("\n"));
        let nft = |node: &LabNode, rules: &str| drop(node.run(&["nft", rules]).unwrap());
        side.iter().for_each(|number| nft(scenario.lab.node(*number), &table));
        scenario.partitions.fetch_add(1, Ordering::Relaxed);
        sleep_randomly(&mut rng);
        side.iter().for_each(|number| nft(scenario.lab.node(*number), &format!("delete table inet {TABLE}")));
    }
}

/// Picks between one and `max` node numbers at random.
fn pick_nodes(scenario: &FaultScenario<'_>, max: usize, rng: &mut Rng) -> Vec<usize> {
    let mut all: Vec<usize> = (1..=scenario.lab.nodes().len()).collect();
    (0..=rng.below(max)).map(|_| all.swap_remove(rng.below(all.len()))).collect()
}

/// Sleeps for a random time that is sometimes long enough for an election.
fn sleep_randomly(rng: &mut Rng) {
    thread::sleep(SLEEP_MAX.mul_f64(rng.fraction()));
}

const SLEEP_MAX: Duration = Duration::from_secs(4);

const TABLE: &str = "cut";
