//! Real programs that move by load, without being told.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod drain;
mod home;
mod memory;
mod share;
mod spread;

use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Ground, Lab, LabNode, Program, Running, homing};
use cluster_tests::support::{is_full, try_to_migrate, wait_for};

fn main() -> ExitCode {
    let tests = Tests::new()
        .on_namespaces("programs_spread_out_and_then_stay", spread::programs_spread_out_and_then_stay)
        .on_namespaces("two_that_exchange_messages_end_at_one_node", home::two_that_exchange_messages)
        .on_namespaces("a_program_follows_its_direct_way", home::follows_its_direct_way)
        .on_namespaces("a_node_is_emptied_while_programs_run", drain::a_node_is_emptied_while_programs_run)
        .on_namespaces(
            "a_family_leaves_without_its_first_process",
            drain::a_family_leaves_without_its_first_process,
        )
        .on_namespaces("a_node_without_memory_makes_room", memory::a_node_without_memory_makes_room)
        .on_namespaces("an_owner_has_the_machine_back", drain::an_owner_has_the_machine_back);
    // It takes ten minutes, and the machine for itself.
    let share = share::forty_programs_share_four_unequal_nodes;
    let tests = if is_full() {
        tests.on_each_ground("forty_programs_share_four_unequal_nodes", share)
    } else {
        tests
    };
    tests.run()
}

/// Three nodes with a processor each, where programs move by load.
fn three_nodes() -> Lab {
    let lab = Lab::new(Ground::Namespaces, 3).unwrap();
    lab.start_balancing(&["--part", "--cpus", "1", "--speed", "1"]).unwrap();
    lab
}

/// Starts a program as a user would who wants it to move.
fn run(node: &LabNode, command: &[&str]) -> Running {
    let args = [&["run", "--"], command].concat();
    let running = node.exec(&Program::new(homing().unwrap()).args(&args)).unwrap();
    let name = || std::fs::read_to_string(format!("/proc/{}/comm", running.outer_pid())).unwrap_or_default();
    // `homing` itself does not move; it registers, and then becomes the program.
    wait_for("the program", || !name().starts_with("lab-homing") && !name().starts_with("sh"));
    running
}

/// Moves a program by hand, also if it is just on its way by itself.
fn put(lab: &Lab, pid: u32, to: &str) {
    wait_for("a move by hand", || match try_to_migrate(lab, pid, to) {
        Ok(()) => true,
        Err(reason) if reason.contains("busy: moving") => false,
        Err(reason) => panic!("{reason}"),
    });
}

/// What `n1` lists.
fn processes(lab: &Lab) -> Vec<serde_json::Value> {
    let listed = lab.node(1).homing(&["ps", "--json"]).unwrap();
    let listed: serde_json::Value = serde_json::from_slice(&listed.output).unwrap_or_default();
    listed["processes"].as_array().cloned().unwrap_or_default()
}

/// What has happened, for whoever has to find out why a test failed.
fn events(lab: &Lab) -> String {
    lab.node(1).homing(&["events"]).unwrap().text()
}
