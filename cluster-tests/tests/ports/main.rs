//! Sockets that have the same path on every node.
//!
//! Ordinarily the cases are played natively and in three placements. With `HOMING_FULL=1` in all six, with a million messages,
//! and with the clients whose packages only that installs.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod cases;
mod clients;
mod faults;
mod flows;
mod ground;
mod names;

use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::support::is_full;

fn main() -> ExitCode {
    let tests = Tests::new()
        .on_namespaces("sockets_do_what_they_do_on_one_machine", || cases::play("sockets"))
        .on_namespaces("rights_do_what_they_do_on_one_machine", || cases::play("rights"))
        .on_namespaces("queues_are_exact_wherever_their_clients_are", || cases::play("queues"))
        .on_namespaces("the_examples_go_on_through_a_move_of_each_end", cases::examples)
        .on_namespaces("the_manual_plays_as_printed", names::manual)
        .on_namespaces("m19_a_name_follows_its_socket", names::follow_their_sockets)
        .on_namespaces("no_node_speaks_for_root_or_a_system_user", names::system_users)
        .on_namespaces("flows_of_every_kind_are_shown", flows::of_every_kind)
        .on_namespaces("what_cannot_cross_resets_and_is_told", faults::refusals)
        .on_namespaces("ma6_a_right_that_went_on_leaves_no_detour", faults::no_detour)
        .on_namespaces("m11_m12_numbers_arrive_through_moves_deaths_and_cuts", faults::numbers)
        .on_namespaces("rp1_calls_between_languages_with_few_descriptors", clients::calls)
        .on_namespaces("redis_cli_gets_all_or_an_error", || clients::all_or_an_error(&clients::REDIS))
        .on_namespaces("curl_gets_all_or_an_error", || clients::all_or_an_error(&clients::CURL));
    if !is_full() {
        return tests.run();
    }
    tests
        .on_namespaces("psql_gets_all_or_an_error", || clients::all_or_an_error(&clients::PSQL))
        .on_namespaces("grpc_gets_all_or_an_error", || clients::all_or_an_error(&clients::GRPC))
        .run()
}
