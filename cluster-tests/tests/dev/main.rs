//! Tests of `homing dev`, which starts local nodes with one command and removes them completely on exit.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

use std::process::{Command, ExitCode};

use cluster_tests::harness::Tests;
use cluster_tests::lab;
use support::{Ground, assert_counting, assert_plain, eventually};
use tempfile::TempDir;

mod demo;
mod job_ports;
mod ports;
mod support;
mod top;

fn main() -> ExitCode {
    Tests::new()
        .on_namespaces("ctrl_c_brings_processes_home_and_leaves_nothing", interrupted)
        .on_namespaces("a_second_instance_is_refused", a_second_one_is_refused)
        .on_namespaces("the_next_instance_cleans_up_after_a_killed_one", killed)
        .on_namespaces("a_killed_keeper_process_is_detected_and_cleaned_up", keeper_killed)
        .on_namespaces("processes_come_home_after_agents_are_killed", agents_may_die)
        .on_namespaces("an_agent_that_is_already_running_is_left_alone", serving_agent_is_left_alone)
        .on_namespaces("ordinary_users_have_ports", ports::for_every_user)
        .on_namespaces("a_job_at_another_node_has_ports", job_ports::at_the_usual_path)
        .on_namespaces("fails_with_a_hint_without_root", without_root)
        .on_namespaces("the_demo_ends_at_its_time_limit", demo::ends_at_its_time_limit)
        .on_namespaces("q_ends_the_demo_with_its_output", top::q_ends_the_demo_with_its_output)
        .on_namespaces("by_load::the_workers_of_the_demo_spread", demo::workers_spread)
        .on_namespaces("by_load::the_dashboard_shows_the_demo", top::the_dashboard_shows_the_demo)
        .run()
}

fn interrupted() {
    let ground = Ground::new();
    let mut dev = ground.ready_dev(&["--nodes", "3"]);
    assert!(ready_after_s(&dev.said()) <= 2.0, "{}", dev.said());
    let names = ["n1", "n2", "n3"].map(|name| (name.to_owned(), "ok".to_owned()));
    let mut listed = ground.nodes();
    listed.sort();
    assert_eq!(listed, names);
    let interface = ground.interface();
    assert!(interface.exists(), "{}", interface.display());
    let counters = ground.counters_at("n2");
    dev.wait_for("moved n1 -> n2");

    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.said());
    dev.assert_brought_home(&counters, "n2");
    ground.assert_nothing_left(&interface);
    assert_plain(&counters);
}

fn a_second_one_is_refused() {
    let ground = Ground::new();
    let mut first = ground.ready_dev(&["--nodes", "1"]);
    let mut second = ground.dev(&[]);
    assert_eq!(second.finish(), 1);
    let expected = format!("`homing dev` is already running, as process {}", first.pid());
    assert!(second.said().contains(&expected), "{}", second.said());
    assert_eq!(ground.nodes().len(), 1, "the first instance should be unaffected");
    let interface = ground.interface();
    first.interrupt();
    assert_eq!(first.finish(), 0);
    ground.assert_nothing_left(&interface);
}

fn killed() {
    let ground = Ground::new();
    let mut first = ground.ready_dev(&["--nodes", "3"]);
    let interface = ground.interface();
    let counters = ground.counters_at("n3");
    let keeper = ground.pid_of("dev-keeper").unwrap();
    first.kill();
    assert_counting(&counters);
    assert_eq!(ground.pid_of("dev-keeper"), Some(keeper));

    let mut next = ground.ready_dev(&["--nodes", "2"]);
    next.assert_brought_home(&counters, "n3");
    assert_ne!(ground.pid_of("dev-keeper"), Some(keeper));
    assert_eq!(ground.nodes().len(), 2);
    assert_plain(&counters);
    next.interrupt();
    assert_eq!(next.finish(), 0);
    ground.assert_nothing_left(&interface);
}

fn keeper_killed() {
    let ground = Ground::new();
    let mut first = ground.ready_dev(&["--nodes", "2"]);
    let interface = ground.interface();
    let _counters = ground.counters_at("n2");
    lab::kill(ground.pid_of("dev-keeper").unwrap());
    assert_eq!(first.finish(), 1);
    assert!(first.said().contains("the process that keeps the nodes has exited"), "{}", first.said());
    // The guest node and the body are gone, but this machine's own agent and warden are still running.
    assert!(ground.pid_of("agent").is_some());

    let mut next = ground.ready_dev(&["--nodes", "2"]);
    next.interrupt();
    assert_eq!(next.finish(), 0, "{}", next.said());
    ground.assert_nothing_left(&interface);
}

fn agents_may_die() {
    let ground = Ground::new();
    let mut dev = ground.ready_dev(&["--nodes", "2"]);
    let interface = ground.interface();
    let counters = ground.counters_at("n2");
    let agents = || ground.pid_of("agent");
    while let Some(agent) = agents() {
        lab::kill(agent);
        assert!(eventually(|| agents() != Some(agent)), "agent {agent} did not exit");
    }
    dev.wait_for("the agent of n1 has ended");
    dev.wait_for("the agent of n2 has ended");
    assert_counting(&counters);

    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.said());
    dev.assert_brought_home(&counters, "n2");
    ground.assert_nothing_left(&interface);
    assert_plain(&counters);
}

fn serving_agent_is_left_alone() {
    let ground = Ground::new();
    let state = TempDir::new().unwrap();
    let homing = |verb: &str| {
        let mut command = Command::new(lab::homing().unwrap());
        command.arg(verb).env("HOMING_RUN_DIR", ground.run_dir()).env("HOMING_STATE_DIR", state.path());
        command
    };
    let made = homing("init").args(["--name", "alone", "--listen", "127.0.0.1:7748"]).output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let mut agent = homing("agent").stderr(std::process::Stdio::null()).spawn().unwrap();
    let serves = eventually(|| !ground.nodes().is_empty());
    let mut dev = ground.dev(&[]);
    let code = dev.finish();
    let listed = ground.nodes();
    agent.kill().unwrap();
    agent.wait().unwrap();
    // Ignore errors: the directory is not mounted if the test runs in its own mount namespace.
    let _ = migration::sys::namespaces::umount(&ground.run_dir().join("port/alone"));
    assert!(serves);
    assert_eq!(code, 1);
    assert!(dev.said().contains("an agent is already running"), "{}", dev.said());
    assert_eq!(listed, [("alone".to_owned(), "ok".to_owned())]);
}

fn without_root() {
    let ground = Ground::new();
    let output = ground.command_of(NOBODY, &["dev"]).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(4), "{said}");
    assert!(said.contains("requires root") && said.contains("sudo homing dev"), "{said}");
}

/// Parses the startup time in seconds from the output of `homing dev`.
fn ready_after_s(said: &str) -> f32 {
    let after = said.split("ready in ").nth(1).unwrap();
    after.split(' ').next().unwrap().parse().unwrap()
}

const NOBODY: u32 = 65534;
