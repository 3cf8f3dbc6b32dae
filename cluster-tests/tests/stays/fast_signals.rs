//! A program's timer fires faster than a signal can be forwarded.

use std::io::Write;

use cluster_tests::lab::{Backend, Program, ProgramOutput, homing};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate};

pub(crate) fn a_program_with_a_fast_timer_comes_home(backend: Backend) {
    let finished = run_away(backend, &[]);
    assert_eq!((finished.code, finished.text().as_str()), (0, "there\ndone"));
}

pub(crate) fn a_confined_program_with_a_fast_timer_is_lost(backend: Backend) {
    let finished = run_away(backend, &["--confine", "compute"]);
    let message = String::from_utf8_lossy(&finished.stderr);
    assert!(finished.code == 75 && message.contains("faster than a round trip"), "{message}");
}

fn run_away(backend: Backend, flags: &[&str]) -> ProgramOutput {
    let lab = cluster(backend, 2);
    let run = Program::new(homing().unwrap()).args(&["run"]).args(flags);
    let mut running = lab.node(1).exec(&run.args(&["--", "python3", "-uSc", SCRIPT])).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"there\n").unwrap();
    migrate(&lab, running.pid(), "n2");
    writeln!(running.stdin().unwrap()).unwrap();
    running.finish(WAIT_TIMEOUT).unwrap()
}

const SCRIPT: &str = r#"
import os, signal, sys
print("there")
sys.stdin.readline()
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 1e-4, 1e-4)
for _ in range(1000):
    list(map(os.close, os.pipe()))
signal.setitimer(signal.ITIMER_REAL, 0)
print("done")
"#;
