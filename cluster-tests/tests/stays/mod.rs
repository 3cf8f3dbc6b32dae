//! Tests of what a program can see while it is away, its state after coming home, and what cannot migrate.

mod after_return;
mod announced_writes;
mod baseline;
mod confined;
mod fast_signals;
mod file_cache;
mod file_sharing;
mod file_streams;
pub(crate) mod file_systems;
mod home_view;
mod hostile;
mod loading;
mod many_threads;
mod mapped_data;
mod openers;
mod read_only;
mod recall;
mod refused;
mod secrets;
mod shared;
mod stopped;
mod stored_pages;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, LabProcess, Stay, User, Work};
use cluster_tests::support::{WAIT_TIMEOUT, is_full, migrate};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = tests
        .on_each_backend("python_sees_its_home_while_away", home_view::python_sees_its_home_while_away)
        .on_each_backend("a_shell_sees_its_home_while_away", home_view::a_shell_sees_its_home_while_away)
        .on_each_backend(
            "a_server_is_unchanged_after_coming_home",
            after_return::a_server_is_unchanged_after_coming_home,
        )
        .on(
            Backend::Namespaces,
            "exited_threads_release_their_streams",
            many_threads::exited_threads_release_their_streams,
        )
        .on_each_backend(
            "a_hostile_program_sees_nothing_of_its_guest",
            hostile::a_hostile_program_sees_nothing_of_its_guest,
        )
        .on(
            Backend::Namespaces,
            "random_file_calls_give_native_results_through_migrations",
            file_cache::random_file_calls_give_native_results_through_migrations,
        )
        .on(
            Backend::Namespaces,
            "file_calls_of_several_threads_give_native_results",
            file_cache::file_calls_of_several_threads_give_native_results,
        )
        .on(
            Backend::Namespaces,
            "captured_output_gives_native_results",
            file_cache::captured_output_gives_native_results,
        )
        .on(
            Backend::Namespaces,
            "racing_threads_never_get_each_others_descriptors",
            file_cache::racing_threads_never_get_each_others_descriptors,
        )
        .on(
            Backend::Namespaces,
            "most_calls_of_test_runners_and_worker_threads_are_answered",
            file_cache::most_calls_of_test_runners_and_worker_threads_are_answered,
        )
        .on(
            Backend::Namespaces,
            "the_caches_give_way_while_memory_is_short",
            file_cache::the_caches_give_way_while_memory_is_short,
        )
        .on(
            Backend::Namespaces,
            "the_caches_of_one_user_leave_room_for_another",
            file_cache::the_caches_of_one_user_leave_room_for_another,
        )
        .on(
            Backend::Namespaces,
            "an_announced_change_is_never_missed",
            file_cache::an_announced_change_is_never_missed,
        )
        .on_if_installed(
            &["mkfs.xfs"],
            Backend::Namespaces,
            "an_announced_change_is_never_missed_on_xfs",
            |backend| file_systems::an_announced_change_is_never_missed(backend, "xfs"),
        )
        .on_if_installed(
            &["mkfs.btrfs"],
            Backend::Namespaces,
            "an_announced_change_is_never_missed_on_btrfs",
            |backend| file_systems::an_announced_change_is_never_missed(backend, "btrfs"),
        )
        .on_if_installed(
            &["mkfs.btrfs"],
            Backend::Namespaces,
            "subvolumes_are_distinguished_on_btrfs",
            file_systems::subvolumes_are_distinguished,
        )
        .on_if_installed(
            &["mkfs.xfs"],
            Backend::Namespaces,
            "an_io_error_ends_the_promises_on_xfs",
            file_systems::an_io_error_ends_the_promises,
        )
        .repeat_in_check_mode("random_file_calls_give_native_results_through_migrations")
        .repeat_in_check_mode("file_calls_of_several_threads_give_native_results")
        .repeat_in_check_mode("captured_output_gives_native_results")
        .repeat_in_check_mode("a_copy_is_exact_through_migrations_and_stops")
        .on(
            Backend::Namespaces,
            "a_descriptor_from_the_guest_survives_changes_of_its_file",
            file_cache::a_descriptor_from_the_guest_survives_changes_of_its_file,
        )
        .on(
            Backend::Namespaces,
            "a_lowered_descriptor_limit_does_not_end_the_program",
            file_cache::a_lowered_descriptor_limit_does_not_end_the_program,
        )
        .on(
            Backend::Namespaces,
            "the_file_cache_can_be_turned_off",
            file_cache::the_file_cache_can_be_turned_off,
        )
        .on(
            Backend::Namespaces,
            "a_copy_is_exact_through_migrations_and_stops",
            file_streams::a_copy_is_exact_through_migrations_and_stops,
        )
        .on_namespaces("a_cached_directory_is_complete_after_a_rewind", file_sharing::check_rewind)
        .on_namespaces("a_cached_file_reports_its_deletion_to_watchers", || file_sharing::check(&["delete"]))
        .on_namespaces("a_cached_file_never_refuses_a_nonblocking_writer", || file_sharing::check(&["touch"]))
        .on_namespaces("a_cached_file_never_refuses_roots_nonblocking_writer", || {
            file_sharing::check_as(User::Root, &["touch"])
        })
        .on_namespaces("root_can_unmount_cached_files", || file_sharing::check_as(User::Root, &["unmount"]))
        .on_namespaces("root_can_unmount_files_that_a_user_has_read", || {
            file_sharing::check_as(User::Root, &["unmount_after_user"])
        })
        .on_namespaces("files_are_cached_below_any_root", || {
            file_sharing::check_as(User::Root, &["unknown_root"])
        })
        .on_namespaces(
            "an_announced_change_is_never_missed_by_root",
            file_cache::root_misses_no_announced_change,
        )
        .on(Backend::Containers, "users_and_root_get_the_file_cache", file_cache::users_and_root_get_answers)
        .on_namespaces("a_cached_answer_never_overtakes_a_write", || file_sharing::check(&["hand_over"]))
        .on_namespaces("a_terminated_writer_leaves_whole_records", || file_sharing::check(&["terminate"]))
        .on(Backend::Namespaces, "a_shared_offset_stays_at_home", file_streams::a_shared_offset_stays_at_home)
        .on(
            Backend::Namespaces,
            "a_private_mapping_shows_earlier_writes",
            file_streams::a_private_mapping_shows_earlier_writes,
        )
        .on(
            Backend::Namespaces,
            "an_announced_write_is_never_missed",
            file_streams::an_announced_write_is_never_missed,
        )
        .on(
            Backend::Namespaces,
            "a_writer_that_ends_loses_no_line",
            file_streams::a_writer_that_ends_loses_no_line,
        )
        .on(
            Backend::Namespaces,
            "a_write_that_fails_late_ends_the_program",
            file_streams::a_write_that_fails_late_ends_the_program,
        )
        .on(
            Backend::Namespaces,
            "a_file_from_before_the_migration_is_read_ahead",
            file_streams::a_file_from_before_the_migration_is_read_ahead,
        )
        .on(
            Backend::Namespaces,
            "libraries_cost_no_forwarded_calls",
            loading::libraries_cost_no_forwarded_calls,
        )
        .on(
            Backend::Namespaces,
            "the_dynamic_linker_behaves_as_at_home",
            loading::the_dynamic_linker_behaves_as_at_home,
        )
        .on(
            Backend::Namespaces,
            "a_blocked_dynamic_linker_receives_signals_and_migrates",
            loading::a_blocked_dynamic_linker_receives_signals_and_migrates,
        )
        .on(
            Backend::Namespaces,
            "a_child_can_be_named_as_soon_as_it_is_forked",
            loading::a_child_can_be_named_as_soon_as_it_is_forked,
        )
        .on(Backend::Namespaces, "no_system_call_harms_the_guest", hostile::no_system_call_harms_the_guest)
        .on(
            Backend::Namespaces,
            "home_only_system_calls_bring_a_program_home",
            recall::home_only_system_calls_bring_a_program_home,
        )
        .on_each_backend(
            "executing_a_setuid_program_brings_a_process_home",
            refused::executing_a_setuid_program_brings_a_process_home,
        )
        .on(
            Backend::Namespaces,
            "a_thousand_refusal_reasons_break_no_connection",
            refused::a_thousand_refusal_reasons_break_no_connection,
        )
        .on(Backend::Namespaces, "why_answers_during_a_migration", refused::why_answers_during_a_migration)
        .on(
            Backend::Namespaces,
            "a_setuid_exec_during_migration_aborts_the_move",
            refused::a_setuid_exec_during_migration_aborts_the_move,
        )
        .on(
            Backend::Namespaces,
            "a_filter_or_cpu_limit_set_during_migration_aborts_the_move",
            refused::a_filter_or_cpu_limit_set_during_migration_aborts_the_move,
        )
        .on(
            Backend::Namespaces,
            "a_program_with_a_shared_writable_file_mapping_is_refused",
            refused::a_program_with_a_shared_writable_file_mapping_is_refused,
        )
        .on_each_backend(
            "processes_that_share_memory_migrate_together",
            shared::processes_that_share_memory_migrate_together,
        )
        .on(
            Backend::Namespaces,
            "shared_memory_created_at_a_guest_works_there",
            shared::shared_memory_created_at_a_guest_works_there,
        )
        .on(
            Backend::Namespaces,
            "shared_memory_that_grows_during_a_migration_keeps_its_content",
            shared::shared_memory_that_grows_during_a_migration_keeps_its_content,
        )
        .on(
            Backend::Namespaces,
            "opening_shared_memory_at_home_returns_its_current_content",
            shared::opening_shared_memory_at_home_returns_its_current_content,
        )
        .on(
            Backend::Namespaces,
            "programs_that_open_each_others_memory_both_come_home",
            shared::programs_that_open_each_others_memory_both_come_home,
        )
        .on(
            Backend::Namespaces,
            "programs_that_execute_each_others_memory_get_etxtbsy",
            shared::programs_that_execute_each_others_memory_get_etxtbsy,
        )
        .on(
            Backend::Namespaces,
            "a_program_executes_the_memory_that_it_has_unmapped",
            shared::a_program_executes_the_memory_that_it_has_unmapped,
        )
        .on(
            Backend::Namespaces,
            "another_process_truncates_migrated_shared_memory",
            shared::another_process_truncates_migrated_shared_memory,
        )
        .on(
            Backend::Namespaces,
            "another_users_shared_memory_is_not_taken_along",
            openers::another_users_shared_memory_is_not_taken_along,
        )
        .on(
            Backend::Namespaces,
            "a_program_truncates_its_shared_memory_by_name",
            shared::a_program_truncates_its_shared_memory_by_name,
        )
        .on(
            Backend::Namespaces,
            "a_truncation_that_cannot_come_home_fails",
            shared::a_truncation_that_cannot_come_home_fails,
        )
        .on(
            Backend::Namespaces,
            "a_program_comes_home_while_it_opens_its_own_memory",
            shared::a_program_comes_home_while_it_opens_its_own_memory,
        )
        .on(
            Backend::Namespaces,
            "other_users_do_not_hang_when_opening_a_mapped_file",
            openers::other_users_do_not_hang_when_opening_a_mapped_file,
        )
        .on(
            Backend::Namespaces,
            "a_change_to_another_users_mapped_file_is_detected",
            openers::a_change_to_another_users_mapped_file_is_detected,
        )
        .on(
            Backend::Namespaces,
            "an_announced_write_to_another_users_file_is_seen",
            announced_writes::an_announced_write_to_another_users_file_is_seen,
        )
        .on(
            Backend::Namespaces,
            "an_announced_write_through_a_mapping_is_seen",
            announced_writes::an_announced_write_through_a_mapping_is_seen,
        )
        .on(
            Backend::Namespaces,
            "an_announced_write_is_seen_after_the_writers_wait_has_expired",
            announced_writes::an_announced_write_is_seen_after_the_writers_wait_has_expired,
        )
        .on(
            Backend::Namespaces,
            "a_write_that_another_family_announces_on_a_busy_pipe_is_seen",
            announced_writes::a_write_that_another_family_announces_on_a_busy_pipe_is_seen,
        )
        .on(
            Backend::Namespaces,
            "an_outdated_mapping_is_not_read_after_a_failed_return",
            announced_writes::an_outdated_mapping_is_not_read_after_a_failed_return,
        )
        .on(
            Backend::Namespaces,
            "a_confined_program_never_reads_an_outdated_mapping",
            announced_writes::a_confined_program_never_reads_an_outdated_mapping,
        )
        .on(
            Backend::Namespaces,
            "another_process_truncates_migrated_memory_without_a_name",
            shared::another_process_truncates_migrated_memory_without_a_name,
        )
        .on(
            Backend::Namespaces,
            "a_truncation_of_read_only_memory_without_a_name_is_seen",
            shared::a_truncation_of_read_only_memory_without_a_name_is_seen,
        )
        .on(
            Backend::Namespaces,
            "two_families_that_write_one_mapped_file_both_come_home",
            openers::two_families_that_write_one_mapped_file_both_come_home,
        )
        .on(
            Backend::Namespaces,
            "a_warden_does_not_end_the_wait_of_a_writer",
            openers::a_warden_does_not_end_the_wait_of_a_writer,
        )
        .on(
            Backend::Namespaces,
            "opening_a_mapped_file_does_not_recall_a_confined_program",
            openers::opening_a_mapped_file_does_not_recall_a_confined_program,
        )
        .on(
            Backend::Namespaces,
            "a_confined_program_cannot_map_a_memfd_in_both_ways",
            openers::a_confined_program_cannot_map_a_memfd_in_both_ways,
        )
        .on(
            Backend::Namespaces,
            "read_only_memory_cannot_be_made_writable",
            read_only::read_only_memory_cannot_be_made_writable,
        )
        .on(
            Backend::Namespaces,
            "home_ignores_a_guests_changes_to_read_only_memory",
            read_only::home_ignores_a_guests_changes_to_read_only_memory,
        )
        .on(
            Backend::Namespaces,
            "a_regular_file_under_dev_shm_is_not_treated_as_shared_memory",
            read_only::a_regular_file_under_dev_shm_is_not_treated_as_shared_memory,
        )
        .on(
            Backend::Namespaces,
            "a_confined_program_can_use_only_its_own_files",
            confined::a_confined_program_can_use_only_its_own_files,
        )
        .on(
            Backend::Namespaces,
            "a_link_that_is_swapped_in_leads_no_confined_call_outside",
            confined::a_link_that_is_swapped_in_leads_no_confined_call_outside,
        )
        .on(
            Backend::Namespaces,
            "a_confined_programs_permitted_calls_have_their_native_results",
            confined::a_confined_programs_permitted_calls_have_their_native_results,
        )
        .on(
            Backend::Namespaces,
            "a_confined_program_without_a_free_descriptor_is_lost",
            confined::a_confined_program_without_a_free_descriptor_is_lost,
        )
        .on(
            Backend::Namespaces,
            "a_vfork_child_that_learns_of_a_write_is_lost",
            announced_writes::a_vfork_child_that_learns_of_a_write_is_lost,
        )
        .on(
            Backend::Namespaces,
            "a_confined_program_can_use_only_its_open_descriptors",
            confined::a_confined_program_can_use_only_its_open_descriptors,
        )
        .on(
            Backend::Namespaces,
            "a_cpu_baseline_allows_migration_to_older_cpus",
            baseline::a_cpu_baseline_allows_migration_to_older_cpus,
        )
        .on(
            Backend::Namespaces,
            "a_programs_secrets_appear_in_no_log_or_output",
            secrets::a_programs_secrets_appear_in_no_log_or_output,
        )
        .on(
            Backend::Namespaces,
            "a_library_is_fetched_once_until_it_changes",
            stored_pages::a_library_is_fetched_once_until_it_changes,
        )
        .on(
            Backend::Namespaces,
            "a_data_file_is_sent_once_until_it_changes",
            stored_pages::a_data_file_is_sent_once_until_it_changes,
        )
        .on(
            Backend::Namespaces,
            "a_mapped_file_is_sent_once_for_each_content",
            mapped_data::a_mapped_file_is_sent_once_for_each_content,
        )
        .on(
            Backend::Namespaces,
            "a_process_that_is_stopped_while_unblocking_signals_migrates",
            stopped::a_process_that_is_stopped_while_unblocking_signals_migrates,
        )
        .on(
            Backend::Namespaces,
            "a_process_that_is_stopped_in_fork_or_mmap_migrates",
            stopped::a_process_that_is_stopped_in_fork_or_mmap_migrates,
        )
        .on(
            Backend::Namespaces,
            "a_program_with_a_fast_timer_comes_home",
            fast_signals::a_program_with_a_fast_timer_comes_home,
        );
    if !is_full() {
        return tests;
    }
    tests
        .on(
            Backend::Namespaces,
            "a_held_family_whose_vfork_child_waits_for_it_is_lost",
            announced_writes::a_held_family_whose_vfork_child_waits_for_it_is_lost,
        )
        .on(
            Backend::Namespaces,
            "a_confined_program_with_a_fast_timer_is_lost",
            fast_signals::a_confined_program_with_a_fast_timer_is_lost,
        )
}

/// Migrates a process of `n1` to node `to` (1 is home). At a guest, also verifies that it runs there.
fn migrate_and_verify(lab: &Lab, part: LabProcess, to: usize) {
    let name = if to == 1 { "home" } else { lab.node(to).name() };
    migrate(lab, part.pid, name);
    if to != 1 {
        Stay::verify(part.outer_pid, lab.node(to), Work::Waits, WAIT_TIMEOUT).unwrap();
    }
}
