//! Nodes with faulty clocks: the wall clock jumps, or all clocks run faster or slower than at other nodes.
//!
//! Time namespaces cannot shift the wall clock, so agents and wardens preload a library that does. This works because
//! they read all clocks, including `CLOCK_REALTIME`, through the C library.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, kill, turn_off_recovery, usage};
use cluster_tests::support::{
    WAIT_TIMEOUT, by_tier, migrate, repetitions, restart_agents, try_to_migrate, wait_for,
};
use machine::procfs;
use machine::sys::signal;

use super::fixture::{Ledger, cluster};
use super::network::{Direction, FirewallRule, has_paused_a_family};
use super::power_loss::assert_cluster_still_works;

pub(crate) fn no_program_migrates_to_another_time(backend: Backend) {
    let lab = cluster(backend, 3);
    install_clock_library(&lab);
    let jump = |seconds: i64| lab.node(2).write_file(JUMP_FILE, seconds.to_string().as_bytes()).unwrap();
    jump(0);
    restart_agents(&lab, 2..=2, &[], &[PRELOAD, ("CLOCK_JUMP_FILE", JUMP_FILE)]);
    let ledger = Ledger::start(&lab);
    for seconds in [-SKEW_S, SKEW_S] {
        jump(seconds);
        let refusal = try_to_migrate(&lab, ledger.pid(), "n2").unwrap_err();
        assert!(refusal.contains("code 6") && refusal.contains("wall clock differs"), "{refusal}");
    }
    jump(0);
    migrate(&lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

/// A wall clock jump has no effect on a running cluster, but no program migrates to a node with another time than its
/// home. An agent that starts with a wrong date is refused and reports why.
pub(crate) fn wall_clock_jumps_do_not_affect_programs(backend: Backend) {
    let lab = cluster(backend, 3);
    install_clock_library(&lab);
    let jump = |number: usize, seconds: i64| {
        lab.node(number).write_file(JUMP_FILE, seconds.to_string().as_bytes()).unwrap();
    };
    (1..=3).for_each(|number| jump(number, 0));
    let ledger = Ledger::start(&lab);
    restart_agents(&lab, 1..=3, &["--lease", "5"], &[PRELOAD, ("CLOCK_JUMP_FILE", JUMP_FILE)]);
    migrate(&lab, ledger.pid(), "n2");
    for _ in 0..repetitions(1, 5) {
        for (number, seconds) in [(2, DAY_S), (1, -DAY_S), (2, -DAY_S), (3, DAY_S), (1, DAY_S)] {
            jump(number, seconds);
            ledger.assert_runs_after(OBSERVATION_TIME);
            assert!(!has_paused_a_family(lab.node(2)), "{}", lab.node(2).logs());
            assert_no_node_is_lost(&lab);
        }
        migrate(&lab, ledger.pid(), "n3");
        for seconds in [-DAY_S, 2 * DAY_S] {
            jump(2, seconds);
            let refusal = try_to_migrate(&lab, ledger.pid(), "n2").unwrap_err();
            assert!(refusal.contains("code 6") && refusal.contains("wall clock differs"), "{refusal}");
        }
        jump(2, DAY_S);
        migrate(&lab, ledger.pid(), "n2");
        // By now the jumps have lasted longer than the lease.
        (1..=3).for_each(|number| jump(number, 0));
        ledger.assert_runs_after(OBSERVATION_TIME);
        assert!(!has_paused_a_family(lab.node(2)), "{}", lab.node(2).logs());
    }
    let agent = lab.node(3).agent_pid().unwrap();
    jump(3, -DAY_S);
    kill(agent);
    wait_for("the agent to exit", || lab.node(3).agent_pid().is_none());
    lab.node(3).start_agent_with(&[], &[PRELOAD, ("CLOCK_JUMP_FILE", JUMP_FILE)]).unwrap();
    wait_for("the clock error in the event log", || {
        let events = lab.node(3).homing(&["events"]).unwrap().text();
        events.contains("not yet valid (compare the clocks)")
    });
    jump(3, 0);
    lab.wait_for_members().unwrap();
    ledger.finish_and_verify();
}

/// Certificates are valid for a year, so a cluster that runs longer must renew them.
pub(crate) fn expiring_certificates_are_renewed(backend: Backend) {
    let lab = cluster(backend, 3);
    install_clock_library(&lab);
    let jump = |days: i64| {
        let seconds = (days * DAY_S).to_string();
        lab.nodes().iter().for_each(|node| node.write_file(JUMP_FILE, seconds.as_bytes()).unwrap());
    };
    // The wardens outlive their agents, and their clocks must jump too.
    jump(0);
    restart_agents(&lab, 1..=3, &[], &[PRELOAD, ("CLOCK_JUMP_FILE", JUMP_FILE)]);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for days in [250_i64, 500] {
        // An agent that renewed its certificate just before it is killed would lose that event.
        for node in lab.nodes() {
            node.kill_agent();
        }
        jump(days);
        // The event log survives restarts, so it also has the renewals of the previous round.
        let round_unix_ms = machine::clock::unix_ms() + ((days - 1) * DAY_S * 1000).unsigned_abs();
        // The certificates of the previous round are now due for renewal.
        for node in lab.nodes() {
            node.start_agent_with(&[], &[PRELOAD, ("CLOCK_JUMP_FILE", JUMP_FILE)]).unwrap();
        }
        lab.wait_for_members().unwrap();
        for node in lab.nodes() {
            let renewed = format!("{} has a new certificate, valid for 360 days", node.name());
            wait_for("the certificate to be renewed", || {
                let events = node.homing(&["events", "--json"]).unwrap().text();
                events.lines().filter(|line| line.contains(&renewed)).any(|line| {
                    let event: serde_json::Value = serde_json::from_str(line).unwrap();
                    event["at_unix_ms"].as_u64() > Some(round_unix_ms)
                })
            });
        }
        ledger.wait_for_progress();
    }
    // Now all certificates have expired, so the nodes cannot connect until they renew them.
    jump(900);
    restart_agents(&lab, 1..=3, &[], &[PRELOAD, ("CLOCK_JUMP_FILE", JUMP_FILE)]);
    ledger.finish_and_verify();
}

fn assert_no_node_is_lost(lab: &Lab) {
    for node in lab.nodes() {
        let output = node.homing(&["nodes", "--json"]).unwrap();
        let nodes: serde_json::Value = serde_json::from_slice(&output.output).unwrap();
        for peer in nodes["nodes"].as_array().unwrap() {
            assert_ne!(peer["state"], "lost", "a node is reported as lost at {}", node.name());
        }
    }
}

/// Even if one clock is off by 10 %, the body freezes before home declares it lost.
pub(crate) fn leases_are_safe_despite_clock_drift(backend: Backend) {
    turn_off_recovery();
    let lab = cluster(backend, 3);
    install_clock_library(&lab);
    let cases = [("1000", "900"), ("1100", "1000"), ("900", "1000"), ("1000", "1100")];
    for (home, guest) in cases.into_iter().cycle().take(by_tier(1, cases.len(), 20)) {
        restart_agents(&lab, 1..=1, &["--lease", LEASE_S], &[PRELOAD, ("CLOCK_RATE", home)]);
        restart_agents(&lab, 2..=2, &[], &[PRELOAD, ("CLOCK_RATE", guest)]);
        let spinner = start_spinner(&lab);
        migrate(&lab, spinner.pid(), "n2");
        let body = *lab.node(2).bodies().unwrap().first().unwrap();
        // Until then it may need a page from home, and would not run at all during the outage.
        wait_for("the body to compute", || usage(body).unwrap().own.user >= 5);
        let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
        let cut_at = Instant::now();
        let (mut last_ran, mut last_sampled, mut ticks) = (Duration::ZERO, Duration::ZERO, 0);
        let mut spinner = spinner;
        while !spinner.has_exited().unwrap() {
            assert!(cut_at.elapsed() < WAIT_TIMEOUT, "the job did not exit");
            let sampled = cut_at.elapsed();
            let now = usage(body).map_or(ticks, |usage| usage.own.user);
            // The kernel counts most of a spinning process's exit as user time too.
            let is_alive =
                procfs::signals(body).is_ok_and(|sets| !signal::in_set(sets.pending(), libc::SIGKILL));
            if now > ticks && is_alive {
                // New ticks prove only that the body ran after the previous sample, which may be long ago.
                (ticks, last_ran) = (now, last_sampled);
            }
            last_sampled = sampled;
            thread::sleep(Duration::from_millis(10));
        }
        let exited_after = cut_at.elapsed();
        println!(
            "clock rate {home} at home, {guest} at the guest: the body ran for {last_ran:.2?}, the job \
             exited after {exited_after:.2?}"
        );
        assert_eq!(spinner.finish(WAIT_TIMEOUT).unwrap().code, JOB_LOST);
        assert!(!last_ran.is_zero(), "the body was never seen running");
        assert!(last_ran + MARGIN < exited_after, "the body was still running when home declared it lost");
        wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
        drop(fault);
        lab.wait_for_members().unwrap();
    }
    restart_agents(&lab, 1..=2, &[], &[]);
    assert_cluster_still_works(&lab);
}

fn start_spinner(lab: &Lab) -> RunningProgram {
    let spin = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
    lab.node(1).exec(&spin).unwrap()
}

/// Compiles the fake clock library and installs it at every node.
fn install_clock_library(lab: &Lab) {
    let directory = tempfile::tempdir().unwrap();
    let library = directory.path().join("clocks.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/other_clocks.c");
    let mut compiler = Command::new("gcc");
    compiler.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library).arg(&source);
    assert!(compiler.status().unwrap().success());
    lab.nodes().iter().for_each(|node| node.install(&library, PRELOAD.1).unwrap());
}

const PRELOAD: (&str, &str) = ("LD_PRELOAD", "/tmp/clocks.so");
const JUMP_FILE: &str = "/tmp/jump";
const DAY_S: i64 = 86_400;

/// Lease in seconds for the clock drift test.
const LEASE_S: &str = "8";

/// Required time between the body's freeze and the job's exit. It is less than half of the margin expected despite the
/// drift.
const MARGIN: Duration = Duration::from_millis(200);

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;

/// A difference between wall clocks at which certificates are still valid.
const SKEW_S: i64 = 600;

/// How long the program is observed after each jump.
const OBSERVATION_TIME: Duration = Duration::from_millis(1200);
