//! Spreading of more programs than one node has CPUs for.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::Lab;
use cluster_tests::support::{repetitions, wait_for};

use super::endless::EndlessPrograms;
use super::{events, processes, three_nodes};

/// Six CPU-bound programs start at one of three single-CPU nodes. They end up two per node, and nothing migrates again
/// while all of them run. Each prints the same output as a native run.
pub(crate) fn programs_spread_out_and_then_stay() {
    let lab = three_nodes();
    let started = Instant::now();
    let programs = EndlessPrograms::start(lab.node(1), 6, MEBIBYTES);
    wait_for("two programs at each node", || counts_by_node(&lab).values().eq(&[2, 2, 2]));
    println!("two programs at each node after {:.1?}", started.elapsed());
    let (moves, steady) = (count_moves(&lab), Instant::now());
    let assert_steady = || {
        let time = steady.elapsed();
        assert_eq!(count_moves(&lab), moves, "a migration after {time:?} of steady load:\n{}", events(&lab));
    };
    while steady.elapsed() < Duration::from_secs(repetitions(10, 60) as u64) {
        assert_steady();
        thread::sleep(Duration::from_millis(500));
    }
    programs.wait_for_passes(1, assert_steady);
    println!("{}", events(&lab));
    programs.stop_and_verify();
}

/// Returns the number of managed processes at each node, by node name.
fn counts_by_node(lab: &Lab) -> BTreeMap<String, usize> {
    let mut counts_by_node = BTreeMap::new();
    for process in processes(lab) {
        if process["state"] != "moving" {
            *counts_by_node.entry(process["at"].as_str().unwrap().to_owned()).or_default() += 1;
        }
    }
    counts_by_node
}

/// Counts the migrations in the event log.
fn count_moves(lab: &Lab) -> usize {
    events(lab).matches(": moved n").count()
}

/// Heap size, large enough to keep a program busy between two lines of output.
const MEBIBYTES: &str = "32";
