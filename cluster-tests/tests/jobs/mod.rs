//! Submitted jobs on real agents. Their output and exit status are compared with a run without homing.
//!
//! Two ordinary users share each cluster. Both run the same scenario at once, or the second has a job that must not be disturbed.

use std::env;

use cluster_tests::harness::{BACKEND_VARIABLE, Tests};
use cluster_tests::lab::Backend;
use cluster_tests::lab::machines::{Kernel, Machine};
use cluster_tests::support::{is_endurance, is_full, on_backends};

mod admin;
mod any_node;
mod backup;
mod blocked;
mod deaths;
mod files;
mod followers;
mod guards;
mod guest_memory;
mod interactive;
mod isolation;
mod kill;
mod limits;
mod lost_replies;
mod plain;
mod scheduling;
mod scripts;
mod servers;
mod session;
mod sharing;
mod slurm;
mod slurm_commands;
mod stored_scripts;
mod streams;
mod termination;
mod whole_job;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let table: [Test; 38] = [
        (
            "hooks_leftovers_and_requeues_obey_the_limits",
            limits::hooks_leftovers_and_requeues_obey_the_limits,
        ),
        (
            "a_job_that_a_shutdown_interrupts_is_never_done",
            termination::a_job_that_a_shutdown_interrupts_is_never_done,
        ),
        ("a_job_that_init_terminates_is_never_done", termination::a_job_that_init_terminates_is_never_done),
        (
            "a_job_that_is_cancelled_on_a_full_disk_is_never_done",
            termination::a_job_that_is_cancelled_on_a_full_disk_is_never_done,
        ),
        ("a_new_cluster_has_the_newest_storage_format", admin::a_new_cluster_has_the_newest_storage_format),
        ("a_job_without_its_owners_name_stays_private", admin::a_job_without_its_owners_name_stays_private),
        (
            "a_job_inherits_no_secret_or_privilege_from_the_agent",
            isolation::a_job_inherits_no_secret_or_privilege_from_the_agent,
        ),
        (
            "a_time_limit_holds_while_the_output_pipe_is_locked",
            isolation::a_time_limit_holds_while_the_output_pipe_is_locked,
        ),
        (
            "a_stopped_file_server_affects_only_its_users",
            isolation::a_stopped_file_server_affects_only_its_users,
        ),
        (
            "a_cluster_is_restored_after_the_loss_of_its_servers",
            backup::a_cluster_is_restored_after_the_loss_of_its_servers,
        ),
        ("no_verb_shows_private_text_to_another_user", isolation::no_verb_shows_private_text_to_another_user),
        (
            "a_process_that_its_user_may_not_trace_stays_at_home",
            isolation::a_process_that_its_user_may_not_trace_stays_at_home,
        ),
        ("a_job_runs_as_if_its_owner_had_started_it", plain::a_job_runs_as_if_its_owner_had_started_it),
        ("job_output_is_stored_and_can_be_followed", plain::job_output_is_stored_and_can_be_followed),
        ("a_job_opens_its_standard_streams_by_name", streams::a_job_opens_its_standard_streams_by_name),
        ("job_output_is_never_overwritten", streams::job_output_is_never_overwritten),
        ("stored_output_has_a_per_user_quota", guards::stored_output_has_a_per_user_quota),
        ("a_job_inherits_no_descriptor_from_the_agent", guards::a_job_inherits_no_descriptor_from_the_agent),
        ("user_text_is_escaped_in_terminal_output", guards::user_text_is_escaped_in_terminal_output),
        (
            "run_and_pin_report_the_limit_of_managed_processes",
            guards::run_and_pin_report_the_limit_of_managed_processes,
        ),
        ("a_job_migrates_like_any_process", plain::a_job_migrates_like_any_process),
        ("jobs_survive_the_death_of_their_agent", deaths::jobs_survive_the_death_of_their_agent),
        (
            "killing_a_jobs_parent_process_kills_its_program",
            deaths::killing_a_jobs_parent_process_kills_its_program,
        ),
        ("a_job_whose_body_is_lost_reports_the_reason", deaths::a_job_whose_body_is_lost_reports_the_reason),
        (
            "a_home_reports_lost_jobs_and_resumes_after_power_loss",
            deaths::a_home_reports_lost_jobs_and_resumes_after_power_loss,
        ),
        (
            "every_acknowledged_job_runs_once_while_agents_and_leaders_die",
            deaths::every_acknowledged_job_runs_once_while_agents_and_leaders_die,
        ),
        ("arrays_dependencies_and_retries_work", scheduling::arrays_dependencies_and_retries_work),
        (
            "tasks_wait_when_the_node_is_at_its_process_limit",
            scheduling::tasks_wait_when_the_node_is_at_its_process_limit,
        ),
        ("jobs_can_be_held_signalled_and_cancelled", scheduling::jobs_can_be_held_signalled_and_cancelled),
        (
            "kill_distinguishes_a_job_id_from_an_equal_pid",
            kill::kill_distinguishes_a_job_id_from_an_equal_pid,
        ),
        (
            "a_job_is_signalled_with_its_owners_permissions",
            kill::a_job_is_signalled_with_its_owners_permissions,
        ),
        (
            "invalid_job_commands_are_refused_with_a_reason",
            files::invalid_job_commands_are_refused_with_a_reason,
        ),
        ("job_files_and_batch_files_are_run", files::job_files_and_batch_files_are_run),
        (
            "jobs_wait_with_a_reason_while_the_disk_is_full",
            files::jobs_wait_with_a_reason_while_the_disk_is_full,
        ),
        (
            "without_a_quorum_submit_fails_and_running_jobs_continue",
            deaths::without_a_quorum_submit_fails_and_running_jobs_continue,
        ),
        ("slurms_commands_submit_and_report_jobs", slurm_commands::slurms_commands_submit_and_report_jobs),
        (
            "srun_runs_steps_that_save_their_work_and_requeue",
            slurm_commands::srun_runs_steps_that_save_their_work_and_requeue,
        ),
        (
            "a_job_is_deferred_changed_and_warned_of_its_limit",
            slurm_commands::a_job_is_deferred_changed_and_warned_of_its_limit,
        ),
    ];
    let tests = table.into_iter().fold(tests, |all, (name, run)| on_backends(all, &[], name, run));
    let name = "committed_changes_take_effect_while_servers_hang";
    let tests = on_backends(tests, &[], name, followers::committed_changes_take_effect_while_servers_hang);
    let name = "a_forwarded_change_is_visible_while_servers_hang";
    let tests = on_backends(tests, &[], name, followers::a_forwarded_change_is_visible_while_servers_hang);
    let name = "a_submission_whose_reply_is_lost_reports_its_job";
    let tests = on_backends(
        tests,
        &["python3"],
        name,
        lost_replies::a_submission_whose_reply_is_lost_reports_its_job,
    );
    let name = "a_resent_submission_that_is_refused_is_never_queued";
    let tests = on_backends(
        tests,
        &["python3"],
        name,
        lost_replies::a_resent_submission_that_is_refused_is_never_queued,
    );
    let name = "an_agent_that_starts_without_a_quorum_denies_no_job";
    let tests =
        on_backends(tests, &[], name, lost_replies::an_agent_that_starts_without_a_quorum_denies_no_job);
    let name = "short_tasks_run_once_across_agent_deaths";
    let tests = on_backends(tests, &[], name, deaths::short_tasks_run_once_across_agent_deaths);
    let name = "processes_and_jobs_are_controlled_from_any_node";
    let tests = on_backends(tests, &[], name, any_node::processes_and_jobs_are_controlled_from_any_node);
    let name = "a_job_never_runs_as_another_user_with_the_same_uid";
    let tests = on_backends(tests, &[], name, admin::a_job_never_runs_as_another_user_with_the_same_uid);
    let name = "drain_waits_until_the_machine_can_be_rebooted";
    let tests = on_backends(tests, &[], name, admin::drain_waits_until_the_machine_can_be_rebooted);
    let tests = guest_memory::add_tests(tests);
    let tests = slurm_commands::clients::add_tests(tests);
    let tests = slurm_commands::expansion::add_tests(tests);
    let tests = slurm_commands::steps::add_tests(tests);
    let name = "scripts_run_with_their_directives";
    let tests = on_backends(tests, &[], name, scripts::scripts_run_with_their_directives);
    let name = "a_stopped_job_handles_its_sigterm";
    let tests = on_backends(tests, &[], name, termination::a_stopped_job_handles_its_sigterm);
    let name = "an_orderly_reboot_of_its_home_loses_or_restarts_a_job";
    let tests =
        on_backends(tests, &[], name, termination::an_orderly_reboot_of_its_home_loses_or_restarts_a_job);
    let name = "a_job_runs_the_script_that_was_submitted";
    let tests = on_backends(tests, &[], name, stored_scripts::a_job_runs_the_script_that_was_submitted);
    let name = "a_slurm_script_gets_slurms_variables";
    let tests = on_backends(tests, &[], name, slurm::a_slurm_script_gets_slurms_variables);
    let name = "failed_tasks_are_found_and_run_again";
    let mut tests = on_backends(tests, &[], name, scripts::failed_tasks_are_found_and_run_again);
    if is_full() {
        let (name, run) = ("snakemake_runs_a_workflow", scripts::snakemake_runs_a_workflow);
        tests = tests.on_if_installed(&["snakemake"], Backend::Namespaces, name, run);
    }
    let name = "a_second_user_is_next_and_caps_apply";
    let tests = on_backends(tests, &[], name, sharing::a_second_user_is_next_and_caps_apply);
    let name = "prefetched_tasks_wait_again_when_tasks_become_long";
    let tests = on_backends(tests, &[], name, sharing::prefetched_tasks_wait_again_when_tasks_become_long);
    let name = "each_task_has_its_own_gpus_across_agent_restarts";
    let tests = on_backends(tests, &[], name, sharing::each_task_has_its_own_gpus_across_agent_restarts);
    let name = "an_interactive_job_has_its_commands_streams_and_ends_with_it";
    let tests = on_backends(
        tests,
        &[],
        name,
        interactive::an_interactive_job_has_its_commands_streams_and_ends_with_it,
    );
    let name = "a_jobs_files_hook_and_changes_can_be_seen";
    let tests = on_backends(tests, &[], name, whole_job::a_jobs_files_hook_and_changes_can_be_seen);
    let name = "scripts_run_in_a_cluster_with_another_version";
    let tests = tests.with_another_version(Backend::Namespaces, name, stored_scripts::with_another_version);
    let tests = tests.on_if_installed(
        &["python3"],
        Backend::Namespaces,
        "a_family_waits_for_a_file_server_or_pipe_beyond_its_lease",
        blocked::a_family_waits_for_a_file_server_or_pipe_beyond_its_lease,
    );
    let name = "a_process_is_listed_as_away_during_an_exec";
    let tests = tests.on_namespaces(name, blocked::a_process_is_listed_as_away_during_an_exec);
    let tests = tests.on_if_installed(
        &["python3", "perl"],
        if is_full() {
            Backend::Machines(Machine::with_kernel(Kernel::Linux61))
        } else {
            Backend::Namespaces
        },
        "an_execve_that_waits_for_a_file_server_does_not_block_the_agent",
        blocked::an_execve_that_waits_for_a_file_server_does_not_block_the_agent,
    );
    // This test runs in containers by default, and on namespaces only in a full run or if `HOMING_LAB` selects them.
    let name = "five_raft_servers_stay_consistent_under_faults";
    let tests = tests.on_if_installed(
        FIREWALL_TOOLS,
        Backend::Containers,
        name,
        servers::five_raft_servers_stay_consistent_under_faults,
    );
    let namespaces_selected = env::var(BACKEND_VARIABLE).is_ok_and(|only| only == Backend::Namespaces.name());
    if is_endurance() || namespaces_selected {
        tests.on_if_installed(
            FIREWALL_TOOLS,
            Backend::Namespaces,
            name,
            servers::five_raft_servers_stay_consistent_under_faults,
        )
    } else {
        tests
    }
}

/// Tools needed to partition the network.
const FIREWALL_TOOLS: &[&str] = &["nft"];

/// A test's name and function.
type Test = (&'static str, fn(Backend));
