//! Many programs that start at one of four unequal nodes.

use std::time::Instant;

use cluster_tests::lab::{Backend, Group, Lab, LabNode, Limit, RunningProgram, homing, tighten};
use cluster_tests::support::WAIT_TIMEOUT;

use super::{events, run};

/// Forty CPU-bound programs start together at one node. They finish almost as soon as if all CPUs had been fully used
/// from the start. Each agent detects its node's CPU limit by itself.
pub(crate) fn forty_programs_share_four_unequal_nodes(backend: Backend) {
    let mut slowdowns: Vec<f64> = (0..ROUNDS).map(|_| measure_slowdown(backend)).collect();
    slowdowns.sort_by(f64::total_cmp);
    let median = slowdowns[ROUNDS / 2];
    assert!(median <= 1.25, "the median run took {median:.2} times the ideal time");
}

/// Runs the programs once and returns the ratio of elapsed time to ideal time.
fn measure_slowdown(backend: Backend) -> f64 {
    let lab = Lab::new(backend, 4).unwrap();
    let groups: Vec<Group> = CPU_THOUSANDTHS
        .iter()
        .zip(lab.nodes())
        .filter_map(|(fraction, node)| limit_cpu(backend, node, *fraction))
        .collect();
    lab.start_balancing(&["--speed", "1"]).unwrap();
    for (group, node) in groups.iter().zip(lab.nodes()) {
        group.add_process(node.agent_pid().unwrap()).unwrap();
    }
    let home = lab.node(1);
    let program = homing().unwrap().to_string_lossy().into_owned();
    let work = format!("{WORK_S}s");

    let started = Instant::now();
    let load = [program.as_str(), "testload", "--cpu", &work, "--mem", "8M"];
    let running: Vec<RunningProgram> = (0..PROGRAMS).map(|_| run(home, &load)).collect();
    if let Some(group) = groups.first() {
        running.iter().for_each(|program| group.add_process(program.outer_pid()).unwrap());
    }
    for program in running {
        assert_eq!(program.finish(10 * WAIT_TIMEOUT).unwrap().code, 0);
    }
    let took_s = started.elapsed().as_secs_f64();
    let cores = f64::from(CPU_THOUSANDTHS.iter().sum::<u32>()) / 1000.0;
    let ideal_s = f64::from(PROGRAMS * WORK_S) / cores;
    println!("{}", events(&lab));
    let fraction = took_s / ideal_s;
    println!(
        "{PROGRAMS} programs of {WORK_S} s on {cores} CPUs: {took_s:.1} s, {fraction:.2} times the ideal time"
    );
    fraction
}

/// Limits a node to `thousandths` of a CPU. A container already has its own cgroup, so that one is tightened and `None`
/// returned.
fn limit_cpu(backend: Backend, node: &LabNode, thousandths: u32) -> Option<Group> {
    let limit = Limit::Cpu(thousandths);
    if backend == Backend::Containers {
        tighten(node.init_pid(), limit).unwrap();
        return None;
    }
    let group = Group::new(limit).unwrap();
    group.add_process(node.init_pid()).unwrap();
    Some(group)
}

/// Number of runs; the test checks their median.
const ROUNDS: usize = 3;

/// CPU limit of each node, in thousandths of a CPU. On a two-CPU machine the rest is left for the test and the network.
const CPU_THOUSANDTHS: [u32; 4] = [800, 500, 300, 200];

const PROGRAMS: u32 = 40;

/// CPU time that each program needs, in seconds.
const WORK_S: u32 = 8;
