//! A program's clients, terminal, parent and operator keep control of it while it is away, and failures during a
//! migration do not harm it.
//!
//! By default the tests run a few repetitions on namespaces. `HOMING_FULL=1` runs all repetitions, also in containers;
//! use nextest's `full` profile for its longer timeouts.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod agents;
mod garbage;
mod jobs;
mod kills;
mod refusals;
mod session;
mod traffic;
mod windows;
mod work;

use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::support::on_grounds;
use session::same_as_native;

fn main() -> ExitCode {
    let tests = on_grounds(
        Tests::new(),
        &[],
        "an_external_connection_survives_ten_migrations",
        traffic::a_connection_from_outside_outlives_ten_moves,
    );
    let tests = on_grounds(
        tests,
        &[],
        "families_away_survive_the_death_of_all_agents",
        agents::agents_may_die_while_families_are_away,
    );
    let tests =
        on_grounds(tests, &[], "a_refusing_target_reports_the_reason", refusals::a_target_that_refuses_says_why);
    tests
        .on_namespaces("pages_bypass_home_in_a_migration_between_guests", traffic::home_is_not_in_the_path_of_a_hop)
        .on_namespaces("keys_and_signals_terminate_a_job", || same_as_native(jobs::keys_and_signals_end_a_job))
        .on_namespaces("a_signal_is_unblocked_after_its_handler_returns", || {
            same_as_native(jobs::signals_come_again_after_a_handler)
        })
        .on_namespaces("a_job_stops_and_continues", || same_as_native(jobs::a_job_stops_and_goes_on))
        .on_namespaces("a_stopped_job_stays_stopped", || same_as_native(jobs::a_stopped_job_stays_stopped))
        .on_namespaces("a_parent_sees_state_changes_of_its_child", || same_as_native(jobs::a_parent_sees_its_child))
        .on_namespaces("timeout_terminates_a_job", || same_as_native(jobs::timeout_ends_it))
        .on_namespaces("a_job_keeps_its_controlling_terminal", || same_as_native(jobs::the_terminal_is_its_own))
        .on_namespaces("a_hangup_terminates_jobs", || same_as_native(jobs::a_hangup_ends_it))
        .on_namespaces("garbage_datagrams_are_harmless", garbage::garbage_on_the_ports_harms_nobody)
        .on_namespaces("a_kill_before_commit_is_harmless", kills::a_kill_before_commit_harms_nothing)
        .on_namespaces(
            "killing_the_home_warden_before_commit_is_harmless",
            kills::a_home_warden_killed_before_commit_harms_nothing,
        )
        .on_namespaces(
            "a_warden_crash_at_each_failpoint_is_harmless",
            windows::a_warden_that_dies_in_any_window_harms_nothing,
        )
        .run()
}
