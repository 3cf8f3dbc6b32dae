//! Programs that together need more memory than their node has.

use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Group, Lab, LabNode, Limit, Program, RunningProgram, homing};
use cluster_tests::support::{WAIT_TIMEOUT, cpu_time, wait_for};

use super::{events, processes, run};

/// Idle programs fill their node's memory while they are pinned. Once they are unpinned, the node migrates one away
/// before the OOM killer kills any.
pub(crate) fn a_node_low_on_memory_migrates_a_program_away() {
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    let group = Group::new(Limit::Memory(LIMIT_BYTES)).unwrap();
    let home = lab.node(1);
    group.add_process(home.init_pid()).unwrap();
    // Declare enough CPUs that no program migrates because of CPU load.
    lab.start_balancing(&["--part", "--cpus", "64", "--speed", "1"]).unwrap();
    group.add_process(home.agent_pid().unwrap()).unwrap();
    // Allocating a file's pages is much cheaper than writing to them, so the programs hold only the rest.
    let ballast = (FULL_BYTES - HELD_BYTES - group.memory_bytes().unwrap()).to_string();
    let filler = home.exec(&Program::new("sh").args(&["-c", FILL_SCRIPT, &ballast])).unwrap();
    group.add_process(filler.outer_pid()).unwrap();
    assert_eq!(filler.finish(WAIT_TIMEOUT).unwrap().code, 0);
    let mut running: Vec<RunningProgram> = Vec::new();
    while group.memory_bytes().unwrap() < FULL_BYTES {
        let usage_before = group.memory_bytes().unwrap();
        // Each program takes half of the remainder, so that the last one does not exceed the limit.
        let held = ((FULL_BYTES - usage_before) / 2).max(HELD_MIN_BYTES);
        running.push(start_memory_holder(home, &group, held));
        wait_for("the program to allocate its memory", || {
            group.memory_bytes().unwrap() >= usage_before + held
        });
    }
    wait_until_idle(&running);
    running.iter().for_each(|program| run_verb(home, "unpin", program));
    println!("{} programs hold {} MiB", running.len(), group.memory_bytes().unwrap() >> 20);
    let away_count = || processes(&lab).iter().filter(|process| process["at"] == "n2").count();
    wait_for("a program to migrate to n2", || away_count() > 0);
    wait_for("memory usage to drop", || group.memory_bytes().unwrap() < FULL_BYTES);
    wait_for("the migration to be logged", || events(&lab).contains(": moved n1 -> n2"));
    println!("{}", events(&lab));
    assert!(events(&lab).contains("because n1 is low on memory"), "{}", events(&lab));
    for mut program in running {
        assert!(!program.has_exited().unwrap(), "a program was killed");
    }
}

/// Waits until the programs are idle. Allocating uses CPU time, which could trigger a migration for CPU load instead of
/// memory.
fn wait_until_idle(running: &[RunningProgram]) {
    let cpu_times = || -> Vec<Duration> {
        running.iter().map(|program| cpu_time(program.outer_pid()).unwrap()).collect()
    };
    let (mut since, mut before) = (Instant::now(), cpu_times());
    wait_for("the programs to become idle", || {
        let now = cpu_times();
        if now.iter().zip(&before).any(|(now, before)| *now - *before > IDLE_CPU_TIME_MAX) {
            (since, before) = (Instant::now(), now);
        }
        since.elapsed() > LOAD_DECAY_TIME
    });
}

fn run_verb(home: &LabNode, verb: &str, program: &RunningProgram) {
    let done = home.homing(&[verb, &program.pid().to_string()]).unwrap();
    assert_eq!(done.code, 0, "{}", String::from_utf8_lossy(&done.stderr));
}

/// Starts a pinned program that allocates `bytes` only after it has joined the cgroup.
fn start_memory_holder(home: &LabNode, group: &Group, bytes: u64) -> RunningProgram {
    home.run(&["rm", "-f", START_FILE]).unwrap();
    let program = homing().unwrap().to_string_lossy().into_owned();
    let held = bytes.to_string();
    let script =
        format!("until [ -e {START_FILE} ]; do sleep 0.02; done; exec {program} testload --mem {held}");
    let running = run(home, &["bash", "-c", &script]);
    group.add_process(running.outer_pid()).unwrap();
    run_verb(home, "pin", &running);
    home.write_file(START_FILE, b"").unwrap();
    running
}

/// Memory limit of the node, small enough to fill quickly.
const LIMIT_BYTES: u64 = 3 << 30;

/// Usage above which the node must migrate a program away. The remainder is for its agent.
const FULL_BYTES: u64 = LIMIT_BYTES / 1000 * 972;

/// Total memory of the programs.
const HELD_BYTES: u64 = 256 << 20;

/// Allocates `$0` bytes in memory once its input has ended.
const FILL_SCRIPT: &str = "read line; fallocate -l $0 /dev/shm/ballast";

const HELD_MIN_BYTES: u64 = 4 << 20;

/// Maximum CPU time within [`LOAD_DECAY_TIME`] for an idle program, which still touches its memory occasionally.
const IDLE_CPU_TIME_MAX: Duration = Duration::from_millis(500);

/// Time after which earlier load has almost no effect on an agent's smoothed figures.
const LOAD_DECAY_TIME: Duration = Duration::from_secs(5);

/// File whose creation lets the program start.
const START_FILE: &str = "/tmp/go";
