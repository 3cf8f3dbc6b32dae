//! A program started with `--cpu-baseline` can migrate to an older CPU.

use std::io::Write;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, homing};
use cluster_tests::programs::HostileProgram;
use cluster_tests::support::{WAIT_TIMEOUT, cluster, restart_agents};
use tempfile::TempDir;

use super::migrate_and_verify;

pub(crate) fn a_cpu_baseline_allows_migration_to_older_cpus(backend: Backend) {
    let lab = cluster(backend, 2);
    restart_agents(&lab, 2..=2, &["--without-cpu", "avx,avx2,bmi1,bmi2,f16c,fma,movbe,abm,xsavec"], &[]);
    let sum = ["python3", "-u", "-c", SUM];
    let without_baseline = run(&lab, &[], &sum);
    assert_refused(&lab, &without_baseline, REFUSED, "the node's CPU lacks ");
    let mut with_baseline = run(&lab, &["--cpu-baseline", "x86-64-v2"], &sum);
    migrate_and_verify(&lab, with_baseline.main_process(), 2);
    let mut stdin = with_baseline.stdin().unwrap();
    stdin.write_all(b"1000000\n").unwrap();
    with_baseline.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n333332833333500000\n").unwrap();
    migrate_and_verify(&lab, with_baseline.main_process(), 1);
    drop(stdin);
    assert_eq!(with_baseline.finish(WAIT_TIMEOUT).unwrap().code, 0);
    // A program that queries CPUID itself, or never checks, is caught while it uses features above the baseline.
    let directory = TempDir::new().unwrap();
    lab.node(1).install(&HostileProgram::Vectors.build(directory.path()).unwrap(), "/tmp/vectors").unwrap();
    let vectors = run(&lab, &["--cpu-baseline", "v2"], &["/tmp/vectors"]);
    assert_refused(
        &lab,
        &vectors,
        FAILED,
        "it was started for x86-64-v2, but is currently using CPU features beyond that level",
    );
}

fn run(lab: &Lab, flags: &[&str], command: &[&str]) -> RunningProgram {
    let program = Program::new(homing().unwrap()).args(&["run"]).args(flags).args(&["--"]).args(command);
    let running = lab.node(1).exec(&program).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    running
}

fn assert_refused(lab: &Lab, program: &RunningProgram, code: i32, reason: &str) {
    let moved = lab.node(1).homing(&["move", &program.pid().to_string(), "n2"]).unwrap();
    let stderr = String::from_utf8_lossy(&moved.stderr);
    assert!(moved.code == code && stderr.contains(reason), "exit code {}: {stderr}", moved.code);
    println!("{}", stderr.trim());
}

const FAILED: i32 = 1;
const REFUSED: i32 = 6;

const SUM: &str = "
import sys
print('ready')
for line in sys.stdin:
    print(sum(i * i for i in range(int(line))))
";
