//! Fault injection while families are away or migrating, with one test for each fault of the fault matrix.
//!
//! Every test ends with one more migration and checks that nothing is left at the guests. By default the tests run a
//! few repetitions on namespaces, and twelve of them also run in containers; `HOMING_FULL=1` runs everything on both.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod addresses;
mod alone;
mod authority;
mod case;
mod clocks;
mod crowd;
mod damage;
mod greed;
mod identity;
mod killed;
mod lines;
mod lost;
mod machines;
mod members;
mod network;
mod orders;
mod paths;
mod pressure;
mod service;
mod storm;
mod strike;
mod upgrade;

use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::lab::Ground;
use cluster_tests::support::{is_full, on_grounds};

fn main() -> ExitCode {
    let tests = Tests::new();
    let tests = [
        ("a_program_survives_its_home_agent", alone::the_home_agent as fn(Ground)),
        ("a_program_survives_its_guest_agent", alone::the_guest_agent),
        ("calls_in_flight_run_once_when_the_guest_agent_dies", alone::the_guest_agent_with_calls_in_flight),
        ("a_program_survives_the_raft_leader", members::the_leader),
        ("recovers_when_the_source_dies_during_precopy", killed::the_source_while_it_runs),
        ("recovers_when_the_target_dies_during_precopy", killed::the_destination_while_it_runs),
        ("recovers_when_the_source_dies_after_the_freeze", killed::the_source_after_the_stop),
        ("recovers_when_the_target_dies_before_the_commit", killed::the_destination_before_the_commit),
        ("recovers_when_the_target_dies_after_the_commit", killed::the_destination_after_the_commit),
        ("recovers_when_home_dies_at_each_migration_step", killed::home_at_each_step),
        ("a_job_fails_promptly_when_its_guest_warden_dies", lost::a_guest_warden),
        ("the_body_is_killed_when_its_home_warden_dies", lost::a_home_warden),
        ("a_program_survives_the_death_of_all_agents", alone::every_agent),
        ("a_stopped_agent_does_not_affect_programs", alone::an_agent_that_stands_still),
        ("programs_run_and_migrate_without_a_quorum", members::no_majority),
        ("a_computing_job_fails_when_its_guest_loses_power", machines::a_guest_that_computes),
        ("calls_are_not_repeated_when_a_guest_loses_power", machines::a_guest_that_calls),
        ("an_oom_kill_at_the_guest_hits_only_the_offender", greed::memory),
        ("a_fork_bomb_is_contained_at_the_guest", greed::processes),
        ("a_program_stays_when_the_target_runs_out_of_memory", pressure::a_destination_out_of_memory),
        ("bodies_are_killed_when_home_loses_power", machines::home),
        ("stale_bodies_are_killed_when_home_reboots", machines::home_that_comes_back),
        ("programs_survive_a_full_disk_at_home", members::a_full_disk),
        ("an_agent_at_its_resource_limits_refuses_new_programs", pressure::an_agent_at_its_limits),
        ("a_cpu_starved_agent_is_not_declared_lost", pressure::an_agent_that_starves),
        ("a_target_that_lacks_a_cpu_feature_is_refused", crowd::a_processor_that_lacks_something),
        ("memory_corrupted_in_transit_is_sent_again", damage::memory_damaged_on_its_way),
        ("concurrent_moves_and_kills_are_resolved_safely", orders::orders_that_cross),
        ("revoking_a_node_terminates_the_jobs_running_there", members::a_node_that_is_removed),
        ("a_clone_of_a_running_node_is_rejected", identity::a_copied_disk),
        ("ca_rotation_keeps_all_nodes_and_revokes_the_old_ca", authority::another_authority),
        ("programs_survive_a_storm_of_moves_and_agent_kills", storm::programs_and_agents),
        ("a_rolling_upgrade_does_not_affect_programs", upgrade::node_by_node),
        ("programs_survive_a_service_restart_with_kill_mode_process", service::by_its_unit),
        ("programs_survive_a_service_restart_with_kill_mode_control_group", service::by_its_whole_group),
    ]
    .into_iter()
    .fold(tests, |tests, (name, run)| add(tests, &[], name, run));
    let tests = add(tests, SHIM, "migration_survives_reordered_and_corrupted_datagrams", lines::datagrams_out_of_order);
    let tests = add(tests, SLOW, "a_slow_link_does_not_freeze_a_program_for_long", lines::a_slow_line);
    let tests = add(tests, NARROW, "large_calls_survive_a_drop_in_path_mtu", lines::a_narrow_line);
    let tests = add(tests, IP, "a_family_survives_an_address_change_at_the_guest", paths::another_address_at_the_guest);
    let tests = add(tests, IP, "a_family_survives_an_address_change_at_home", paths::another_address_at_home);
    let tests = add(tests, IP, "a_family_survives_address_changes_at_both_ends", paths::other_addresses_at_both_ends);
    let tests = add(tests, IP, "an_agent_waits_until_its_address_is_assigned", addresses::an_address_that_comes_late);
    let tests = add(tests, IP, "join_rejects_unusable_listen_addresses", addresses::addresses_of_no_use);
    let tests = add(tests, IP, "dual_stack_and_ipv6_only_nodes_work_together", addresses::two_kinds_of_addresses);
    let tests = add(tests, IP, "a_node_in_two_networks_migrates_to_both", addresses::two_networks);
    let tests = add(tests, NFT, "a_node_works_behind_nat_with_port_forwarding", addresses::a_router_that_forwards);
    let tests = add(tests, NFT, "blocked_warden_udp_ports_are_diagnosed", addresses::the_agents_port_alone);
    let tests = add(tests, NARROW, "a_family_survives_nat_rebinding_at_home", paths::a_router_before_home);
    let tests = add(tests, NFT, "wardens_tolerate_one_way_loss_within_the_lease", paths::a_guest_that_hears_nothing);
    let tests = add(tests, NFT, "a_family_waits_out_a_link_outage", network::a_cut_link);
    let tests =
        add(tests, NFT, "an_outage_longer_than_the_lease_terminates_the_job", network::a_cut_longer_than_the_lease);
    let tests =
        add(tests, NFT, "a_family_waits_out_a_one_way_outage", network::a_link_cut_in_one_direction);
    let tests = add(tests, NFT, "a_family_survives_a_flapping_link", network::a_flapping_link);
    let tests = add(tests, NFT, "migration_survives_packet_loss", network::lost_datagrams);
    let tests = add(tests, NFT, "a_move_between_partitioned_guests_fails_safely", network::two_guests_cut_off);
    let tests = add(tests, CLOCKS, "wall_clock_jumps_do_not_affect_programs", clocks::a_date_that_jumps);
    let tests = add(tests, CLOCKS, "expiring_certificates_are_renewed", clocks::certificates_that_end);
    let tests =
        add(tests, CLOCKS, "leases_are_safe_despite_clock_drift", clocks::a_clock_that_is_fast_or_slow);
    let tests = add(
        tests,
        GCC,
        "fork_clone_and_exec_work_during_migration",
        crowd::births_during_moves,
    );
    let tests = add(tests, GCC, "a_signal_flood_is_delivered_during_migration", crowd::a_storm_of_signals);
    tests.run()
}

/// Registers a test for namespaces, and also for containers if it is in [`IN_CONTAINERS`] or this is a full run.
fn add(tests: Tests, needs: &[&str], name: &str, run: fn(Ground)) -> Tests {
    let tests = on_grounds(tests, needs, name, run);
    let is_chosen = IN_CONTAINERS.iter().any(|fault| name.contains(fault));
    if is_chosen && !is_full() { tests.on_with(needs, Ground::Containers, name, run) } else { tests }
}

/// Tests that also run in containers by default. They cover agents, wardens, links, memory and concurrent commands; a
/// container cannot be powered off.
const IN_CONTAINERS: [&str; 12] =
    ["a_program_survives_its_home_agent", "calls_in_flight_run_once_when_the_guest_agent_dies", "recovers_when_the_target_dies_during_precopy", "recovers_when_the_target_dies_before_the_commit", "recovers_when_home_dies_at_each_migration_step", "a_job_fails_promptly_when_its_guest_warden_dies", "a_program_survives_the_death_of_all_agents", "a_family_waits_out_a_link_outage", "a_family_waits_out_a_one_way_outage", "a_move_between_partitioned_guests_fails_safely", "memory_corrupted_in_transit_is_sent_again", "concurrent_moves_and_kills_are_resolved_safely"];

/// Tools needed to drop datagrams.
const NFT: &[&str] = &["nft"];

/// Tools needed to insert a packet-mangling program between a node and its interface.
const SHIM: &[&str] = &["ip", "nft", "python3"];

/// Tools needed to limit a link's bandwidth.
const SLOW: &[&str] = &["tc"];

/// Tools needed to change a link's MTU or to emulate NAT.
const NARROW: &[&str] = &["ip", "nft", "python3"];

/// Tools needed to change a node's address.
const IP: &[&str] = &["ip"];

/// Tools needed to compile the library that fakes the clocks of agents and wardens, and to cut links.
const CLOCKS: &[&str] = &["gcc", "nft"];

/// Tools needed to compile test programs.
const GCC: &[&str] = &["gcc"];
