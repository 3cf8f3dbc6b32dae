//! Programs at the documented limits or with unusual memory layouts, and refusals that must happen before a migration
//! starts.

mod bodies;
mod kernel;
mod memory;
mod ports;
mod refusals;
mod sizes;
mod subject;

use cluster_tests::harness::Tests;
use cluster_tests::lab::Backend::{Machines, Namespaces};
use cluster_tests::lab::machines::{Kernel, Machine};
use cluster_tests::support::is_full;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = tests
        .on(
            Namespaces,
            "a_process_at_the_thread_limit_migrates",
            sizes::a_process_at_the_thread_limit_migrates,
        )
        .on(Namespaces, "threads_created_at_a_guest_come_home", sizes::threads_created_at_a_guest_come_home)
        .on(
            Namespaces,
            "hundreds_of_processes_migrate_together",
            sizes::hundreds_of_processes_migrate_together,
        )
        .on(
            Namespaces,
            "a_process_with_an_unlimited_stack_is_precopied_home",
            memory::a_process_with_an_unlimited_stack_is_precopied_home,
        )
        .on(
            Namespaces,
            "a_migration_step_does_not_time_out_while_memory_is_sent",
            memory::a_migration_step_does_not_time_out_while_memory_is_sent,
        )
        .on(Namespaces, "sparse_memory_stays_sparse", memory::sparse_memory_stays_sparse)
        .on(
            Namespaces,
            "the_monotonic_clock_does_not_step_back_after_home_has_slept",
            memory::the_monotonic_clock_does_not_step_back_after_home_has_slept,
        )
        .on(Namespaces, "a_body_has_no_uid_that_sssd_could_give_to_a_person", bodies::uid)
        .on(Namespaces, "reads_that_move_the_file_position_count_as_effects", bodies::effects)
        .on(Namespaces, "a_confined_program_cannot_map_a_file_that_is_written", bodies::confined_page)
        .on(Namespaces, "directories_of_ports_hold_the_documented_files_and_bytes", ports::directories)
        .on(Namespaces, "the_1025th_datagram_client_displaces_the_first", ports::datagram_clients)
        .on(Namespaces, "the_ports_of_a_node_serve_32_clients_of_a_user_and_256_in_all", ports::node_clients)
        .on(Namespaces, "a_long_path_is_refused_and_the_513th_port_displaces_none", ports::names)
        .on(Namespaces, "cpu_time_timers_are_refused_before_the_move", refusals::timers)
        .on(Namespaces, "filters_of_threads_are_refused_before_the_move", refusals::filters)
        .on(
            Namespaces,
            "a_move_that_fails_does_not_wait_for_the_clock_of_home",
            memory::clock_and_failed_moves,
        )
        .on(
            Namespaces,
            "only_one_migration_of_a_family_runs_at_a_time",
            refusals::only_one_migration_of_a_family_runs_at_a_time,
        )
        .on(
            Namespaces,
            "a_process_that_exits_during_a_move_is_reported_as_exited",
            refusals::a_process_that_exits_during_a_move_is_reported_as_exited,
        )
        .on(
            Namespaces,
            "a_move_from_a_guest_fails_if_the_process_ends_meanwhile",
            refusals::a_move_from_a_guest_fails_if_the_process_ends_meanwhile,
        );
    if !is_full() {
        return tests;
    }
    tests
        .on(
            Namespaces,
            "a_process_at_the_mapping_limit_migrates",
            sizes::a_process_at_the_mapping_limit_migrates,
        )
        .on(Namespaces, "a_user_who_pins_1024_processes_leaves_room_for_others", sizes::pins)
        .on(
            Machines(Machine::with_kernel(Kernel::ALL[1])),
            "debians_kernel_works_as_home_and_guest",
            kernel::debians_kernel_works_as_home_and_guest,
        )
}
