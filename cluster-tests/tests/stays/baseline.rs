//! A program started with `--cpu-baseline` can migrate to an older CPU.

use std::io::Write;

use cluster_tests::lab::{Ground, Lab, Program, Running, homing};
use cluster_tests::programs::HostileProgram;
use cluster_tests::support::{PATIENCE, cluster, restart};
use tempfile::TempDir;

use super::go;

pub(crate) fn older_processor(ground: Ground) {
    let lab = cluster(ground, 2);
    restart(&lab, 2..=2, &["--without-cpu", "avx,avx2,bmi1,bmi2,f16c,fma,movbe,abm,xsavec"], &[]);
    let sum = ["python3", "-u", "-c", SUM];
    let plain = run(&lab, &[], &sum);
    refused(&lab, &plain, REFUSED, "the node's CPU lacks ");
    let mut held = run(&lab, &["--cpu-baseline", "x86-64-v2"], &sum);
    go(&lab, held.whole(), 2);
    let mut stdin = held.stdin().unwrap();
    stdin.write_all(b"1000000\n").unwrap();
    held.wait_for_output(PATIENCE, |output| output == b"ready\n333332833333500000\n").unwrap();
    go(&lab, held.whole(), 1);
    drop(stdin);
    assert_eq!(held.finish(PATIENCE).unwrap().code, 0);
    // A program that queries CPUID itself, or never checks, is caught while it uses features above the baseline.
    let directory = TempDir::new().unwrap();
    lab.node(1).install(&HostileProgram::Vectors.build(directory.path()).unwrap(), "/tmp/vectors").unwrap();
    let vectors = run(&lab, &["--cpu-baseline", "v2"], &["/tmp/vectors"]);
    refused(&lab, &vectors, FAILED, "it was started for x86-64-v2, but is currently using CPU features beyond that level");
}

fn run(lab: &Lab, flags: &[&str], command: &[&str]) -> Running {
    let program = Program::new(homing().unwrap()).args(&["run"]).args(flags).args(&["--"]).args(command);
    let running = lab.node(1).exec(&program).unwrap();
    running.wait_for_output(PATIENCE, |output| output == b"ready\n").unwrap();
    running
}

fn refused(lab: &Lab, program: &Running, code: i32, reason: &str) {
    let moved = lab.node(1).homing(&["move", &program.pid().to_string(), "n2"]).unwrap();
    let said = String::from_utf8_lossy(&moved.errors);
    assert!(moved.code == code && said.contains(reason), "exit code {}: {said}", moved.code);
    println!("{}", said.trim());
}

const FAILED: i32 = 1;
const REFUSED: i32 = 6;

const SUM: &str = "
import sys
print('ready')
for line in sys.stdin:
    print(sum(i * i for i in range(int(line))))
";
