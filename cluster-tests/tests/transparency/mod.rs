//! Small programs, one for each behaviour that migration could change. Each must print the same output as natively.

pub(crate) mod cases;
mod crossings;
mod restrictions;
mod settings;
mod transfers;

use std::io::Write;
use std::slice;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, homing};
use cluster_tests::programs::transparency;
use cluster_tests::support::{
    WAIT_TIMEOUT, by_tier, home_return_reasons, migrate, restart_agents, try_to_migrate, wait_for,
};
use tempfile::TempDir;

use cases::{Case, ExpectedOutcome};
use restrictions::{WithRestrictions, is_restricted};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let add = |tests: WithRestrictions, (name, cases): (String, &'static [Case])| {
        tests.on_namespaces(&name, move || {
            let lab = lab();
            cases.iter().for_each(|&(name, outcome)| compare_with_native(&lab, name, outcome));
        })
    };
    let groups = cases::GROUPS.iter().map(|(file, cases)| (format!("cases_of_{file}"), *cases));
    groups
        .chain(cases::SEPARATE.iter().map(|case| (case.0.to_owned(), slice::from_ref(case))))
        .fold(WithRestrictions(tests), add)
        .on_namespaces(
            "a_mapped_file_that_root_cannot_read_keeps_a_program_home",
            settings::a_mapped_file_that_root_cannot_read_keeps_a_program_home,
        )
        .on_namespaces(
            "a_mapped_file_migrates_despite_root_squash",
            settings::a_mapped_file_migrates_despite_root_squash,
        )
        .on_namespaces(
            "nscd_caches_are_not_mapped_while_away",
            settings::nscd_caches_are_not_mapped_while_away,
        )
        .on_namespaces(
            "a_mapped_file_too_large_for_the_guest_brings_a_program_home",
            settings::a_mapped_file_too_large_for_the_guest_brings_a_program_home,
        )
        .on_namespaces(
            "a_large_mapped_file_of_a_confined_program",
            settings::large_file_of_a_confined_program,
        )
        .on_namespaces(
            "a_file_on_a_noexec_mount_stays_unexecutable",
            settings::a_file_on_a_noexec_mount_stays_unexecutable,
        )
        .on_namespaces("a_full_dev_shm_loses_no_data", settings::a_full_dev_shm_loses_no_data)
        .on_namespaces(
            "a_thread_leaves_a_long_loop_in_the_vdso",
            settings::a_thread_leaves_a_long_loop_in_the_vdso,
        )
        .on_namespaces("a_large_mapped_file_keeps_its_private_pages", || {
            settings::large_file_with_private_pages(&[])
        })
        .on_namespaces("a_large_mapped_file_on_an_old_kernel", || {
            settings::large_file_with_private_pages(&[("HOMING_FAIL", "kernel:old")])
        })
        .on_namespaces(
            "shared_memory_migrates_with_memfd_noexec",
            settings::shared_memory_migrates_with_memfd_noexec,
        )
        .on_namespaces(
            "protected_arguments_work_on_an_old_kernel",
            settings::protected_arguments_work_on_an_old_kernel,
        )
        .on_namespaces(
            "a_crash_terminates_the_program_even_if_it_cannot_come_home",
            settings::a_crash_terminates_the_program_even_if_it_cannot_come_home,
        )
        .on_namespaces(
            "the_linker_save_area_fits_any_cpu_after_each_move",
            settings::the_linker_save_area_fits_any_cpu_after_each_move,
        )
        .on_namespaces("a_signal_before_the_first_call_dumps_the_body", settings::core_before_first_call)
        .on_namespaces("a_signal_ends_a_call_that_is_queued_at_home", crossings::queued_call)
        .on_namespaces("a_signal_ends_the_call_whose_mask_unblocks_it", crossings::call_with_mask)
        .on_namespaces("a_signal_ends_a_call_that_waits_for_a_page", crossings::unsent_call)
        .on_namespaces("a_signal_ends_a_call_that_has_just_migrated", crossings::migrated_call)
        .on_namespaces("transfers_survive_failed_departures", || {
            transfers::failed_departures(2, "guest.accept:kill")
        })
        .on_namespaces("transfers_survive_a_killed_home_warden", || {
            transfers::failed_departures(1, "home.to accept:kill")
        })
        .on_namespaces("a_signal_ends_a_receive_that_comes_home", || {
            transfers::signal_on_the_way_home("signal_ends_a_receive_that_comes_home", -1)
        })
        .on_namespaces("a_signal_spares_a_receive_that_would_not_block", || {
            transfers::signal_on_the_way_home("signal_spares_a_ready_receive", 4);
            transfers::signal_on_the_way_home("signal_spares_an_ended_receive", 2);
            transfers::signal_on_the_way_home("signal_spares_a_short_datagram", 1);
        })
        .on_namespaces("transfers_survive_failed_returns_and_hops", transfers::failed_returns_and_hops)
        .on_namespaces("timeouts_hold_through_a_tracked_departure", settings::tracked_departure)
        .on_namespaces("timeouts_hold_through_a_departure_that_fails", settings::failed_departure)
        .on_namespaces("timeouts_hold_through_moves_after_a_stop", settings::moves_after_a_stop)
        .on_namespaces(
            "timeouts_hold_through_a_return_and_a_failed_departure",
            settings::failed_departure_after_a_return,
        )
        .on_namespaces(
            "a_sleep_is_not_restarted_by_failed_moves_home",
            settings::a_sleep_is_not_restarted_by_failed_moves_home,
        )
        .on_namespaces(
            "signals_are_delivered_after_a_failed_move_between_guests",
            settings::signals_are_delivered_after_a_failed_move_between_guests,
        )
        .on_namespaces(
            "anonymous_memory_mapped_over_a_file_stays_zero",
            settings::anonymous_memory_mapped_over_a_file_stays_zero,
        )
        .0
        .on_namespaces("a_core_dump_survives_a_recovery_point", a_core_dump_survives_a_recovery_point)
}

fn lab() -> Lab {
    let lab = Lab::new(Backend::Namespaces, 3).unwrap();
    // `--allow-root` would skip the checks of a process that its user may not trace.
    if is_restricted() { lab.start_untrusted_cluster(&[]) } else { lab.start_cluster() }.unwrap();
    let directory = TempDir::new().unwrap();
    lab.node(1).install(&transparency(directory.path()).unwrap(), PROGRAM).unwrap();
    restrictions::impose(lab.node(1));
    lab
}

/// Returns the command for a case. A process that its user may not trace migrates only as part of a run.
fn program(case: &str) -> Program {
    if is_restricted() {
        Program::new(homing().unwrap()).args(&["run", "--", PROGRAM, case])
    } else {
        Program::new(PROGRAM).args(&[case])
    }
}

fn compare_with_native(lab: &Lab, name: &str, outcome: ExpectedOutcome) {
    println!("case: {name}");
    let (earlier_returns, native) = (home_return_reasons(lab).len(), run_case(lab, name, |_, _| ()));
    assert!(
        native.1.contains(PAUSE_MARKER) && !native.1.contains("wrong"),
        "the native run failed: {}",
        native.1
    );
    let moved = run_case(lab, name, |pid, to| match (try_to_migrate(lab, pid, to), outcome) {
        (Err(message), ExpectedOutcome::Refused(reason)) => assert!(message.contains(reason), "{message}"),
        (Ok(()), ExpectedOutcome::Moves | ExpectedOutcome::ComesHome(_)) => {}
        (result, _) => panic!("the move returned {result:?}, expected {outcome:?}"),
    });
    assert!(
        moved == native,
        "the native run gave {native:?}, but the migrated run exited with {}:\n{}\n{}",
        moved.0,
        moved.1,
        lab.node(1).logs()
    );
    let expected = if let ExpectedOutcome::ComesHome(cause) = outcome { vec![cause] } else { Vec::new() };
    assert_eq!(home_return_reasons(lab)[earlier_returns..], expected);
}

/// Points follow each other so closely that some of these crashes fall into one.
fn a_core_dump_survives_a_recovery_point() {
    let lab = lab();
    restart_agents(&lab, 1..=1, &[], &[("HOMING_FAIL", "points:every 1"), ("HOMING_LOG", "debug")]);
    let points = || lab.node(1).logs().matches("took a recovery point").count();
    let native = run_case(&lab, "core_of_a_fault", |_, _| ());
    for _ in 0..by_tier(5, 20, 20) {
        let moved = run_case(&lab, "core_of_a_fault", |pid, to| {
            let before = points();
            migrate(&lab, pid, to);
            wait_for("a recovery point", || points() > before);
        });
        assert_eq!(moved, native);
    }
}

/// Runs a case to completion, and calls `on_pause` with its PID and the next target at each pause point.
fn run_case(lab: &Lab, name: &str, on_pause: impl Fn(u32, &str)) -> (i32, String) {
    run_case_with(lab, name, |running, to| on_pause(running.pid(), to))
}

fn run_case_with(lab: &Lab, name: &str, on_pause: impl Fn(&RunningProgram, &str)) -> (i32, String) {
    let program = program(name).env("LARGE", &"x".repeat(ENVIRONMENT_BYTES)).with_tier();
    let mut running = lab.node(1).exec(&program).unwrap();
    let mut stdin = running.stdin().unwrap();
    for (passed, to) in ["n2", "n3", "home"].into_iter().cycle().enumerate() {
        let mut is_paused = false;
        wait_for("the program to pause or exit", || {
            is_paused =
                String::from_utf8_lossy(&running.output_so_far()).matches(PAUSE_MARKER).count() > passed;
            is_paused || running.has_exited().unwrap()
        });
        if !is_paused {
            break;
        }
        on_pause(&running, to);
        writeln!(stdin).unwrap();
    }
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    (finished.code, finished.text())
}

const PROGRAM: &str = "/tmp/transparency";
const PAUSE_MARKER: &str = "station";

/// Size of a filler variable, so that the arguments and the stack do not share a page.
const ENVIRONMENT_BYTES: usize = 9000;
