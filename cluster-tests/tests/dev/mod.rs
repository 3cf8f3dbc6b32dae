//! Tests of `homing dev`, which starts local nodes with one command and removes them completely on exit.

use std::process::Command;

use cluster_tests::harness::Tests;
use cluster_tests::lab;
use tempfile::TempDir;

use support::{DevEnv, assert_counting, assert_running_natively, eventually};

mod demo;
mod job_ports;
mod ports;
mod support;
mod top;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    tests
        .on_namespaces(
            "ctrl_c_brings_processes_home_and_leaves_nothing",
            ctrl_c_brings_processes_home_and_leaves_nothing,
        )
        .on_namespaces("bring_waits_for_a_migration_in_progress", bring_waits_for_a_migration_in_progress)
        .on_namespaces("a_second_instance_is_refused", a_second_instance_is_refused)
        .on_namespaces(
            "the_next_instance_cleans_up_after_a_killed_one",
            the_next_instance_cleans_up_after_a_killed_one,
        )
        .on_namespaces(
            "a_killed_keeper_process_is_detected_and_cleaned_up",
            a_killed_keeper_process_is_detected_and_cleaned_up,
        )
        .on_namespaces(
            "processes_come_home_after_agents_are_killed",
            processes_come_home_after_agents_are_killed,
        )
        .on_namespaces(
            "an_agent_that_is_already_running_is_left_alone",
            an_agent_that_is_already_running_is_left_alone,
        )
        .on_namespaces("ordinary_users_have_ports", ports::an_unprivileged_user_can_use_ports)
        .on_namespaces("a_job_at_another_node_has_ports", job_ports::at_the_usual_path)
        .on_namespaces("fails_with_a_hint_without_root", fails_with_a_hint_without_root)
        .on_namespaces("the_demo_ends_at_its_time_limit", demo::ends_at_its_time_limit)
        .on_namespaces("q_ends_the_demo_with_its_output", top::q_ends_the_demo_with_its_output)
        .on_namespaces("by_load::the_workers_of_the_demo_spread", demo::workers_spread)
        .on_namespaces("by_load::the_dashboard_shows_the_demo", top::the_dashboard_shows_the_demo)
}

fn ctrl_c_brings_processes_home_and_leaves_nothing() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "3"]);
    assert!(dev.output().contains("ready in "), "{}", dev.output());
    let names = ["n1", "n2", "n3"].map(|name| (name.to_owned(), "ok".to_owned()));
    let mut listed = dev_env.nodes();
    listed.sort();
    assert_eq!(listed, names);
    let interface = dev_env.interface();
    assert!(interface.exists(), "{interface:?}");
    let counters = dev_env.counters_at("n2");
    dev.wait_for("moved n1 -> n2");

    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    dev.assert_brought_home(&counters, "n2");
    dev_env.assert_nothing_left(&interface);
    assert_running_natively(&counters);
}

fn bring_waits_for_a_migration_in_progress() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "3"]);
    let interface = dev_env.interface();
    let counters = dev_env.counters_at("n2");
    let homing = |args: &[&str]| {
        let output = dev_env.command_of(0, args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    // The first migration starts at a guest, and the second at home.
    for _ in 0..2 {
        homing(&["move", "--no-wait", &counters[0].pid().to_string(), "n3"]);
        homing(&["bring"]);
        let view: serde_json::Value = serde_json::from_str(&homing(&["ps", "--json"])).unwrap();
        let states: Vec<_> = view["processes"].as_array().unwrap().iter().map(|row| &row["state"]).collect();
        assert_eq!(states, ["home", "home"], "{view}");
    }
    assert_running_natively(&counters);
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    dev_env.assert_nothing_left(&interface);
}

fn a_second_instance_is_refused() {
    let dev_env = DevEnv::new();
    let mut first = dev_env.start_dev_and_wait(&["--nodes", "1"]);
    let mut second = dev_env.start_dev(&[]);
    assert_eq!(second.finish(), 1);
    let expected = format!("`homing dev` is already running, as process {}", first.pid());
    assert!(second.output().contains(&expected), "{}", second.output());
    assert_eq!(dev_env.nodes().len(), 1, "the first instance should be unaffected");
    let interface = dev_env.interface();
    first.interrupt();
    assert_eq!(first.finish(), 0);
    dev_env.assert_nothing_left(&interface);
}

fn the_next_instance_cleans_up_after_a_killed_one() {
    let dev_env = DevEnv::new();
    let mut first = dev_env.start_dev_and_wait(&["--nodes", "3"]);
    let interface = dev_env.interface();
    let counters = dev_env.counters_at("n3");
    let keeper = dev_env.pid_of("dev-keeper").unwrap();
    first.kill();
    assert_counting(&counters);
    assert_eq!(dev_env.pid_of("dev-keeper"), Some(keeper));

    let mut next = dev_env.start_dev_and_wait(&["--nodes", "2"]);
    next.assert_brought_home(&counters, "n3");
    assert_ne!(dev_env.pid_of("dev-keeper"), Some(keeper));
    assert_eq!(dev_env.nodes().len(), 2);
    assert_running_natively(&counters);
    next.interrupt();
    assert_eq!(next.finish(), 0);
    dev_env.assert_nothing_left(&interface);
}

fn a_killed_keeper_process_is_detected_and_cleaned_up() {
    let dev_env = DevEnv::new();
    let mut first = dev_env.start_dev_and_wait(&["--nodes", "2"]);
    let interface = dev_env.interface();
    let _counters = dev_env.counters_at("n2");
    lab::kill(dev_env.pid_of("dev-keeper").unwrap());
    assert_eq!(first.finish(), 1);
    assert!(first.output().contains("the process that keeps the nodes has exited"), "{}", first.output());
    // The guest node and the body are gone, but this machine's own agent and warden are still running.
    assert!(dev_env.pid_of("agent").is_some());

    // That agent still has its address bound, so an unrelated instance needs another network.
    assert!(eventually(|| !interface.exists()), "leftover interface: {interface:?}");
    let other_env = DevEnv::new();
    let mut other = other_env.start_dev_and_wait(&["--nodes", "1"]);
    other.interrupt();
    assert_eq!(other.finish(), 0, "{}", other.output());

    let mut next = dev_env.start_dev_and_wait(&["--nodes", "2"]);
    next.interrupt();
    assert_eq!(next.finish(), 0, "{}", next.output());
    dev_env.assert_nothing_left(&interface);
}

fn processes_come_home_after_agents_are_killed() {
    let dev_env = DevEnv::new();
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "2"]);
    let interface = dev_env.interface();
    let counters = dev_env.counters_at("n2");
    let agents = || dev_env.pid_of("agent");
    while let Some(agent) = agents() {
        lab::kill(agent);
        assert!(eventually(|| agents() != Some(agent)), "agent {agent} did not exit");
    }
    dev.wait_for("the agent of n1 has ended");
    dev.wait_for("the agent of n2 has ended");
    assert_counting(&counters);

    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    dev.assert_brought_home(&counters, "n2");
    dev_env.assert_nothing_left(&interface);
    assert_running_natively(&counters);
}

fn an_agent_that_is_already_running_is_left_alone() {
    let dev_env = DevEnv::new();
    let state = TempDir::new().unwrap();
    let homing = |verb: &str| {
        let mut command = Command::new(lab::homing().unwrap());
        command.arg(verb).env("HOMING_RUN_DIR", dev_env.run_dir()).env("HOMING_STATE_DIR", state.path());
        command
    };
    let init_output =
        homing("init").args(["--name", "alone", "--listen", "127.0.0.1:7748"]).output().unwrap();
    assert!(init_output.status.success(), "{init_output:?}");
    let mut agent = homing("agent").stderr(std::process::Stdio::null()).spawn().unwrap();
    let is_serving = eventually(|| !dev_env.nodes().is_empty());
    let mut dev = dev_env.start_dev(&[]);
    let code = dev.finish();
    let listed = dev_env.nodes();
    agent.kill().unwrap();
    agent.wait().unwrap();
    // Ignore errors: the directory is not mounted if the test runs in its own mount namespace.
    let _ = machine::sys::namespaces::umount(&dev_env.run_dir().join("port/alone"));
    assert!(is_serving);
    assert_eq!(code, 1);
    assert!(dev.output().contains("an agent is already running"), "{}", dev.output());
    assert_eq!(listed, [("alone".to_owned(), "ok".to_owned())]);
}

fn fails_with_a_hint_without_root() {
    let dev_env = DevEnv::new();
    let output = dev_env.command_of(NOBODY, &["dev"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(4), "{stderr}");
    assert!(stderr.contains("requires root") && stderr.contains("sudo homing dev"), "{stderr}");
}

const NOBODY: u32 = 65534;
