//! Many programs that start at one of four unequal nodes.

use std::time::Instant;

use cluster_tests::lab::{Ground, Group, Lab, LabNode, Limit, Running, homing, tighten};
use cluster_tests::support::PATIENCE;

use super::{events, run};

/// Forty CPU-bound programs start together at one node. They finish almost as soon as if all CPUs had been fully used
/// from the start. Each agent detects its node's CPU limit by itself.
pub(crate) fn forty_programs_share_four_unequal_nodes(ground: Ground) {
    let mut parts: Vec<f64> = (0..ROUNDS).map(|_| share(ground)).collect();
    parts.sort_by(f64::total_cmp);
    let median = parts[ROUNDS / 2];
    assert!(median <= 1.25, "the median run took {median:.2} times the ideal time");
}

/// Runs the programs once and returns the ratio of elapsed time to ideal time.
fn share(ground: Ground) -> f64 {
    let lab = Lab::new(ground, 4).unwrap();
    let groups: Vec<Group> = CPU_THOUSANDTHS
        .iter()
        .zip(lab.nodes())
        .filter_map(|(part, node)| limit(ground, node, *part))
        .collect();
    lab.start_balancing(&["--speed", "1"]).unwrap();
    for (group, node) in groups.iter().zip(lab.nodes()) {
        group.take(node.agent_pid().unwrap()).unwrap();
    }
    let home = lab.node(1);
    let program = homing().unwrap().to_string_lossy().into_owned();
    let work = format!("{WORK_S}s");

    let started = Instant::now();
    let load = [program.as_str(), "testload", "--cpu", &work, "--mem", "8M"];
    let running: Vec<Running> = (0..PROGRAMS).map(|_| run(home, &load)).collect();
    if let Some(group) = groups.first() {
        running.iter().for_each(|program| group.take(program.outer_pid()).unwrap());
    }
    for program in running {
        assert_eq!(program.finish(10 * PATIENCE).unwrap().code, 0);
    }
    let took_s = started.elapsed().as_secs_f64();
    let cores = f64::from(CPU_THOUSANDTHS.iter().sum::<u32>()) / 1000.0;
    let least_s = f64::from(PROGRAMS * WORK_S) / cores;
    println!("{}", events(&lab));
    let part = took_s / least_s;
    println!(
        "{PROGRAMS} programs of {WORK_S} s on {cores} CPUs: {took_s:.1} s, {part:.2} times the ideal time"
    );
    part
}

/// Limits a node to `thousandths` of a CPU. A container already has its own cgroup, so that one is tightened and `None`
/// returned.
fn limit(ground: Ground, node: &LabNode, thousandths: u32) -> Option<Group> {
    let limit = Limit::Cpu(thousandths);
    if ground == Ground::Containers {
        tighten(node.init_pid(), limit).unwrap();
        return None;
    }
    let group = Group::new(limit).unwrap();
    group.take(node.init_pid()).unwrap();
    Some(group)
}

/// Number of runs; the test checks their median.
const ROUNDS: usize = 3;

/// CPU limit of each node, in thousandths of a CPU. On a two-CPU machine the rest is left for the test and the network.
const CPU_THOUSANDTHS: [u32; 4] = [800, 500, 300, 200];

const PROGRAMS: u32 = 40;

/// CPU time that each program needs, in seconds.
const WORK_S: u32 = 8;
