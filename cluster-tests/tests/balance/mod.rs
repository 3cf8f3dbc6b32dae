//! Automatic load balancing of real programs.

mod drain;
mod endless;
mod home;
mod memory;
mod pipelines;
mod share;
mod spread;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, homing};
use cluster_tests::support::{is_endurance, try_to_migrate, wait_for};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = tests
        .on_if_installed(
            &["parallel"],
            Backend::Namespaces,
            "parallel_pipe_gives_native_output",
            pipelines::parallel_pipe_gives_native_output,
        )
        .on_namespaces("programs_spread_out_and_then_stay", spread::programs_spread_out_and_then_stay)
        .on_namespaces(
            "two_communicating_programs_end_up_on_one_node",
            home::two_communicating_programs_end_up_on_one_node,
        )
        .on_namespaces(
            "a_program_migrates_to_its_direct_channel_peer",
            home::a_program_migrates_to_its_direct_channel_peer,
        )
        .on_namespaces(
            "drain_empties_a_node_while_programs_run",
            drain::drain_empties_a_node_while_programs_run,
        )
        .on_namespaces(
            "drain_moves_a_family_whose_first_process_has_exited",
            drain::drain_moves_a_family_whose_first_process_has_exited,
        )
        .on_namespaces(
            "a_node_low_on_memory_migrates_a_program_away",
            memory::a_node_low_on_memory_migrates_a_program_away,
        )
        .on_namespaces(
            "reclaim_frees_the_cpus_and_evicts_guest_processes",
            drain::reclaim_frees_the_cpus_and_evicts_guest_processes,
        );
    // This test takes ten minutes and needs the whole machine.
    let share = share::forty_programs_share_four_unequal_nodes;
    if is_endurance() {
        tests.on_each_backend("forty_programs_share_four_unequal_nodes", share)
    } else {
        tests
    }
}

/// Starts three nodes with one CPU each and load balancing enabled.
fn three_nodes() -> Lab {
    let lab = Lab::new(Backend::Namespaces, 3).unwrap();
    lab.start_balancing(&["--part", "--cpus", "1", "--speed", "1"]).unwrap();
    lab
}

/// Starts a program with `homing run`, so that it can be migrated.
fn run(node: &LabNode, command: &[&str]) -> RunningProgram {
    let args = [&["run", "--"], command].concat();
    let running = node.exec(&Program::new(homing().unwrap()).args(&args)).unwrap();
    let name = || std::fs::read_to_string(format!("/proc/{}/comm", running.outer_pid())).unwrap_or_default();
    // Wait for the exec: `homing run` registers the process and then executes the program.
    wait_for("the program to start", || !name().starts_with("lab-homing") && !name().starts_with("sh"));
    running
}

/// Migrates a program manually, retrying while an automatic migration is in progress.
fn move_manually(lab: &Lab, pid: u32, to: &str) {
    wait_for("a manual migration", || match try_to_migrate(lab, pid, to) {
        Ok(()) => true,
        Err(reason) if reason.contains("busy: moving") => false,
        Err(reason) => panic!("{reason}"),
    });
}

/// Returns the processes that `homing ps` lists at `n1`.
fn processes(lab: &Lab) -> Vec<serde_json::Value> {
    let listed = lab.node(1).homing(&["ps", "--json"]).unwrap();
    let listed: serde_json::Value = serde_json::from_slice(&listed.output).unwrap_or_default();
    listed["processes"].as_array().cloned().unwrap_or_default()
}

/// Returns the event log, for failure messages.
fn events(lab: &Lab) -> String {
    lab.node(1).homing(&["events"]).unwrap().text()
}
