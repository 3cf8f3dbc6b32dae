//! Spreading of more programs than one node has CPUs for.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Lab, Program, RunningProgram, programs_dir};
use cluster_tests::support::{is_endurance, wait_for};

use super::{events, processes, run, three_nodes};

/// Six CPU-bound programs start at one of three single-CPU nodes. They end up two per node, and nothing migrates again
/// while all of them run. Each prints the same output as a native run.
pub(crate) fn programs_spread_out_and_then_stay() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = programs_dir().unwrap().join("memhash").to_string_lossy().into_owned();
    let (passes, steady_min) = if is_endurance() { LONG } else { SHORT };
    let args = [program.as_str(), MEBIBYTES, passes];
    let started = Instant::now();
    let mut running: Vec<RunningProgram> = (0..6).map(|_| run(home, &args)).collect();

    wait_for("two programs at each node", || counts_by_node(&lab).values().eq(&[2, 2, 2]));
    println!("two programs at each node after {:.1?}", started.elapsed());
    let moves = count_moves(&lab);
    let steady = Instant::now();
    while !running.iter_mut().any(|program| program.has_exited().unwrap()) {
        assert_eq!(
            count_moves(&lab),
            moves,
            "unexpected migration after {:?} of steady load:\n{}",
            steady.elapsed(),
            events(&lab)
        );
        thread::sleep(Duration::from_millis(500));
    }
    println!("{moves} migrations, and none in the following {:.1?}", steady.elapsed());
    println!("{}", events(&lab));
    assert!(
        steady.elapsed() > steady_min,
        "the programs exited too soon to show a steady state: {:?}",
        steady.elapsed()
    );

    let native = home.exec(&Program::new(&program).args(&args[1..])).unwrap().finish(TIMEOUT).unwrap();
    assert_eq!(native.code, 0, "{}", native.text());
    for program in running {
        let finished = program.finish(TIMEOUT).unwrap();
        assert!(finished == native, "code {}, {}", finished.code, String::from_utf8_lossy(&finished.stderr));
    }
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

/// Number of passes that each program makes over its memory (several seconds of CPU time in total), and the minimum
/// duration of the steady state.
const SHORT: (&str, Duration) = ("350", Duration::from_secs(10));

/// The values of [`SHORT`] for `--endurance`.
const LONG: (&str, Duration) = ("900", Duration::from_secs(60));

const TIMEOUT: Duration = Duration::from_secs(120);
