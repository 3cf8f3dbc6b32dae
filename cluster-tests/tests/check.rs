//! Tests of `check` itself: it passes correct runs and reports what is wrong with the others.

use std::time::Duration;

use cluster_tests::check::{CheckError, Destination, Expectations, Scenario, check};
use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, LabError, Program, Stay, User, Work};
use cluster_tests::programs::GuestProgram;
use cluster_tests::support::is_full;
use tempfile::TempDir;

pub(crate) fn add_tests(mut tests: Tests) -> Tests {
    // The `journeys` and `faults` tests also run each of these programs without migration, for comparison.
    if is_full() {
        let name = "guest_programs_pass_without_migration";
        tests = tests.on_each_backend(name, guest_programs_pass_without_migration);
    }
    tests
        .on_namespaces("detects_different_output", detects_different_output)
        .on_namespaces("detects_a_wrong_exit_code", detects_a_wrong_exit_code)
        .on_namespaces("detects_a_failed_migration", detects_a_failed_migration)
        .on_namespaces("detects_a_hanging_program", detects_a_hanging_program)
        .on_namespaces("a_program_at_home_is_not_reported_as_away", a_program_at_home_is_not_reported_as_away)
}

fn guest_programs_pass_without_migration(backend: Backend) {
    let (lab, directory) = (Lab::new(backend, 1).unwrap(), TempDir::new().unwrap());
    for program in GuestProgram::ALL {
        let installed_path = format!("/home/worker/{}", program.name());
        lab.node(1).install(&program.build(directory.path()).unwrap(), &installed_path).unwrap();
        let args: &[&str] = match program {
            GuestProgram::Counter => &["3", "100000"],
            GuestProgram::Memhash => &["1", "2"],
            GuestProgram::Ledger => &["/home/worker/records", "20"],
            GuestProgram::Clocks => &["1"],
            GuestProgram::Storm => &["100"],
            GuestProgram::Sharing => &["20"],
            _ => &["3"],
        };
        let scenario = Scenario::new(Program::new(installed_path).args(args));
        check(&lab, &scenario, expect_no_moves(program.success_code())).unwrap();
    }
}

fn detects_different_output() {
    let lab = Lab::new(Backend::Namespaces, 1).unwrap();
    let mut scenario = shell("read line; echo $line; cat /home/worker/data; echo more >>/home/worker/data");
    scenario.input = b"input\n".to_vec();
    scenario.files = vec![("/home/worker/data".into(), b"data\n".to_vec())];
    check(&lab, &scenario, expect_no_moves(0)).unwrap();

    let error = check(&lab, &shell("echo start; echo $$"), expect_no_moves(0)).unwrap_err();
    assert!(matches!(&error, CheckError::Output { difference, .. } if difference.offset >= 6), "{error}");
}

fn detects_a_wrong_exit_code() {
    let lab = Lab::new(Backend::Namespaces, 1).unwrap();
    let error = check(&lab, &shell("echo why >&2; echo what; exit 3"), expect_no_moves(0)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the native run exited with 3, expected 0; stderr: why; last line of output: what"
    );
    let second_run = "test -e /tmp/ran && exit 4; touch /tmp/ran";
    let error = check(&lab, &shell(second_run), expect_no_moves(0)).unwrap_err();
    assert!(matches!(error, CheckError::Code { run: "moved", code: 4, .. }), "{error}");
}

/// No agent runs in this test, so every migration fails.
fn detects_a_failed_migration() {
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    let scenario = shell("exec sleep 5").with_route(&[Destination::Node(2), Destination::Home], 1);
    let error = check(&lab, &scenario, expect_no_moves(0)).unwrap_err();
    assert!(matches!(error, CheckError::Move { number: 1, code: 1.., .. }), "{error}");

    let expect = Expectations { moves_min: 1, ..expect_no_moves(0) };
    let error = check(&lab, &shell("true").with_route(&[Destination::Node(2)], 1), expect).unwrap_err();
    assert!(matches!(error, CheckError::TooFewMoves { moves: 0, expected: 1 }), "{error}");

    let expect = Expectations { native_time_min: Duration::from_secs(60), ..expect_no_moves(0) };
    let error = check(&lab, &shell("true"), expect).unwrap_err();
    assert!(matches!(error, CheckError::TooShort { .. }), "{error}");
}

fn detects_a_hanging_program() {
    let lab = Lab::new(Backend::Namespaces, 1).unwrap();
    let scenario = Scenario { timeout: Duration::from_millis(300), ..shell("exec sleep 1000") };
    let error = check(&lab, &scenario, expect_no_moves(0)).unwrap_err();
    assert!(matches!(error, CheckError::Lab(LabError::Timeout { expected_event: "exited", .. })), "{error}");
}

/// `Stay::verify` fails for a program at home, even if the guest has a process with the same PID in a nested PID
/// namespace.
fn a_program_at_home_is_not_reported_as_away() {
    let lab = Lab::new(Backend::Namespaces, 2).unwrap();
    let spin = |node: usize, args: &[&str]| {
        lab.node(node).exec(&Program::new("/usr/bin/env").args(args).user(User::Root)).unwrap()
    };
    let home = spin(1, &["sh", "-c", "while :; do :; done"]);
    let prove = || Stay::verify(home.outer_pid(), lab.node(2), Work::Computes, Duration::from_secs(5));
    let error = prove().unwrap_err();
    assert!(error.to_string().contains("no body"), "{error}");

    let same_pid_script =
        format!("echo {} >/proc/sys/kernel/ns_last_pid; (while :; do :; done) & wait", home.pid() - 1);
    let _body = spin(2, &["unshare", "--pid", "--fork", "--mount-proc", "sh", "-c", &same_pid_script]);
    let deadline = std::time::Instant::now() + Duration::from_secs(10);
    let error = loop {
        let error = prove().unwrap_err().to_string();
        if !error.contains("no body") || std::time::Instant::now() > deadline {
            break error;
        }
        std::thread::yield_now();
    };
    assert!(error.contains("at home"), "{error}");
}

fn shell(script: &str) -> Scenario {
    Scenario::new(Program::new("sh").args(&["-c", script]))
}

fn expect_no_moves(code: i32) -> Expectations {
    Expectations { code, native_time_min: Duration::ZERO, moves_min: 0, away_share_min: 0.0 }
}
