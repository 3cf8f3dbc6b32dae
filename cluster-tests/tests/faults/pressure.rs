//! Nodes that run short of memory, file descriptors, processes or CPU time.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Group, Lab, Limit, Program, RunningProgram, User, kill, programs_dir};
use cluster_tests::support::{
    WAIT_TIMEOUT, by_tier, location_and_state, migrate, repetitions, try_to_migrate, wait_for,
};
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::fixture::{Ledger, cluster};
use super::power_loss::assert_cluster_still_works;

/// The target runs out of memory during a migration. The program continues where it was, and migrates once there is
/// enough memory.
pub(crate) fn a_program_stays_when_the_target_runs_out_of_memory(backend: Backend) {
    let lab = cluster(backend, 3);
    lab.node(1).install(&programs_dir().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    for _ in 0..repetitions(1, 30) {
        let memhash = Program::new("/tmp/memhash").args(&["64", "1000000"]).user(User::Worker);
        let memhash = lab.node(1).exec(&memhash).unwrap();
        memhash.wait_for_output(WAIT_TIMEOUT, |output| output.len() > 100).unwrap();
        let group = Group::new(Limit::Memory(TARGET_MEMORY_MAX)).unwrap();
        let agent = lab.node(2).agent_pid().unwrap();
        group.add_process(agent).unwrap();
        let refused = try_to_migrate(&lab, memhash.pid(), "n2").unwrap_err();
        println!("{}", refused.trim());
        let before = memhash.output_so_far().len();
        wait_for("the program to make progress", || memhash.output_so_far().len() > before + 200);
        assert_eq!(location_and_state(&lab, memhash.pid()).unwrap().0, "n1");
        drop(group);
        if lab.node(2).agent_pid().is_none() {
            // The OOM killer may have chosen the agent.
            lab.node(2).start_agent().unwrap();
            lab.wait_for_members().unwrap();
        }
        migrate(&lab, memhash.pid(), "n2");
        let text = String::from_utf8(memhash.output_so_far()).unwrap();
        assert!(!text.contains("wrong"), "{text}");
        kill(memhash.outer_pid());
        assert_eq!(memhash.finish(WAIT_TIMEOUT).unwrap().code, KILLED);
    }
    assert_cluster_still_works(&lab);
}

/// An agent that cannot open files or start processes accepts no new programs; those already there keep running.
pub(crate) fn an_agent_at_its_resource_limits_refuses_new_programs(backend: Backend) {
    let lab = cluster(backend, 3);
    for _ in 0..repetitions(1, 10) {
        let ledger = Ledger::start(&lab);
        migrate(&lab, ledger.pid(), "n2");
        let spinner = start_spinner(&lab);
        let agent = lab.node(2).agent_pid().unwrap();
        let pid = Pid::from_raw(i32::try_from(agent).unwrap());

        let open = std::fs::read_dir(format!("/proc/{agent}/fd")).unwrap().count() as u64;
        let exhausted_limit = Rlimit { current: Some(open), maximum: Some(OPEN_FILES_MAX) };
        prlimit(pid, Resource::Nofile, exhausted_limit).unwrap();
        assert_move_refused(&lab, &spinner, &ledger, "descriptors");
        prlimit(
            pid,
            Resource::Nofile,
            Rlimit { current: Some(OPEN_FILES_MAX), maximum: Some(OPEN_FILES_MAX) },
        )
        .unwrap();
        lab.wait_for_members().unwrap();

        let threads = std::fs::read_dir(format!("/proc/{agent}/task")).unwrap().count();
        let group = Group::new(Limit::Pids(u32::try_from(threads).unwrap())).unwrap();
        group.add_process(agent).unwrap();
        assert_move_refused(&lab, &spinner, &ledger, "processes");
        drop(group);

        // A failed allocation aborts the agent, which is as harmless as any other agent death.
        prlimit(pid, Resource::As, Rlimit { current: Some(1), maximum: None }).unwrap();
        thread::sleep(OBSERVATION_TIME);
        ledger.wait_for_progress();
        let lifted = prlimit(pid, Resource::As, Rlimit { current: None, maximum: None });
        assert!(matches!(lifted, Ok(_) | Err(Errno::SRCH)), "{lifted:?}");
        if lab.node(2).homing(&["nodes"]).unwrap().code != 0 {
            wait_for("the agent to exit", || lab.node(2).agent_pid().is_none());
            println!("the agent exited when it ran out of memory");
            lab.node(2).start_agent().unwrap();
        }
        lab.wait_for_members().unwrap();
        migrate(&lab, spinner.pid(), "n2");
        migrate(&lab, spinner.pid(), "home");
        drop(spinner);
        ledger.finish_and_verify();
    }
}

fn assert_move_refused(lab: &Lab, spinner: &RunningProgram, ledger: &Ledger<'_>, resource: &str) {
    let refused = try_to_migrate(lab, spinner.pid(), "n2").unwrap_err();
    println!("out of {resource}: {}", refused.trim());
    assert!(!refused.contains("CPU lacks") && !refused.contains("MiB free"), "a wrong reason: {refused}");
    let (at, state) = location_and_state(lab, spinner.pid()).unwrap();
    assert_eq!((at.as_str(), state.as_str()), ("n1", "home"));
    ledger.wait_for_progress();
}

fn start_spinner(lab: &Lab) -> RunningProgram {
    let spin = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
    lab.node(1).exec(&spin).unwrap()
}

/// An agent that gets almost no CPU time responds late, but is not declared lost within five seconds.
pub(crate) fn a_cpu_starved_agent_is_not_declared_lost(backend: Backend) {
    let lab = cluster(backend, 3);
    for number in [2, 1].into_iter().cycle().take(by_tier(1, 2, 10)) {
        let ledger = Ledger::start(&lab);
        migrate(&lab, ledger.pid(), "n2");
        let group = Group::new(Limit::Cpu(STARVED_THOUSANDTHS)).unwrap();
        group.add_process(lab.node(number).agent_pid().unwrap()).unwrap();
        let starved_since = Instant::now();
        let mut polls = 0;
        while starved_since.elapsed() < STARVATION_TIME {
            // Query n3, because a query to the starved agent would block.
            let output = lab.node(3).homing(&["nodes", "--json"]).unwrap();
            let nodes: serde_json::Value = serde_json::from_slice(&output.output).unwrap();
            for node in nodes["nodes"].as_array().unwrap() {
                assert_ne!(node["state"], "lost", "after {:?}: {node}", starved_since.elapsed());
            }
            polls += 1;
            ledger.wait_for_progress();
        }
        println!("{polls} polls: no node was declared lost while the agent of n{number} was starved");
        drop(group);
        lab.wait_for_members().unwrap();
        ledger.finish_and_verify();
    }
}

/// Exit status that a shell reports for SIGKILL: 128 + 9.
const KILLED: i32 = 137;

/// Memory limit for the target's new wardens and bodies; less than the program needs.
const TARGET_MEMORY_MAX: u64 = 32 << 20;

/// File descriptor limit, a common default.
const OPEN_FILES_MAX: u64 = 1024;

/// CPU limit of a starved agent: 2 % of one CPU.
const STARVED_THOUSANDTHS: u32 = 20;

const STARVATION_TIME: Duration = Duration::from_secs(6);

/// Time for an agent without memory to hit a failed allocation.
const OBSERVATION_TIME: Duration = Duration::from_secs(2);
