//! Submitted jobs on real agents. Their output and exit status are compared with a run without homing.
//!
//! Two ordinary users share each cluster. Both run the same scenario at once, or the second has a job that must not be disturbed.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

use std::env;
use std::process::ExitCode;

use cluster_tests::harness::{GROUND_SWITCH, Tests};
use cluster_tests::lab::Ground;
use cluster_tests::support::{is_full, on_grounds};

mod deaths;
mod desk;
mod files;
mod guards;
mod numbers;
mod order;
mod plain;
mod servers;
mod streams;

fn main() -> ExitCode {
    let tests: [Test; 23] = [
        ("a_job_runs_as_if_its_owner_had_started_it", plain::as_its_owner),
        ("job_output_is_stored_and_can_be_followed", plain::output),
        ("a_job_opens_its_standard_streams_by_name", streams::by_name),
        ("job_output_is_never_overwritten", streams::not_overwritten),
        ("stored_output_has_a_per_user_quota", guards::output_share),
        ("a_job_inherits_no_descriptor_from_the_agent", guards::descriptors),
        ("user_text_is_escaped_in_terminal_output", guards::escaping),
        ("run_and_pin_report_the_limit_of_managed_processes", guards::managed_share),
        ("a_job_migrates_like_any_process", plain::moves),
        ("jobs_survive_the_death_of_their_agent", deaths::agents),
        ("killing_a_jobs_parent_process_kills_its_program", deaths::parents),
        ("a_job_whose_body_is_lost_reports_the_reason", deaths::bodies),
        ("a_home_reports_lost_jobs_and_resumes_after_power_loss", deaths::homes),
        ("every_acknowledged_job_runs_once_while_agents_and_leaders_die", deaths::servers),
        ("arrays_dependencies_and_retries_work", order::arrays),
        ("tasks_wait_when_the_node_is_at_its_process_limit", order::crowds),
        ("jobs_can_be_held_signalled_and_cancelled", order::control),
        ("kill_distinguishes_a_job_id_from_an_equal_pid", numbers::twins),
        ("a_job_is_signalled_with_its_owners_permissions", numbers::others),
        ("invalid_job_commands_are_refused_with_a_reason", files::refusals),
        ("job_files_and_batch_files_are_run", files::batches),
        ("jobs_wait_with_a_reason_while_the_disk_is_full", files::full_disk),
        ("without_a_quorum_submit_fails_and_running_jobs_continue", deaths::majority),
    ];
    let tests = tests.into_iter().fold(Tests::new(), |all, (name, run)| on_grounds(all, &[], name, run));
    // This test runs in containers by default, and on namespaces only in a full run or if `HOMING_LAB` selects them.
    let name = "five_raft_servers_stay_consistent_under_faults";
    let tests = tests.on_with(NFT, Ground::Containers, name, servers::agree);
    let is_asked_for = env::var(GROUND_SWITCH).is_ok_and(|only| only == Ground::Namespaces.name());
    let tests = if is_full() || is_asked_for {
        tests.on_with(NFT, Ground::Namespaces, name, servers::agree)
    } else {
        tests
    };
    tests.run()
}

/// Tools needed to partition the network.
const NFT: &[&str] = &["nft"];

/// A test's name and function.
type Test = (&'static str, fn(Ground));
