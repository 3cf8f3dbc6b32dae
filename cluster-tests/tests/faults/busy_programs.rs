//! Programs that are hard to migrate because their state changes constantly, and targets that lack CPU features.

use std::time::Duration;

use cluster_tests::check::{Destination, Expectations, Scenario, check};
use cluster_tests::lab::{Backend, Lab, Program, Work};
use cluster_tests::programs::GuestProgram;
use cluster_tests::support::{
    is_endurance, is_full, location_and_state, migrate, repetitions, restart_agents, try_to_migrate,
};
use tempfile::TempDir;

use super::fixture::{Ledger, cluster};
use super::power_loss::assert_cluster_still_works;

/// Forks, thread creations and execs during a migration are neither lost nor duplicated.
pub(crate) fn fork_clone_and_exec_work_during_migration(backend: Backend) {
    let lab = cluster(backend, 3);
    for (program, short, long) in [
        (GuestProgram::Forks, "80", "3000"),
        (GuestProgram::Execs, "30", "1500"),
        (GuestProgram::Churn, "4", "60"),
    ] {
        let length = if is_endurance() { long } else { short };
        let moves = check_under_migration(&lab, program, length, repetitions(2, 100));
        assert!(moves >= 3, "{}: only {moves} migrations", program.name());
    }
    assert_cluster_still_works(&lab);
}

/// A program receives 10,000 standard and real-time signals per second while it is migrated.
pub(crate) fn a_signal_flood_is_delivered_during_migration(backend: Backend) {
    let lab = cluster(backend, 3);
    // On a busy machine the signals are faster than a round trip, so the program comes home after fewer migrations.
    let mut moves = 0;
    while moves < repetitions(3, 30) {
        moves += check_under_migration(
            &lab,
            GuestProgram::Storm,
            if is_endurance() { "60000" } else { "20000" },
            3,
        );
    }
    assert_cluster_still_works(&lab);
}

/// Migrates `program` repeatedly and asserts that it behaves like a native run. Returns the number of migrations.
fn check_under_migration(lab: &Lab, program: GuestProgram, length: &str, rounds: usize) -> usize {
    let directory = TempDir::new().unwrap();
    let installed_path = format!("/tmp/{}", program.name());
    lab.node(1).install(&program.build(directory.path()).unwrap(), &installed_path).unwrap();
    let scenario = Scenario {
        work: Work::Waits,
        may_come_home: program == GuestProgram::Storm,
        dwell: DWELL,
        dwell_home: DWELL,
        ..Scenario::new(Program::new(installed_path).args(&[length]))
    };
    let scenario =
        scenario.with_route(&[Destination::Node(2), Destination::Node(3), Destination::Home], rounds);
    let (code, native_time_min) = (program.success_code(), Duration::ZERO);
    let expect = Expectations { code, native_time_min, moves_min: 1, away_share_min: 0.0 };
    let journey = check(lab, &scenario, expect).unwrap_or_else(|error| {
        lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
        let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| error.source());
        panic!("{}: {}", program.name(), causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
    });
    println!("{}: {} migrations", program.name(), journey.moves);
    journey.moves
}

/// A target whose CPU lacks a feature that the program may use is refused before the program is frozen. The error names
/// the feature, and other nodes still accept the program.
pub(crate) fn a_target_that_lacks_a_cpu_feature_is_refused(backend: Backend) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    let flags = lab.node(1).read_file("/proc/cpuinfo").unwrap();
    let flags = String::from_utf8_lossy(&flags).into_owned();
    let flags = flags.lines().find_map(|line| line.strip_prefix("flags")).unwrap();
    let flags: Vec<&str> = flags.split_whitespace().filter(|flag| *flag != ":").collect();
    let masked = ["sse2", "sse4_2", "avx", "avx2", "fma", "bmi2", "aes", "rdrand", "popcnt", "xsave"];
    let masked: Vec<&str> = masked.into_iter().filter(|flag| flags.contains(flag)).collect();
    for flag in masked.iter().take(if is_full() { masked.len() } else { 2 }) {
        lab.node(2).kill_agent();
        lab.node(2).start_agent_with(&["--without-cpu", flag], &[]).unwrap();
        lab.wait_for_members().unwrap();
        for location in ["n1", "n3"] {
            if location != "n1" {
                migrate(&lab, ledger.pid(), location);
            }
            let refused = try_to_migrate(&lab, ledger.pid(), "n2").unwrap_err();
            assert!(refused.contains(&format!("the node's CPU lacks {flag}")), "{refused}");
            assert_eq!(location_and_state(&lab, ledger.pid()).unwrap().0, location);
            ledger.wait_for_progress();
        }
        migrate(&lab, ledger.pid(), "home");
    }
    restart_agents(&lab, 2..=2, &[], &[]);
    migrate(&lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

/// Time that the program spends at each node of its route.
const DWELL: Duration = Duration::from_millis(40);
