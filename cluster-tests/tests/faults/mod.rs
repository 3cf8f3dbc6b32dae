//! Fault injection while families are away or migrating, with one test for each fault of the fault matrix.
//!
//! Every test ends with one more migration and checks that nothing is left at the guests. By default the tests run a
//! few repetitions on namespaces, and one of them also runs in containers; `--endurance` runs everything on both.

mod addresses;
mod agent_failures;
mod bad_links;
mod busy_programs;
mod ca_rotation;
mod clocks;
mod concurrent_commands;
mod corruption;
mod during_migration;
pub(crate) mod exhaustion;
mod fixture;
mod guest_signals;
mod identity;
mod idle;
mod kill_case;
mod members;
mod network;
mod paths;
mod power_loss;
mod pressure;
mod recovery;
mod service;
mod shutdown;
mod storm;
mod upgrade;
mod warden_failures;

use cluster_tests::harness::Tests;
use cluster_tests::lab::Backend;
use cluster_tests::support::{is_endurance, on_backends};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = recovery::add_tests(tests);
    let tests = tests.on(
        Backend::Namespaces,
        "a_guest_that_runs_out_of_memory_sends_programs_home",
        exhaustion::a_guest_that_runs_out_of_memory_sends_programs_home,
    );
    let tests = tests.on(
        Backend::Namespaces,
        "an_idle_program_comes_home_when_others_fill_its_guest",
        exhaustion::an_idle_program_comes_home_when_others_fill_its_guest,
    );
    let tests = [
        (
            "a_program_survives_its_home_agent",
            agent_failures::a_program_survives_its_home_agent as fn(Backend),
        ),
        ("a_program_survives_its_guest_agent", agent_failures::a_program_survives_its_guest_agent),
        (
            "calls_in_flight_run_once_when_the_guest_agent_dies",
            agent_failures::calls_in_flight_run_once_when_the_guest_agent_dies,
        ),
        ("a_program_survives_the_raft_leader", members::a_program_survives_the_raft_leader),
        (
            "recovers_when_the_source_dies_during_precopy",
            during_migration::recovers_when_the_source_dies_during_precopy,
        ),
        (
            "recovers_when_the_target_dies_during_precopy",
            during_migration::recovers_when_the_target_dies_during_precopy,
        ),
        (
            "recovers_when_the_source_dies_after_the_freeze",
            during_migration::recovers_when_the_source_dies_after_the_freeze,
        ),
        (
            "recovers_when_the_target_dies_before_the_commit",
            during_migration::recovers_when_the_target_dies_before_the_commit,
        ),
        (
            "recovers_when_the_target_dies_after_the_commit",
            during_migration::recovers_when_the_target_dies_after_the_commit,
        ),
        (
            "recovers_when_home_dies_at_each_migration_step",
            during_migration::recovers_when_home_dies_at_each_migration_step,
        ),
        (
            "a_job_fails_promptly_when_its_guest_warden_dies",
            warden_failures::a_job_fails_promptly_when_its_guest_warden_dies,
        ),
        (
            "the_body_is_killed_when_its_home_warden_dies",
            warden_failures::the_body_is_killed_when_its_home_warden_dies,
        ),
        (
            "a_program_survives_the_death_of_all_agents",
            agent_failures::a_program_survives_the_death_of_all_agents,
        ),
        (
            "a_stopped_agent_does_not_affect_programs",
            agent_failures::a_stopped_agent_does_not_affect_programs,
        ),
        ("programs_run_and_migrate_without_a_quorum", members::programs_run_and_migrate_without_a_quorum),
        (
            "a_computing_job_fails_when_its_guest_loses_power",
            power_loss::a_computing_job_fails_when_its_guest_loses_power,
        ),
        (
            "calls_are_not_repeated_when_a_guest_loses_power",
            power_loss::calls_are_not_repeated_when_a_guest_loses_power,
        ),
        (
            "an_oom_kill_at_the_guest_hits_only_the_offender",
            exhaustion::an_oom_kill_at_the_guest_hits_only_the_offender,
        ),
        (
            "a_signal_from_the_guest_machine_is_a_loss",
            guest_signals::a_signal_from_the_guest_machine_is_a_loss,
        ),
        ("only_a_shutdown_of_the_machine_evicts", shutdown::only_a_shutdown_of_the_machine_evicts),
        ("a_fork_bomb_is_contained_at_the_guest", exhaustion::a_fork_bomb_is_contained_at_the_guest),
        (
            "a_program_stays_when_the_target_runs_out_of_memory",
            pressure::a_program_stays_when_the_target_runs_out_of_memory,
        ),
        ("bodies_are_killed_when_home_loses_power", power_loss::bodies_are_killed_when_home_loses_power),
        ("stale_bodies_are_killed_when_home_reboots", power_loss::stale_bodies_are_killed_when_home_reboots),
        ("programs_survive_a_full_disk_at_home", members::programs_survive_a_full_disk_at_home),
        (
            "an_agent_at_its_resource_limits_refuses_new_programs",
            pressure::an_agent_at_its_resource_limits_refuses_new_programs,
        ),
        ("a_cpu_starved_agent_is_not_declared_lost", pressure::a_cpu_starved_agent_is_not_declared_lost),
        (
            "a_target_that_lacks_a_cpu_feature_is_refused",
            busy_programs::a_target_that_lacks_a_cpu_feature_is_refused,
        ),
        ("memory_corrupted_in_transit_is_sent_again", corruption::memory_corrupted_in_transit_is_sent_again),
        (
            "concurrent_moves_and_kills_are_resolved_safely",
            concurrent_commands::concurrent_moves_and_kills_are_resolved_safely,
        ),
        (
            "revoking_a_node_terminates_the_jobs_running_there",
            members::revoking_a_node_terminates_the_jobs_running_there,
        ),
        ("a_clone_of_a_running_node_is_rejected", identity::a_clone_of_a_running_node_is_rejected),
        (
            "ca_rotation_keeps_all_nodes_and_revokes_the_old_ca",
            ca_rotation::ca_rotation_keeps_all_nodes_and_revokes_the_old_ca,
        ),
        (
            "programs_survive_a_storm_of_moves_and_agent_kills",
            storm::programs_survive_a_storm_of_moves_and_agent_kills,
        ),
        ("a_rolling_upgrade_does_not_affect_programs", upgrade::a_rolling_upgrade_does_not_affect_programs),
        (
            "programs_survive_a_service_restart_with_kill_mode_process",
            service::programs_survive_a_service_restart_with_kill_mode_process,
        ),
        (
            "programs_survive_a_service_restart_with_kill_mode_control_group",
            service::programs_survive_a_service_restart_with_kill_mode_control_group,
        ),
    ]
    .into_iter()
    .fold(tests, |tests, (name, run)| add(tests, &[], name, run));
    let tests = add(
        tests,
        SHIM_TOOLS,
        "migration_survives_reordered_and_corrupted_datagrams",
        bad_links::migration_survives_reordered_and_corrupted_datagrams,
    );
    let tests = add(
        tests,
        RATE_LIMIT_TOOLS,
        "a_slow_link_does_not_freeze_a_program_for_long",
        bad_links::a_slow_link_does_not_freeze_a_program_for_long,
    );
    let tests =
        add(tests, RATE_LIMIT_TOOLS, "a_drain_accepts_a_long_pause", bad_links::a_drain_accepts_a_long_pause);
    let tests = add(
        tests,
        MTU_TOOLS,
        "large_calls_survive_a_drop_in_path_mtu",
        bad_links::large_calls_survive_a_drop_in_path_mtu,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "a_family_survives_an_address_change_at_the_guest",
        paths::a_family_survives_an_address_change_at_the_guest,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "a_family_survives_an_address_change_at_home",
        paths::a_family_survives_an_address_change_at_home,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "a_family_survives_address_changes_at_both_ends",
        paths::a_family_survives_address_changes_at_both_ends,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "an_agent_waits_until_its_address_is_assigned",
        addresses::an_agent_waits_until_its_address_is_assigned,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "join_rejects_unusable_listen_addresses",
        addresses::join_rejects_unusable_listen_addresses,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "dual_stack_and_ipv6_only_nodes_work_together",
        addresses::dual_stack_and_ipv6_only_nodes_work_together,
    );
    let tests = add(
        tests,
        ADDRESS_TOOLS,
        "a_node_in_two_networks_migrates_to_both",
        addresses::a_node_in_two_networks_migrates_to_both,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "a_node_works_behind_nat_with_port_forwarding",
        addresses::a_node_works_behind_nat_with_port_forwarding,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "blocked_warden_udp_ports_are_diagnosed",
        addresses::blocked_warden_udp_ports_are_diagnosed,
    );
    let tests = add(
        tests,
        MTU_TOOLS,
        "a_family_survives_nat_rebinding_at_home",
        paths::a_family_survives_nat_rebinding_at_home,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "wardens_tolerate_one_way_loss_within_the_lease",
        paths::wardens_tolerate_one_way_loss_within_the_lease,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "a_family_waits_out_a_link_outage",
        network::a_family_waits_out_a_link_outage,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "an_outage_longer_than_the_lease_terminates_the_job",
        network::an_outage_longer_than_the_lease_terminates_the_job,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "a_family_waits_out_a_one_way_outage",
        network::a_family_waits_out_a_one_way_outage,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "a_loop_that_polls_a_file_waits_out_a_link_outage",
        network::a_loop_that_polls_a_file_waits_out_a_link_outage,
    );
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "a_family_survives_a_flapping_link",
        network::a_family_survives_a_flapping_link,
    );
    let tests =
        add(tests, FIREWALL_TOOLS, "migration_survives_packet_loss", network::migration_survives_packet_loss);
    let tests = add(
        tests,
        FIREWALL_TOOLS,
        "a_move_between_partitioned_guests_fails_safely",
        network::a_move_between_partitioned_guests_fails_safely,
    );
    let tests = add(
        tests,
        CLOCK_TOOLS,
        "no_program_migrates_to_another_time",
        clocks::no_program_migrates_to_another_time,
    );
    let tests = add(
        tests,
        CLOCK_TOOLS,
        "wall_clock_jumps_do_not_affect_programs",
        clocks::wall_clock_jumps_do_not_affect_programs,
    );
    let tests = add(
        tests,
        CLOCK_TOOLS,
        "expiring_certificates_are_renewed",
        clocks::expiring_certificates_are_renewed,
    );
    let tests = add(
        tests,
        CLOCK_TOOLS,
        "leases_are_safe_despite_clock_drift",
        clocks::leases_are_safe_despite_clock_drift,
    );
    let tests = add(
        tests,
        COMPILER_TOOLS,
        "fork_clone_and_exec_work_during_migration",
        busy_programs::fork_clone_and_exec_work_during_migration,
    );
    let tests = add(
        tests,
        COMPILER_TOOLS,
        "a_signal_flood_is_delivered_during_migration",
        busy_programs::a_signal_flood_is_delivered_during_migration,
    );
    add(
        tests,
        &["perl"],
        "an_idle_family_wakes_no_warden_until_it_runs",
        idle::an_idle_family_wakes_no_warden_until_it_runs,
    )
}

/// Registers a test for namespaces, and also for containers if it is [`IN_CONTAINERS`] or this is an endurance run.
fn add(tests: Tests, tools: &[&str], name: &str, run: fn(Backend)) -> Tests {
    let tests = on_backends(tests, tools, name, run);
    let is_chosen = name == IN_CONTAINERS;
    if is_chosen && !is_endurance() {
        tests.on_if_installed(tools, Backend::Containers, name, run)
    } else {
        tests
    }
}

/// The test that also runs in containers by default. It covers migrations and the death of an agent and of a warden.
const IN_CONTAINERS: &str = "recovers_when_the_target_dies_before_the_commit";

/// Tools needed to drop datagrams.
const FIREWALL_TOOLS: &[&str] = &["nft"];

/// Tools needed to insert a packet-mangling program between a node and its interface.
const SHIM_TOOLS: &[&str] = &["ip", "nft", "python3"];

/// Tools needed to limit a link's bandwidth.
const RATE_LIMIT_TOOLS: &[&str] = &["tc"];

/// Tools needed to change a link's MTU or to emulate NAT.
const MTU_TOOLS: &[&str] = &["ip", "nft", "python3"];

/// Tools needed to change a node's address.
const ADDRESS_TOOLS: &[&str] = &["ip"];

/// Tools needed to compile the library that fakes the clocks of agents and wardens, and to cut links.
const CLOCK_TOOLS: &[&str] = &["gcc", "nft"];

/// Tools needed to compile test programs.
const COMPILER_TOOLS: &[&str] = &["gcc"];
