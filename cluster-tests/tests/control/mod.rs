//! A program's clients, terminal, parent and operator keep control of it while it is away, and failures during a
//! migration do not harm it.
//!
//! By default the tests run a few repetitions on namespaces. `--endurance` runs all repetitions, also in containers;
//! use nextest's `full` profile for its longer timeouts.

mod agents;
mod failpoints;
mod garbage;
mod jobs;
mod kills;
mod refusals;
mod session;
mod traffic;
mod work;

use cluster_tests::harness::Tests;
use cluster_tests::support::on_backends;
use session::assert_same_as_native;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = on_backends(
        tests,
        &[],
        "an_external_connection_survives_ten_migrations",
        traffic::an_external_connection_survives_ten_migrations,
    );
    let tests = on_backends(
        tests,
        &[],
        "families_away_survive_the_death_of_all_agents",
        agents::families_away_survive_the_death_of_all_agents,
    );
    let tests = on_backends(
        tests,
        &[],
        "a_refusing_target_reports_the_reason",
        refusals::a_refusing_target_reports_the_reason,
    );
    tests
        .on_namespaces(
            "pages_bypass_home_in_a_migration_between_guests",
            traffic::pages_bypass_home_in_a_migration_between_guests,
        )
        .on_namespaces("keys_and_signals_terminate_a_job", || {
            assert_same_as_native(jobs::keys_and_signals_terminate_a_job)
        })
        .on_namespaces("a_signal_is_unblocked_after_its_handler_returns", || {
            assert_same_as_native(jobs::a_signal_is_unblocked_after_its_handler_returns)
        })
        .on_namespaces("a_job_stops_and_continues", || assert_same_as_native(jobs::a_job_stops_and_continues))
        .on_namespaces("a_stopped_job_stays_stopped", || {
            assert_same_as_native(jobs::a_stopped_job_stays_stopped)
        })
        .on_namespaces("a_parent_sees_state_changes_of_its_child", || {
            assert_same_as_native(jobs::a_parent_sees_state_changes_of_its_child)
        })
        .on_namespaces("timeout_terminates_a_job", || assert_same_as_native(jobs::timeout_terminates_a_job))
        .on_namespaces("a_job_keeps_its_controlling_terminal", || {
            assert_same_as_native(jobs::a_job_keeps_its_controlling_terminal)
        })
        .on_namespaces("a_hangup_terminates_jobs", || assert_same_as_native(jobs::a_hangup_terminates_jobs))
        .on_namespaces("garbage_datagrams_are_harmless", garbage::garbage_datagrams_are_harmless)
        .on_namespaces("a_kill_before_commit_is_harmless", kills::a_kill_before_commit_is_harmless)
        .on_namespaces(
            "killing_the_home_warden_before_commit_is_harmless",
            kills::killing_the_home_warden_before_commit_is_harmless,
        )
        .on_namespaces(
            "a_warden_crash_at_each_failpoint_is_harmless",
            failpoints::a_warden_crash_at_each_failpoint_is_harmless,
        )
}
