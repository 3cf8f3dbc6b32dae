//! Worker processes of a program or job: all descendants are managed, are balanced by load, and terminate with their
//! job.
//!
//! Tests whose names contain `by_load::` depend on how the CPUs are shared, so nextest runs them alone.

mod accesses;
mod accounting;
mod admission;
mod adoption;
mod alone;
mod cpu_numbers;
mod descendants;
mod families;
mod futexes;
mod hidden;
mod increments;
mod loss_reports;
mod loss_table;
mod lost_sharers;
pub(crate) mod memory_limits;
mod never_slower;
pub(crate) mod observe;
mod old_kernel;
mod own_move;
mod owners;
mod polls;
mod pools;
mod private_files;
pub(crate) mod programs;
mod recorded_usage;
mod run_reports;
pub(crate) mod shell;
mod shm_space;
mod spread;
mod termination;
mod trips;
mod workloads;

use cluster_tests::harness::Tests;
use cluster_tests::lab::Backend;
use cluster_tests::support::{is_endurance, is_full};

/// The name of a test and its function.
type Test = (&'static str, fn());

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let short: [Test; 19] = [
        ("a_job_can_move_itself_at_once", own_move::a_job_can_move_itself_at_once),
        (
            "the_queue_counts_only_cores_that_tasks_can_reach",
            admission::the_queue_counts_only_cores_that_tasks_can_reach,
        ),
        (
            "no_way_leads_past_the_limit_of_a_task_in_a_cgroup",
            memory_limits::no_way_leads_past_the_limit_of_a_task_in_a_cgroup,
        ),
        (
            "guest_memory_limits_all_families_together_in_a_cgroup",
            memory_limits::guest_memory_limits_all_families_together_in_a_cgroup,
        ),
        (
            "confined_families_of_a_user_share_one_limit_in_a_cgroup",
            memory_limits::confined_families_of_a_user_share_one_limit_in_a_cgroup,
        ),
        (
            "a_forged_mark_does_not_let_a_hidden_process_leave",
            hidden::a_forged_mark_does_not_let_a_hidden_process_leave,
        ),
        (
            "a_hidden_process_does_not_leave_with_its_sharer",
            hidden::a_hidden_process_does_not_leave_with_its_sharer,
        ),
        ("descendants_of_a_run_are_managed", descendants::descendants_of_a_run_are_managed),
        (
            "kill_move_and_cancel_reach_all_processes_of_a_job",
            termination::kill_move_and_cancel_reach_all_processes_of_a_job,
        ),
        (
            "cancel_and_time_limit_kill_a_whole_job_across_an_agent_restart",
            termination::cancel_and_time_limit_kill_a_whole_job_across_an_agent_restart,
        ),
        (
            "no_process_of_an_attempt_survives_into_the_retry",
            termination::no_process_of_an_attempt_survives_into_the_retry,
        ),
        (
            "a_job_is_lost_when_one_of_its_workers_is_lost",
            termination::a_job_is_lost_when_one_of_its_workers_is_lost,
        ),
        (
            "a_loss_is_reported_although_the_run_directory_is_full",
            termination::a_loss_is_reported_although_the_run_directory_is_full,
        ),
        (
            "cpu_time_and_memory_of_a_job_are_summed_across_nodes",
            accounting::cpu_time_and_memory_of_a_job_are_summed_across_nodes,
        ),
        (
            "a_fork_during_a_migration_does_not_count_against_the_limit",
            accounting::a_fork_during_a_migration_does_not_count_against_the_limit,
        ),
        (
            "usage_and_events_are_recorded_across_nodes_and_agent_restarts",
            recorded_usage::usage_and_events_are_recorded_across_nodes_and_agent_restarts,
        ),
        (
            "the_queue_admits_no_more_tasks_than_can_run",
            admission::the_queue_admits_no_more_tasks_than_can_run,
        ),
        (
            "by_load::a_pool_with_much_shared_memory_migrates_together_and_a_pinned_run_stays",
            families::a_pool_with_much_shared_memory_migrates_together_and_a_pinned_run_stays,
        ),
        (
            "by_load::workers_spawned_at_a_guest_spread_unless_moved_manually",
            families::workers_spawned_at_a_guest_spread_unless_moved_manually,
        ),
    ];
    let mut tests = short.into_iter().fold(tests, |tests, (name, run)| tests.on_namespaces(name, run));
    tests = tests.on(
        Backend::Containers,
        "by_load::a_script_xargs_and_an_array_use_all_nodes",
        spread::a_script_xargs_and_an_array_use_all_nodes,
    );
    tests = tests
        .on_namespaces(
            "by_load::a_series_of_short_workers_spreads",
            spread::a_series_of_short_workers_spreads,
        )
        .on_namespaces(
            "by_load::a_program_that_costs_more_than_it_computes_returns_and_is_remembered",
            never_slower::a_program_that_costs_more_than_it_computes_returns_and_is_remembered,
        )
        .on_namespaces("by_load::threads_stay_at_home", never_slower::threads_stay_at_home)
        .on_namespaces(
            "by_load::workers_with_short_tasks_stay_at_home",
            trips::workers_with_short_tasks_stay_at_home,
        )
        .on_namespaces(
            "by_load::private_mappings_of_changing_files_stay_current",
            private_files::private_mappings_of_changing_files_stay_current,
        )
        .on_namespaces(
            "by_load::sparse_shared_memory_stays_sparse",
            shm_space::sparse_shared_memory_stays_sparse,
        )
        .on_namespaces(
            "an_unpinned_reader_sees_the_changes_of_its_private_mapping",
            private_files::an_unpinned_reader_sees_the_changes_of_its_private_mapping,
        )
        .on(
            Backend::Containers,
            "an_agent_restarts_although_the_run_directory_is_full",
            termination::an_agent_restarts_although_the_run_directory_is_full,
        )
        .on(
            Backend::Containers,
            "a_writer_waits_for_the_reader_of_a_mapping",
            private_files::a_writer_waits_for_the_reader_of_a_mapping,
        )
        .on_namespaces(
            "by_load::a_loop_over_a_shared_array_comes_back_unless_moved_manually",
            trips::a_loop_over_a_shared_array_comes_back_unless_moved_manually,
        );
    tests = alone::ALL.into_iter().fold(tests, |tests, (name, run)| tests.on_namespaces(name, run));
    tests = run_reports::ALL.into_iter().fold(tests, |tests, (name, run)| tests.on_namespaces(name, run));
    tests = tests.on_namespaces(
        "empty_polls_make_few_trips_and_miss_no_event",
        polls::make_few_trips_and_miss_no_event,
    );
    tests = adoption::add_tests(tests);
    let losses: [Test; 3] = [
        ("a_pool_ends_when_a_guest_is_lost", lost_sharers::a_pool_ends_when_a_guest_is_lost),
        ("a_pool_ends_when_a_warden_is_killed", lost_sharers::a_pool_ends_when_a_warden_is_killed),
        ("a_killed_worker_is_not_a_loss", lost_sharers::a_killed_worker_is_not_a_loss),
    ];
    tests = losses.into_iter().fold(tests, |tests, (name, run)| tests.on_namespaces(name, run));
    tests = loss_reports::ALL.into_iter().fold(tests, |tests, (name, run)| tests.on_namespaces(name, run));
    for (name, event) in loss_table::events() {
        tests = tests.on(Backend::Namespaces, &format!("no_loss_is_silent_when_{name}"), move |_| {
            loss_table::check_row(event)
        });
    }
    tests = tests.on_namespaces(
        "a_node_with_an_old_kernel_sends_nothing_away",
        old_kernel::a_node_with_an_old_kernel_sends_nothing_away,
    );
    // Only a full run installs the modules of Python that some pools need.
    let is_selected =
        |pool: &pools::Pool| is_full() || !pool.needs.iter().any(|need| need.starts_with("python:"));
    for pool in pools::ALL.into_iter().filter(is_selected) {
        let name = format!("by_load::{}_uses_all_nodes", pool.name);
        let run = move |backend| pools::uses_all_nodes(backend, &pool);
        tests = tests.on_if_installed(pool.needs, Backend::Namespaces, &name, run);
        if is_endurance() {
            tests = tests.on_if_installed(pool.needs, Backend::Containers, &name, run);
        }
    }
    tests = tests.on_if_installed(
        &["gcc"],
        Backend::Namespaces,
        "dead_owners_and_truncation_are_reported_as_natively",
        |_| owners::dead_owners_and_truncation_are_reported_as_natively(),
    );
    tests = tests.on_if_installed(
        &["gcc"],
        Backend::Namespaces,
        "by_load::a_program_sees_only_its_own_cpus",
        cpu_numbers::a_program_sees_only_its_own_cpus,
    );
    for (name, run) in accesses::TESTS.into_iter().chain(futexes::TESTS) {
        tests = tests.on_if_installed(&["gcc"], Backend::Namespaces, name, move |_| run());
    }
    for lock in increments::LOCKS {
        let name = format!("increments_are_exact_with_{lock}");
        tests = tests.on_if_installed(&["gcc", "nft"], Backend::Namespaces, &name, move |_| {
            increments::sum_is_exact(lock)
        });
    }
    if is_full() {
        for workload in workloads::HEAVY {
            let name = format!("by_load::{}_uses_all_nodes", workload.name);
            let run = move |backend| spread::check_heavy_workload(backend, &workload);
            tests = tests.on_if_installed(workload.needs, Backend::Containers, &name, run);
        }
        let name = "by_load::make_of_small_files_stays_at_home";
        tests = tests.on_if_installed(
            workloads::SMALL_BUILD.needs,
            Backend::Containers,
            name,
            spread::make_of_small_files_stays_at_home,
        );
    }
    tests
}
