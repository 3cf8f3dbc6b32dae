//! Submitted jobs on real agents: each output and each status is compared with a run without homing.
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
        ("output_is_kept_and_followed", plain::output),
        ("a_job_opens_its_standard_streams_by_name", streams::by_name),
        ("no_output_of_a_job_is_overwritten", streams::not_overwritten),
        ("kept_output_has_a_share_for_each_user", guards::output_share),
        ("a_job_inherits_no_descriptor_of_the_agent", guards::descriptors),
        ("text_of_users_reaches_no_terminal_unescaped", guards::escaping),
        ("run_and_pin_report_the_limit_of_managed_processes", guards::managed_share),
        ("a_job_moves_like_any_process", plain::moves),
        ("no_death_of_an_agent_loses_a_job", deaths::agents),
        ("a_killed_parent_takes_its_program_with_it", deaths::parents),
        ("a_job_whose_body_is_lost_says_why", deaths::bodies),
        ("a_home_that_loses_power_says_what_it_lost_and_goes_on", deaths::homes),
        ("every_acknowledged_job_runs_once_while_agents_and_leaders_die", deaths::servers),
        ("arrays_dependencies_and_retries", order::arrays),
        ("tasks_wait_for_processes", order::crowds),
        ("jobs_are_held_signalled_and_ended", order::control),
        ("a_job_and_a_process_of_the_same_number_are_told_apart", numbers::twins),
        ("a_job_is_signalled_with_the_rights_of_its_owner", numbers::others),
        ("what_cannot_be_done_is_refused_with_its_reason", files::refusals),
        ("job_files_and_batches_are_understood", files::batches),
        ("a_full_disk_lets_jobs_wait_and_says_so", files::full_disk),
        ("without_a_majority_nothing_is_queued_and_the_rest_goes_on", deaths::majority),
    ];
    let tests = tests.into_iter().fold(Tests::new(), |all, (name, run)| on_grounds(all, &[], name, run));
    // Where servers are run: in containers by default, and on namespaces if only those are asked for.
    let name = "five_servers_agree_while_they_die_stand_still_are_cut_off_and_replaced";
    let tests = tests.on_with(NFT, Ground::Containers, name, servers::agree);
    let is_asked_for = env::var(GROUND_SWITCH).is_ok_and(|only| only == Ground::Namespaces.name());
    let tests = if is_full() || is_asked_for {
        tests.on_with(NFT, Ground::Namespaces, name, servers::agree)
    } else {
        tests
    };
    tests.run()
}

/// Cuts lines.
const NFT: &[&str] = &["nft"];

/// Its name, and what it does.
type Test = (&'static str, fn(Ground));
