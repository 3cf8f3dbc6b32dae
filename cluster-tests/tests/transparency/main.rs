//! Small programs, one for each way in which a moved program could differ: each prints what it prints natively.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod cases;
mod settings;

use std::io::Write;
use std::process::ExitCode;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Ground, Lab, Program};
use cluster_tests::programs::transparency;
use cluster_tests::support::{PATIENCE, cluster, homecomings, try_to_migrate, wait_for};
use tempfile::TempDir;

use cases::Course;

fn main() -> ExitCode {
    let add =
        |tests: Tests, &(name, course)| tests.on_namespaces(name, move || compare(&lab(), name, course));
    cases::ALL
        .iter()
        .fold(Tests::new(), add)
        .on_namespaces("a_file_that_root_may_not_read", settings::private_file)
        .on_namespaces("a_file_that_root_may_not_open", settings::squashed_root)
        .on_namespaces("name_caches_are_not_used_away", settings::name_caches)
        .on_namespaces("a_mapped_file_ten_times_the_guests_memory", settings::large_file)
        .on_namespaces(
            "a_large_mapped_file_of_a_confined_program",
            settings::large_file_of_a_confined_program,
        )
        .on_namespaces("a_large_mapped_file_keeps_its_private_pages", || {
            settings::large_file_with_private_pages(&[])
        })
        .on_namespaces("a_large_mapped_file_on_an_old_kernel", || {
            settings::large_file_with_private_pages(&[("HOMING_FAIL", "kernel:old")])
        })
        .on_namespaces("memory_files_that_are_no_programs", settings::memfd_noexec)
        .on_namespaces("protected_arguments_on_an_old_kernel", settings::protection_on_old_kernel)
        .on_namespaces("a_crash_ends_the_program_if_its_return_fails", settings::crash_without_return)
        .on_namespaces("a_signal_before_the_first_call_dumps_the_body", settings::core_before_first_call)
        .on_namespaces("timeouts_hold_through_a_tracked_departure", settings::tracked_departure)
        .on_namespaces("timeouts_hold_through_a_departure_that_fails", settings::failed_departure)
        .on_namespaces("a_sleep_goes_on_through_returns_that_fail", settings::failed_returns)
        .on_namespaces("signals_come_after_a_hop_that_fails", settings::failed_hop)
        .on_namespaces("anonymous_memory_over_a_file_stays_zero", settings::tracked_anonymous_memory)
        .run()
}

fn lab() -> Lab {
    let lab = cluster(Ground::Namespaces, 3);
    let directory = TempDir::new().unwrap();
    lab.node(1).install(&transparency(directory.path()).unwrap(), PROGRAM).unwrap();
    lab
}

fn compare(lab: &Lab, name: &str, course: Course) {
    let native = play(lab, name, |_, _| ());
    assert!(native.1.contains(STATION) && !native.1.contains("wrong"), "natively: {}", native.1);
    let moved = play(lab, name, |pid, to| match (try_to_migrate(lab, pid, to), course) {
        (Err(said), Course::Stays(reason)) => assert!(said.contains(reason), "{said}"),
        (Ok(()), Course::Moves | Course::ComesHome(_)) => {}
        (order, _) => panic!("{order:?}, expected {course:?}"),
    });
    assert!(moved == native, "natively {native:?}, moved {}:\n{}\n{}", moved.0, moved.1, lab.node(1).logs());
    let expected = if let Course::ComesHome(what) = course { vec![what] } else { Vec::new() };
    assert_eq!(homecomings(lab), expected);
}

/// Runs a case to its end; `visit` is called at each station with its pid and the next place.
fn play(lab: &Lab, name: &str, visit: impl Fn(u32, &str)) -> (i32, String) {
    let program = Program::new(PROGRAM).args(&[name]).env("LARGE", &"x".repeat(ENVIRONMENT_BYTES));
    let mut running = lab.node(1).exec(&program).unwrap();
    let mut stdin = running.stdin().unwrap();
    for (passed, to) in ["n2", "n3", "home"].into_iter().cycle().enumerate() {
        let mut waits = false;
        wait_for("a station, or the end", || {
            waits = String::from_utf8_lossy(&running.output_so_far()).matches(STATION).count() > passed;
            waits || running.has_ended().unwrap()
        });
        if !waits {
            break;
        }
        visit(running.pid(), to);
        writeln!(stdin).unwrap();
    }
    let finished = running.finish(PATIENCE).unwrap();
    (finished.code, finished.text())
}

const PROGRAM: &str = "/tmp/transparency";
const STATION: &str = "station";

/// So that arguments and stack do not share a page.
const ENVIRONMENT_BYTES: usize = 9000;
