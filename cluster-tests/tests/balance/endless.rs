//! CPU-bound programs that outlast a test on any machine.

use cluster_tests::lab::{LabNode, Program, RunningProgram, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};
use inner_loops::text::count_lines;

use super::run;

/// Runs of `memhash`, which prints a line after each pass over its memory.
pub(super) struct EndlessPrograms<'a> {
    home: &'a LabNode,
    mebibytes: &'a str,
    running: Vec<RunningProgram>,
}

impl<'a> EndlessPrograms<'a> {
    pub(super) fn start(home: &'a LabNode, count: usize, mebibytes: &'a str) -> EndlessPrograms<'a> {
        let running = (0..count).map(|_| run(home, &[&memhash(), mebibytes, PASSES_MAX])).collect();
        EndlessPrograms { home, mebibytes, running }
    }

    pub(super) fn pids(&self) -> impl Iterator<Item = u32> {
        self.running.iter().map(RunningProgram::pid)
    }

    /// Calls `check` repeatedly until each program has made `count` further passes.
    pub(super) fn wait_for_passes(&self, count: usize, check: impl Fn()) {
        let passes = || self.running.iter().map(|program| count_lines(&program.output_so_far()));
        let before: Vec<usize> = passes().collect();
        wait_for("the programs to continue", || {
            check();
            passes().zip(&before).all(|(now, before)| now >= before + count)
        });
    }

    /// Kills the programs, and compares their output with that of a native run.
    pub(super) fn stop_and_verify(self) {
        for pid in self.pids() {
            self.home.run(&["kill", &pid.to_string()]).unwrap();
        }
        let finished: Vec<_> =
            self.running.into_iter().map(|program| program.finish(WAIT_TIMEOUT).unwrap()).collect();
        let passes = finished.iter().map(|finished| count_lines(&finished.output)).max().unwrap() + 1;
        let native = Program::new(memhash()).args(&[self.mebibytes, &passes.to_string()]);
        let native = self.home.exec(&native).unwrap().finish(2 * WAIT_TIMEOUT).unwrap();
        assert_eq!(native.code, 0, "{}", native.text());
        for finished in finished {
            assert_eq!(
                (finished.code, &*String::from_utf8_lossy(&finished.stderr)),
                (128 + libc::SIGTERM, "")
            );
            assert!(native.output.starts_with(&finished.output), "{}", finished.text());
        }
    }
}

pub(super) fn memhash() -> String {
    programs_dir().unwrap().join("memhash").to_string_lossy().into_owned()
}

pub(super) const PASSES_MAX: &str = "1000000";
