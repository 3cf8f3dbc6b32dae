//! Checks that the test programs give correct results natively, since migrated runs are compared with those.

use std::fs;
use std::process::{Command, Output};

use cluster_tests::harness::Tests;
use cluster_tests::programs::{GuestProgram, LinesProgram};
use tempfile::TempDir;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = GuestProgram::ALL.into_iter().fold(tests, |tests, program| {
        tests.plain(&format!("native::{}", program.name()), move || check_native_run(program))
    });
    let tests = LinesProgram::ALL.into_iter().fold(tests, |tests, program| {
        tests.plain(&format!("native::{}", program.file()), move || check_lines_are_deterministic(program))
    });
    tests
        .plain("memhash_rejects_an_invalid_argument", memhash_rejects_an_invalid_argument)
        .plain("ledger_refuses_an_existing_file", ledger_refuses_an_existing_file)
}

/// Runs the program twice at its default length. The output must be identical, or it could not be compared with a
/// migrated run.
fn check_native_run(program: GuestProgram) {
    let directory = TempDir::new().unwrap();
    let path = program.build(directory.path()).unwrap();
    let file = directory.path().join("records");
    let run = || {
        let mut command = Command::new(&path);
        if program == GuestProgram::Ledger {
            command.arg(&file);
        }
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(program.success_code()), "{}", text(&output));
        output
    };
    let (first, second) = (run(), run());
    assert!(!first.stdout.is_empty());
    assert!(!text(&first).contains("wrong"), "{}", text(&first));
    assert_eq!(text(&first), text(&second));
    assert!(!file.exists());
}

/// Checks that a shorter run's output is a prefix of a longer run's.
fn check_lines_are_deterministic(program: LinesProgram) {
    let directory = TempDir::new().unwrap();
    let path = program.build(directory.path()).unwrap();
    let [few, more] = [5, 20].map(|lines| program.native_output(&path, lines).unwrap());
    let few = few.strip_suffix(b"end\n").unwrap();
    assert_eq!(few.iter().filter(|&&byte| byte == b'\n').count(), 5);
    assert!(more.starts_with(few) && more.ends_with(b"end\n"), "{}", String::from_utf8_lossy(&more));
}

fn memhash_rejects_an_invalid_argument() {
    let program = GuestProgram::Memhash.build(TempDir::new().unwrap().path()).unwrap();
    let output = Command::new(program).arg("many").output().unwrap();
    assert_eq!(output.status.code(), Some(2));
}

fn ledger_refuses_an_existing_file() {
    let directory = TempDir::new().unwrap();
    let program = GuestProgram::Ledger.build(directory.path()).unwrap();
    let file = directory.path().join("records");
    fs::write(&file, "record 0\n").unwrap();
    let output = Command::new(program).arg(&file).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{}", text(&output));
    assert!(text(&output).starts_with("wrong: "), "{}", text(&output));
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}
