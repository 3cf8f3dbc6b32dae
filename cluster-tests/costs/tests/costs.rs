//! Runs `test-costs` as nextest does. Cargo builds the binary only for a package that has such a test.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::fs;
use std::path::Path;
use std::process::Command;

/// Runs a script as the test binary `binary`, for one test or else for its list. Returns its exit code and output.
fn run(log: &Path, binary: &str, test: Option<&str>, script: &str) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_test-costs"));
    command.env("NEXTEST_BINARY_ID", binary).env_remove("NEXTEST_TEST_NAME");
    command.envs(test.map(|test| ("NEXTEST_TEST_NAME", test)));
    let output = command.arg("run").arg(log).args(["sh", "-c", script]).output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn only_the_tests_whose_last_run_has_passed_are_left_out() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let runs = [("good", ":", 0), ("bad", ":", 0), ("bad", "exit 101", 101), ("killed", "kill -9 $$", 1)];
    for (test, script, code) in runs {
        assert_eq!(run(log.path(), "one", Some(test), script).0, code, "{test}");
    }
    let list = "printf '%s: test\n' good bad killed new";
    assert_eq!(run(log.path(), "one", None, list), (0, "bad: test\nkilled: test\nnew: test\n".into()));
    assert_eq!(run(log.path(), "another", None, list).1.lines().count(), 4);
}

#[test]
fn the_report_sums_each_group_and_ranks_the_tests() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let lines = "cluster-tests::lab jobs::a passed 2 1\ncluster-tests::lab jobs::b failed 40 2\ncli::help c passed 5 4\n";
    fs::write(&log, lines.replace(' ', "\t")).unwrap();
    let mut report = Command::new(env!("CARGO_BIN_EXE_test-costs"));
    let report = String::from_utf8(report.arg("report").arg(log.path()).output().unwrap().stdout).unwrap();
    let rows = report.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    let expected = [
        "CPU s wall s tests group",
        "3.0 42.0 2 jobs::",
        "4.0 5.0 cli",
        "7.0 47.0 3 all",
        "",
        "CPU s wall s test",
        "2.0 40.0 cluster-tests::lab jobs::b",
        "4.0 5.0 cli::help c",
        "1.0 2.0 cluster-tests::lab jobs::a",
    ];
    assert_eq!(rows.collect::<Vec<_>>(), expected);
}
