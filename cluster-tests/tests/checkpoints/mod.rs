//! `homing checkpoint`, `homing restore`, and jobs that are suspended.

pub(crate) mod commands;
mod descriptors;
mod edited;
mod frozen;
mod hidden_state;
mod in_job;
mod jobs;
mod kinds;
mod listings;
mod locks;
mod long_jobs;
mod mounts;
mod prepared;
mod programs;
pub(crate) mod reboots;
mod replaced;
mod scratch;
mod settings;
mod temporary;
mod upgrades;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, ProgramOutput, User};
use cluster_tests::programs::WorkerProgram;

use crate::workers::observe::{job, wait_timeout, wait_until};
use crate::workers::programs::install_compiled;
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = kinds::add_tests(tests);
    let tests = programs::PROGRAMS.iter().fold(tests, |tests, program| {
        let name = format!("{}_is_restored_from_random_instants", program.name);
        let suspended = format!("{}_is_suspended_at_random_instants", program.name);
        tests
            .on_if_installed(&[program.needs], Backend::Namespaces, &name, |_| program.stop_and_restore())
            .on_if_installed(&[program.needs], Backend::Namespaces, &suspended, |_| {
                program.suspend_and_resume()
            })
    });
    tests
        .on_namespaces("a_refusal_names_its_reason_and_harms_nothing", commands::refusals)
        .on_namespaces("a_restored_program_keeps_its_state", commands::restores)
        .on_namespaces("input_and_settings_are_kept", settings::are_kept)
        .on_namespaces("a_changed_listing_in_an_overlay_is_exact_or_refused", listings::in_overlay)
        .on_if_installed(
            &["mkfs.btrfs"],
            Backend::Namespaces,
            "a_listing_on_btrfs_or_in_proc_is_refused",
            listings::that_a_new_open_would_change,
        )
        .on_namespaces("an_edited_file_gives_its_user_nothing", edited::gives_nothing)
        .on_namespaces("a_helper_never_enters_a_namespace_that_a_user_has_just_made", mounts::made_meanwhile)
        .on_namespaces("private_mounts_reach_the_program_and_not_the_helper", mounts::of_a_session)
        .on_namespaces("a_command_in_a_user_namespace_is_refused", mounts::of_a_container)
        .on_namespaces("root_is_not_misled_by_a_prepared_directory", prepared::directories)
        .on_namespaces("root_is_not_misled_by_a_prepared_process", prepared::processes)
        .on_namespaces("a_file_with_another_owner_or_mode_is_another_file", replaced::before_the_check)
        .on_namespaces("a_file_that_is_replaced_during_a_restore_is_not_used", replaced::after_the_check)
        .on_namespaces("a_description_that_expands_is_refused", edited::expands)
        .on_namespaces("a_program_under_landlock_is_not_saved", hidden_state::landlock)
        .on_namespaces("shared_memory_and_held_semaphores_are_refused_before_the_kill", hidden_state::shared)
        .on_if_installed(&["python:h5py"], Backend::Namespaces, "descriptors_are_exact_or_refused", |_| {
            descriptors::are_exact_or_refused();
        })
        .on_namespaces("a_checkpoint_holds_only_the_temporary_files_of_its_program", temporary::only_used)
        .on_namespaces(
            "a_restore_asks_before_it_omits_a_file_that_may_have_been_used",
            temporary::possibly_used,
        )
        .on_namespaces(
            "a_reboot_hides_nothing_that_others_have_done_to_temporary_files",
            temporary::of_others,
        )
        .on_namespaces("no_released_lock_comes_back_unreported", locks::through_reboots)
        .on_namespaces("an_unsaved_change_holds_its_users_jobs", locks::without_a_final_save)
        .on_namespaces("a_change_after_the_agents_end_is_saved", locks::after_the_agents_end)
        .on_namespaces("an_outdated_file_does_not_take_another_users_name", locks::taken_by_another_user)
        .on_namespaces("a_file_that_is_renamed_before_a_reboot_holds_its_job", locks::renamed)
        .on_namespaces("a_recreated_directory_of_another_user_holds_the_job", locks::in_a_recreated_directory)
        .on_namespaces("a_stalled_mount_delays_no_save_and_holds_the_job", locks::beside_a_stalled_mount)
        .on_namespaces("a_mount_that_hides_saved_files_holds_the_job", locks::behind_a_mount)
        .on_namespaces(
            "a_preempted_job_keeps_its_lock_until_a_reboot",
            descriptors::a_lock_is_kept_until_a_reboot,
        )
        .on_namespaces("only_roots_programs_hold_roots_jobs", locks::of_root)
        .on_namespaces("a_lock_that_is_released_during_a_shutdown_stays_so", locks::during_a_shutdown)
        .on_namespaces("what_a_job_restores_ends_with_it", in_job::ends_with_it)
        .on_namespaces("a_job_is_suspended_and_resumed", jobs::by_its_owner)
        .on_namespaces("a_suspended_job_keeps_all_but_its_memory", frozen::keep_all_but_memory)
        .on_namespaces("a_frozen_job_is_restored_or_reported_lost", frozen::through_failures)
        .on_namespaces("a_stopped_job_keeps_its_device", frozen::with_a_device)
        .on_namespaces("resume_reports_a_job_that_cannot_be_restored", jobs::with_changed_input)
        .on_namespaces("a_suspension_waits_for_a_slow_agent", jobs::with_a_slow_agent)
        .on_namespaces("a_job_is_suspended_for_a_drain_and_for_a_higher_priority", jobs::by_the_cluster)
        .with_another_version(
            Backend::Namespaces,
            "what_another_version_has_saved_continues",
            upgrades::from_another_version,
        )
        .on_namespaces("a_scratch_directory_lasts_as_long_as_its_task", scratch::lasts_as_long_as_its_task)
        .on_namespaces("a_saved_job_keeps_its_code", long_jobs::through_an_upgrade)
        .on_namespaces("jobs_wait_for_a_late_mount", long_jobs::with_a_late_mount)
        .on_namespaces("name_services_are_no_obstacle", long_jobs::with_name_services)
        .on_namespaces("a_shutdown_terminates_a_job_that_cannot_be_saved", long_jobs::that_cannot_be_saved)
        .on_namespaces(
            "a_lost_job_continues_from_its_periodic_checkpoint",
            long_jobs::with_periodic_checkpoints,
        )
        .on_namespaces("a_rollback_destroys_nothing", long_jobs::with_changed_outputs)
        .on_if_installed(
            &["bindfs"],
            Backend::Namespaces,
            "a_rollback_on_a_file_server_loses_no_write",
            |_| {
                long_jobs::on_a_file_server();
            },
        )
        .on_namespaces("jobs_that_print_survive_a_lost_guest", long_jobs::that_print)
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
    assert_fails_as(User::Worker, shell, line, code, reason);
}

#[track_caller]
fn assert_fails_as(user: User, shell: &Shell<'_>, line: &str, code: i32, reason: &str) {
    let finished = shell.start_as(user, line).finish(wait_timeout()).unwrap();
    let stderr = String::from_utf8_lossy(&finished.stderr);
    assert!(finished.code == code && stderr.contains(reason), "{line}: status {}: {stderr}", finished.code);
}

/// Runs a script that must succeed, and returns its output.
#[track_caller]
fn run_as(user: User, shell: &Shell<'_>, script: &str) -> String {
    succeeded(&shell.start_as(user, &format!("sh -ec '{script}'")).finish(wait_timeout()).unwrap())
}

/// Returns the path of a file in the record of the first attempt of a job or task.
fn record_file(id: &str, name: &str) -> String {
    format!("/var/lib/homing/jobs/{id}{}.0/{name}", if id.contains('_') { "" } else { "_0" })
}

fn has_file(lab: &Lab, id: &str, name: &str) -> bool {
    lab.node(1).run(&["test", "-e", &record_file(id, name)]).is_ok()
}

/// Returns the PID of the parent of a job's first attempt.
fn parent_of(lab: &Lab, id: &str) -> u64 {
    let program = lab.node(1).read_file(&record_file(id, "program")).unwrap();
    serde_json::from_slice::<serde_json::Value>(&program).unwrap()["subreaper"][0].as_u64().unwrap()
}

/// Suspends jobs and has their processes killed, so that they continue from their checkpoints in this boot too.
#[track_caller]
fn suspend_and_kill(user: User, shell: &Shell<'_>, ids: &str) {
    run_as(user, shell, &format!("homing suspend {ids}"));
    ids.split(' ').for_each(|id| kill_frozen(shell.lab, id));
}

/// Terminates the parent of a suspended task, and waits until that has killed the processes.
fn kill_frozen(lab: &Lab, id: &str) {
    let kill = format!("kill {}; flock -s {} true", parent_of(lab, id), record_file(id, "checkpoint"));
    lab.node(1).run(&["sh", "-ec", &kill]).unwrap();
}

/// Suspends a job that cannot be saved for this reason.
#[track_caller]
fn assert_unsaved(shell: &Shell<'_>, id: &str, reason: &str) {
    assert_fails(shell, &format!("homing suspend {id}"), 0, reason);
    let row = job(shell.lab, id);
    assert!(row["state"] == "suspended" && row["unsaved"] == 1, "{row}");
}

/// Like [`assert_unsaved`], and resumes the job.
#[track_caller]
fn assert_unsaved_and_resume(shell: &Shell<'_>, id: &str, reason: &str) {
    assert_unsaved(shell, id, reason);
    shell.run(&format!("homing resume {id}"));
}

/// Starts a cluster of one node that has the program `pause_at`.
fn node_with_pause_at() -> Lab {
    let lab = cluster(1, NO_BALANCING);
    install_compiled(lab.node(1), WorkerProgram::PauseAt);
    lab
}

/// Waits until `pause_at paused` holds a process, calls `change`, and lets the process continue.
fn while_paused(shell: &Shell<'_>, change: impl FnOnce()) {
    wait_until(shell.lab, "the pause", || attempt(shell, "test -e paused").code == 0);
    change();
    shell.run("rm -f paused");
}
