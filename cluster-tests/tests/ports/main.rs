//! Sockets that have the same path on every node.
//!
//! Programs run as ordinary users, two at a time where a scenario does not need the cluster for itself.
//!
//! Ordinarily the cases of a file are played together, natively and in three placements. With `HOMING_FULL=1` each is a test of its
//! own in all six, a million messages are sent, and the clients run whose packages only that installs.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod backlog;
mod cases;
mod clients;
mod faults;
mod flows;
mod ground;
mod names;
mod shares;
mod stalls;
mod users;
mod ways;

use std::ffi::OsString;
use std::process::{Command, ExitCode};

use cluster_tests::harness::Tests;
use cluster_tests::support::is_full;

fn main() -> ExitCode {
    let mut tests = Tests::new();
    for (feature, name, expected) in cases::EXAMPLES {
        tests = tests.on_namespaces(&format!("{feature}_the_example_{name}_goes_on_through_moves"), || {
            cases::example(name, expected)
        });
    }
    let tests = tests
        .on_namespaces("mo2_direct_ways_do_what_the_kernel_does", cases::play_ways)
        .on_namespaces("mo1_direct_ways_take_a_pipeline_past_its_home", ways::pipeline)
        .on_namespaces("direct_ways_lose_no_byte_by_cuts_deaths_and_outsiders", ways::faults)
        .on_namespaces("direct_ways_keep_their_bytes_ahead_of_a_slow_outsider", ways::slow_outsiders)
        .on_namespaces("direct_ways_let_a_server_outlast_a_silent_client", ways::server)
        .on_namespaces("the_manual_plays_as_printed", names::manual)
        .on_namespaces("m19_a_name_follows_its_socket", names::follow_their_sockets)
        .on_namespaces("no_node_speaks_for_root_or_a_system_user", names::system_users)
        .on_namespaces("m17_a_queue_ends_with_its_maker_or_outlives_him", names::lifetimes)
        .on_namespaces("am2_nobody_serves_under_the_name_of_another", names::owners)
        .on_namespaces("no_user_reaches_the_fifo_of_another", users::fifos_of_others)
        .on_namespaces("a_stopped_worker_delays_only_its_user", users::stopped_worker)
        .on_namespaces("each_user_has_a_share_of_the_names", users::shares_of_names)
        .on_namespaces("a_full_directory_affects_only_its_user", users::full_directory)
        .on_namespaces("no_accepted_connection_is_lost", backlog::nothing_accepted_is_lost)
        .on_namespaces("idle_connections_keep_no_other_user_out", backlog::idle_connections_keep_nobody_out)
        .on_namespaces("a_socket_replaced_by_rename_resets_nothing", backlog::replaced_by_rename)
        .on_namespaces("direct_ways_between_homes_end_with_an_error", ways::between_homes)
        .on_namespaces("a_lingering_socket_blocks_neither_agent_nor_relay", shares::lingering_sockets)
        .on_namespaces(
            "memfds_keep_holes_and_1024_datagram_clients_get_replies",
            shares::memfds_and_datagrams,
        )
        .on_namespaces("users_at_their_share_of_connections_leave_some_for_others", shares::connections)
        .on_namespaces("users_at_their_share_of_udp_ports_leave_some_for_others", shares::udp_ports)
        .on_namespaces("users_at_their_share_of_workers_leave_some_for_others", shares::workers)
        .on_namespaces("a_locked_pipe_stalls_no_other_user", stalls::locked_pipes)
        .on_namespaces("blocked_closes_stall_no_other_user", stalls::blocked_closes)
        .on_namespaces(
            "a_link_to_a_silent_file_system_stalls_no_other_user",
            stalls::link_to_a_silent_file_system,
        )
        .on_namespaces("users_do_not_see_the_programs_at_the_ports_of_others", shares::privacy)
        .on_namespaces("flows_of_every_kind_are_shown", flows::of_every_kind)
        .on_namespaces("what_cannot_cross_resets_and_is_told", faults::refusals)
        .on_namespaces("ma6_a_right_that_went_on_leaves_no_detour", faults::no_detour)
        .on_namespaces("m11_m12_numbers_arrive_through_moves_deaths_and_cuts", faults::numbers)
        .on_namespaces("rp1_calls_between_languages_with_few_descriptors", clients::calls)
        .on_namespaces("redis_cli_gets_all_or_an_error", || clients::all_or_an_error(&clients::REDIS))
        .on_namespaces("curl_gets_all_or_an_error", || clients::all_or_an_error(&clients::CURL));
    // Release 8a4a5a0 has no ports.
    let has_ports = |program: &OsString| {
        Command::new(program).args(["port", "--help"]).output().unwrap().status.success()
    };
    let tests = match std::env::var_os("HOMING_ANOTHER_VERSION").filter(has_ports) {
        Some(program) => tests.on_namespaces("ports_with_another_version", move || {
            names::with_another_version(program.as_ref())
        }),
        None => tests,
    };
    if !is_full() {
        return tests
            .on_namespaces("sockets_do_what_they_do_on_one_machine", || cases::play("sockets", ""))
            .on_namespaces("rights_do_what_they_do_on_one_machine", || cases::play("rights", ""))
            .on_namespaces("queues_are_exact_wherever_their_clients_are", || cases::play("queues", ""))
            .run();
    }
    cases::all()
        .into_iter()
        .fold(tests, |tests, (file, case)| {
            tests.on_namespaces(&case.clone(), move || cases::play(file, &case))
        })
        .on_namespaces("direct_ways_lose_no_byte_by_stalled_wardens", ways::stalled_wardens)
        .on_namespaces("rp1_stubs_in_rust_and_python", clients::stubs)
        .on_namespaces("psql_gets_all_or_an_error", || clients::all_or_an_error(&clients::PSQL))
        .on_namespaces("grpc_gets_all_or_an_error", || clients::all_or_an_error(&clients::GRPC))
        .run()
}
