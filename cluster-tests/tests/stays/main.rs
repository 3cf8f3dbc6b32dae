//! What a program sees of the world while it is away, what is left of a stay afterwards, and what cannot leave.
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
        .on_each_ground("python_gets_homes_answers", answers::python)
        .on_each_ground("a_shell_gets_homes_answers", answers::shell)
        .on_each_ground("a_server_comes_back_plain", plain::python)
        .on(Ground::Namespaces, "a_stay_outlives_its_threads", crowd::python)
        .on_each_ground("a_hostile_program_sees_nothing_of_its_guest", hostile::probes)
        .on(Ground::Namespaces, "a_hostile_program_makes_every_call", hostile::sweep)
        .on(Ground::Namespaces, "what_only_home_can_do_brings_a_program_home", homeward::needs)
        .on_each_ground("a_setuid_program_goes_on_at_home", refused::setuid)
        .on(Ground::Namespaces, "a_thousand_reasons_cut_nobody_off", refused::many_reasons)
        .on(Ground::Namespaces, "a_program_that_becomes_anothers_under_way_stays", refused::setuid_under_way)
        .on(Ground::Namespaces, "a_program_that_ties_itself_under_way_stays", refused::tied_under_way)
        .on(
            Ground::Namespaces,
            "a_program_that_writes_a_file_through_memory_is_refused",
            refused::mapped_file,
        )
        .on_each_ground("who_shares_memory_moves_together", shared::together)
        .on(Ground::Namespaces, "memory_is_shared_where_it_is_made", shared::made_away)
        .on(Ground::Namespaces, "who_opens_shared_memory_at_home_gets_what_is_in_it", shared::wanted_at_home)
        .on(Ground::Namespaces, "openers_of_other_users_do_not_hang", openers::other_users)
        .on(
            Ground::Namespaces,
            "openers_that_change_their_own_file_are_noticed",
            openers::changed_by_its_owner,
        )
        .on(Ground::Namespaces, "openers_in_two_families_both_come_home", openers::two_families)
        .on(Ground::Namespaces, "openers_do_not_bring_a_confined_program_home", openers::confined)
        .on(Ground::Namespaces, "read_only_memory_cannot_be_made_writable", read_only::mprotect)
        .on(Ground::Namespaces, "read_only_memory_is_not_taken_from_a_guest", read_only::changed_by_the_guest)
        .on(
            Ground::Namespaces,
            "read_only_file_is_not_memory_by_its_name",
            read_only::file_with_the_name_of_memory,
        )
        .on(Ground::Namespaces, "a_confined_program_uses_its_files_and_nothing_else", confined::files)
        .on(Ground::Namespaces, "a_confined_program_uses_what_is_open_and_nothing_else", confined::compute)
        .on(Ground::Namespaces, "fault_f41_a_baseline_opens_older_processors", baseline::older_processor)
        .on(Ground::Namespaces, "a_planted_secret_is_found_nowhere", secrets::planted)
        .run()
}

/// Moves a process of `n1` to node `to`, or home, and proves that it is there.
fn go(lab: &Lab, part: Part, to: usize) {
    let name = if to == 1 { "home" } else { lab.node(to).name() };
    migrate(lab, part.pid, name);
    if to != 1 {
        Stay::prove(part.outer_pid, lab.node(to), Work::Waits, PATIENCE).unwrap();
    }
}
