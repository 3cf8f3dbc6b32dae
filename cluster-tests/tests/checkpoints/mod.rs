//! `homing checkpoint`, `homing restore`, and jobs that are suspended.

mod commands;
mod edited;
mod jobs;
mod programs;
pub(crate) mod reboots;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, ProgramOutput};

use crate::workers::observe::wait_timeout;
use crate::workers::shell::Shell;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = programs::PROGRAMS.iter().fold(tests, |tests, program| {
        let name = format!("{}_is_restored_from_random_instants", program.name);
        tests.on_if_installed(&[program.needs], Backend::Namespaces, &name, |_| program.stop_and_restore())
    });
    tests
        .on_namespaces("a_refusal_names_its_reason_and_harms_nothing", commands::refusals)
        .on_namespaces("a_restored_program_keeps_its_state", commands::restores)
        .on_namespaces("an_edited_file_gives_its_user_nothing", edited::gives_nothing)
        .on_namespaces("a_job_is_suspended_and_resumed", jobs::by_its_owner)
        .on_namespaces("a_job_is_suspended_for_a_drain_and_for_a_higher_priority", jobs::by_the_cluster)
        .on_namespaces("a_pool_continues_after_orderly_reboots", reboots::orderly)
        .on_namespaces("a_power_cut_during_a_suspension_gives_native_output_or_75", reboots::power_cuts)
}

/// Runs a command, which may fail.
fn attempt(shell: &Shell<'_>, line: &str) -> ProgramOutput {
    shell.start(line).finish(wait_timeout()).unwrap()
}

/// Runs a command that must exit with `code`, and print `reason` to standard error.
#[track_caller]
fn assert_fails(shell: &Shell<'_>, line: &str, code: i32, reason: &str) {
    let finished = attempt(shell, line);
    let stderr = String::from_utf8_lossy(&finished.stderr);
    assert!(finished.code == code && stderr.contains(reason), "{line}: status {}: {stderr}", finished.code);
}
