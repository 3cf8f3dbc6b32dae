//! Tests of ports: Unix sockets that have the same path on every node.
//!
//! Programs run as ordinary users, two at a time where a scenario does not need the cluster for itself.
//!
//! By default the cases of a file run together, natively and in three placements. With `--full` each case is its
//! own test and runs in all six placements, a million messages are sent, and clients from additional packages are
//! tested too.

mod backlog;
mod cases;
mod channels;
mod clients;
mod dashboard;
mod faults;
mod flows;
mod helpers;
mod names;
mod quotas;
mod stalls;
mod upgrade;
mod users;

use cluster_tests::harness::{Tests, another_version};
use cluster_tests::lab::Backend;
use cluster_tests::support::is_full;

pub(crate) fn add_tests(mut tests: Tests) -> Tests {
    for (feature, name, expected) in cases::EXAMPLES {
        tests = tests.on_namespaces(&format!("{name}_example_with_{feature}_survives_migration"), || {
            cases::check_example(name, expected)
        });
    }
    let tests = tests
        .on_namespaces(
            "direct_channels_behave_like_kernel_pipes_and_sockets",
            cases::direct_channels_behave_like_kernel_pipes_and_sockets,
        )
        .on_namespaces(
            "direct_channels_let_a_pipeline_bypass_home",
            channels::direct_channels_let_a_pipeline_bypass_home,
        )
        .on_namespaces(
            "direct_channels_lose_no_data_on_outages_kills_or_outside_writes",
            channels::direct_channels_lose_no_data_on_outages_kills_or_outside_writes,
        )
        .on_namespaces(
            "a_transfer_outlasts_its_direct_channel",
            channels::a_transfer_outlasts_its_direct_channel,
        )
        .on_namespaces("direct_ways_keep_their_bytes_ahead_of_a_slow_outsider", channels::slow_outsiders)
        .on_namespaces(
            "a_server_with_direct_channels_survives_an_unreachable_client",
            channels::a_server_with_direct_channels_survives_an_unreachable_client,
        )
        .on_namespaces(
            "the_manuals_examples_print_what_it_shows",
            names::the_manuals_examples_print_what_it_shows,
        )
        .on_namespaces(
            "a_port_name_tracks_the_state_of_its_socket",
            names::a_port_name_tracks_the_state_of_its_socket,
        )
        .on_namespaces(
            "remote_clients_cannot_act_as_root_or_system_users",
            names::remote_clients_cannot_act_as_root_or_system_users,
        )
        .on_namespaces(
            "a_queue_exits_with_its_creator_unless_kept",
            names::a_queue_exits_with_its_creator_unless_kept,
        )
        .on_namespaces(
            "a_user_cannot_serve_under_another_users_name",
            names::a_user_cannot_serve_under_another_users_name,
        )
        .on_namespaces(
            "a_user_cannot_reach_another_users_fifo",
            users::a_user_cannot_reach_another_users_fifo,
        )
        .on_namespaces(
            "a_stopped_port_worker_delays_only_its_user",
            users::a_stopped_port_worker_delays_only_its_user,
        )
        .on_namespaces("each_user_has_a_quota_of_port_names", users::each_user_has_a_quota_of_port_names)
        .on_namespaces(
            "a_full_port_directory_affects_only_its_user",
            users::a_full_port_directory_affects_only_its_user,
        )
        .on_namespaces("no_accepted_connection_is_lost", backlog::no_accepted_connection_is_lost)
        .on_namespaces(
            "idle_connections_do_not_lock_out_other_users",
            backlog::idle_connections_do_not_lock_out_other_users,
        )
        .on_namespaces(
            "replacing_a_socket_by_rename_resets_no_connection",
            backlog::replacing_a_socket_by_rename_resets_no_connection,
        )
        .on_namespaces(
            "a_direct_channel_between_homes_is_reset_when_a_relay_dies",
            channels::a_direct_channel_between_homes_is_reset_when_a_relay_dies,
        )
        .on_namespaces(
            "a_lingering_socket_blocks_neither_agent_nor_relay",
            quotas::a_lingering_socket_blocks_neither_agent_nor_relay,
        )
        .on_namespaces(
            "memfds_stay_sparse_and_1024_datagram_clients_get_replies",
            quotas::memfds_stay_sparse_and_1024_datagram_clients_get_replies,
        )
        .on_namespaces(
            "connection_quotas_leave_capacity_for_other_users",
            quotas::connection_quotas_leave_capacity_for_other_users,
        )
        .on_namespaces(
            "udp_port_quotas_leave_capacity_for_other_users",
            quotas::udp_port_quotas_leave_capacity_for_other_users,
        )
        .on_namespaces("users_at_their_share_of_workers_leave_some_for_others", quotas::workers)
        .on_namespaces("a_locked_pipe_stalls_no_other_user", stalls::locked_pipes)
        .on_namespaces("blocked_closes_stall_no_other_user", stalls::blocked_closes)
        .on_namespaces(
            "a_link_to_a_silent_file_system_stalls_no_other_user",
            stalls::link_to_a_silent_file_system,
        )
        .on_namespaces(
            "users_cannot_see_other_users_programs_on_a_port",
            quotas::users_cannot_see_other_users_programs_on_a_port,
        )
        .on_namespaces("flows_of_every_kind_are_shown", flows::flows_of_every_kind_are_shown)
        .on_namespaces("the_dashboard_shows_and_controls_a_cluster", dashboard::shows_and_controls_a_cluster)
        .on_namespaces(
            "unsupported_messages_reset_the_connection_and_are_logged",
            faults::unsupported_messages_reset_the_connection_and_are_logged,
        )
        .on_namespaces(
            "out_of_band_data_resets_the_connection",
            faults::out_of_band_data_resets_the_connection,
        )
        .on_namespaces(
            "a_passed_connection_bypasses_the_node_that_passed_it",
            faults::a_passed_connection_bypasses_the_node_that_passed_it,
        )
        .on_namespaces(
            "messages_arrive_despite_migrations_agent_kills_and_outages",
            faults::messages_arrive_despite_migrations_agent_kills_and_outages,
        )
        .on_namespaces(
            "calls_work_across_languages_with_a_low_descriptor_limit",
            clients::calls_work_across_languages_with_a_low_descriptor_limit,
        )
        .on_namespaces("redis_cli_gets_a_full_reply_or_an_error", || {
            clients::assert_full_reply_or_error(&clients::REDIS)
        })
        .on_namespaces("curl_gets_a_full_reply_or_an_error", || {
            clients::assert_full_reply_or_error(&clients::CURL)
        });
    let tests = match std::env::var_os("HOMING_WRITE_DOCS") {
        Some(_) => tests.on_namespaces("write_readme_picture", dashboard::write_readme_picture),
        None => tests,
    };
    let name = "an_upgrade_from_another_version_loses_nothing";
    let mut tests = tests.with_another_version(Backend::Namespaces, name, upgrade::node_by_node);
    if another_version().is_none_or(|release| upgrade::has_ports(&release)) {
        tests = tests.with_another_version(
            Backend::Namespaces,
            "ports_work_with_another_version",
            names::with_another_version,
        );
    }
    let tests = tests
        .on_namespaces("sockets_behave_as_on_one_machine", || cases::run_cases("sockets", ""))
        .on_namespaces("passed_descriptors_behave_as_on_one_machine", || cases::run_cases("rights", ""))
        .on_namespaces("queues_behave_the_same_wherever_their_clients_run", || {
            cases::run_cases("queues", "")
        });
    if !is_full() {
        return tests;
    }
    cases::all()
        .into_iter()
        .fold(tests, |tests, (file, case)| {
            tests.on_namespaces(&case.clone(), move || cases::run_cases(file, &case))
        })
        .on_namespaces("direct_ways_lose_no_byte_by_stalled_wardens", channels::stalled_wardens)
        .on_namespaces(
            "grpc_stubs_in_rust_and_python_interoperate",
            clients::grpc_stubs_in_rust_and_python_interoperate,
        )
        .on_namespaces("psql_gets_a_full_reply_or_an_error", || {
            clients::assert_full_reply_or_error(&clients::PSQL)
        })
        .on_namespaces("grpc_gets_a_full_reply_or_an_error", || {
            clients::assert_full_reply_or_error(&clients::GRPC)
        })
}
