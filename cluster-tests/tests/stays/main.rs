//! What a program can see while it is away, what state it has after coming home, and what cannot migrate.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod answers;
mod baseline;
mod confined;
mod crowd;
mod homeward;
mod hostile;
mod openers;
mod plain;
mod read_only;
mod refused;
mod secrets;
mod shared;

use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Ground, Lab, Part, Stay, Work};
use cluster_tests::support::{PATIENCE, migrate};

fn main() -> ExitCode {
    Tests::new()
        .on_each_ground("python_sees_its_home_while_away", answers::python)
        .on_each_ground("a_shell_sees_its_home_while_away", answers::shell)
        .on_each_ground("a_server_is_unchanged_after_coming_home", plain::python)
        .on(Ground::Namespaces, "exited_threads_release_their_streams", crowd::python)
        .on_each_ground("a_hostile_program_sees_nothing_of_its_guest", hostile::probes)
        .on(Ground::Namespaces, "no_system_call_harms_the_guest", hostile::sweep)
        .on(Ground::Namespaces, "home_only_system_calls_bring_a_program_home", homeward::needs)
        .on_each_ground("executing_a_setuid_program_brings_a_process_home", refused::setuid)
        .on(Ground::Namespaces, "a_thousand_refusal_reasons_break_no_connection", refused::many_reasons)
        .on(Ground::Namespaces, "a_setuid_exec_during_migration_aborts_the_move", refused::setuid_under_way)
        .on(Ground::Namespaces, "a_filter_or_cpu_limit_set_during_migration_aborts_the_move", refused::tied_under_way)
        .on(
            Ground::Namespaces,
            "a_program_with_a_shared_writable_file_mapping_is_refused",
            refused::mapped_file,
        )
        .on_each_ground("processes_that_share_memory_migrate_together", shared::together)
        .on(Ground::Namespaces, "shared_memory_created_at_a_guest_works_there", shared::made_away)
        .on(Ground::Namespaces, "opening_shared_memory_at_home_returns_its_current_content", shared::wanted_at_home)
        .on(Ground::Namespaces, "other_users_do_not_hang_when_opening_a_mapped_file", openers::other_users)
        .on(
            Ground::Namespaces,
            "a_change_to_another_users_mapped_file_is_detected",
            openers::changed_by_its_owner,
        )
        .on(Ground::Namespaces, "two_families_that_write_one_mapped_file_both_come_home", openers::two_families)
        .on(Ground::Namespaces, "opening_a_mapped_file_does_not_recall_a_confined_program", openers::confined)
        .on(Ground::Namespaces, "read_only_memory_cannot_be_made_writable", read_only::mprotect)
        .on(Ground::Namespaces, "home_ignores_a_guests_changes_to_read_only_memory", read_only::changed_by_the_guest)
        .on(
            Ground::Namespaces,
            "a_regular_file_under_dev_shm_is_not_treated_as_shared_memory",
            read_only::file_with_the_name_of_memory,
        )
        .on(Ground::Namespaces, "a_confined_program_can_use_only_its_own_files", confined::files)
        .on(Ground::Namespaces, "a_confined_program_can_use_only_its_open_descriptors", confined::compute)
        .on(Ground::Namespaces, "a_cpu_baseline_allows_migration_to_older_cpus", baseline::older_processor)
        .on(Ground::Namespaces, "a_programs_secrets_appear_in_no_log_or_output", secrets::planted)
        .run()
}

/// Migrates a process of `n1` to node `to` (1 is home). At a guest, also verifies that it runs there.
fn go(lab: &Lab, part: Part, to: usize) {
    let name = if to == 1 { "home" } else { lab.node(to).name() };
    migrate(lab, part.pid, name);
    if to != 1 {
        Stay::prove(part.outer_pid, lab.node(to), Work::Waits, PATIENCE).unwrap();
    }
}
