//! Runs a batch of generated programs at home, at a guest, or under constant migration.

use std::io::Write;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use cluster_tests::check::CallLog;
use cluster_tests::lab::{Lab, Program, RunningProgram, Stay, User, Work};
use cluster_tests::programs::generated;
use cluster_tests::support::{
    Rng, WAIT_TIMEOUT, is_endurance, migrate, migrate_alone, try_to_migrate, try_to_migrate_alone, wait_for,
};
use tempfile::TempDir;

use super::rare::RARE_OPERATIONS;

/// Where the programs are while they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MigrationMode {
    /// At home, without any involvement of homing.
    None,
    /// At one guest.
    Away,
    /// Migrated from node to node, with short stays.
    Constant,
    /// Like `Away`, but they share a page with a process that stays at home.
    AwayAlone,
    /// Like `Constant`, but they share a page with a process that stays at home.
    ConstantAlone,
}

impl MigrationMode {
    /// Returns whether the programs stay at one guest unless they come home by themselves.
    pub(crate) fn stays_away(self) -> bool {
        matches!(self, MigrationMode::Away | MigrationMode::AwayAlone)
    }

    fn is_alone(self) -> bool {
        matches!(self, MigrationMode::AwayAlone | MigrationMode::ConstantAlone)
    }
}

/// The result of running one batch.
pub(crate) struct BatchResult {
    /// The log that the programs wrote.
    pub(crate) record: CallLog,
    pub(crate) moves: usize,
    /// Number of times that the process came home by itself, so that the next program had to wait to be sent away.
    pub(crate) returns: usize,
}

/// Runs generated programs in a lab.
pub(crate) struct BatchRunner<'l> {
    lab: &'l Lab,
    rng: Rng,
}

impl BatchRunner<'_> {
    pub(crate) fn new(lab: &Lab) -> BatchRunner<'_> {
        let directory = TempDir::new().unwrap();
        lab.node(1).install(&generated(directory.path()).unwrap(), PROGRAM).unwrap();
        BatchRunner { lab, rng: Rng::new() }
    }

    /// Runs the programs with the given seeds.
    pub(crate) fn run_batch(&mut self, seeds: &Range<usize>, mode: MigrationMode) -> BatchResult {
        let home = self.lab.node(1);
        let id = User::Worker.id().to_string();
        home.run(&["rm", "-rf", WORK_DIR]).unwrap();
        home.run(&["install", "-d", "-o", &id, "-g", &id, WORK_DIR]).unwrap();
        let args = [&seeds.start.to_string(), &seeds.len().to_string(), WORK_DIR, &RARE_OPERATIONS.join(",")];
        let resident: &[&str] = if mode.is_alone() { &["resident"] } else { &[] };
        let mut running = home.exec(&Program::new(PROGRAM).args(&args).args(resident)).unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        let mut moves = 0;
        if mode != MigrationMode::None {
            let whole = running.main_process();
            let leave = if mode.is_alone() { migrate_alone } else { migrate };
            leave(self.lab, whole.pid, "n2");
            Stay::verify(whole.outer_pid, self.lab.node(2), Work::Waits, WAIT_TIMEOUT).unwrap();
            moves += 1;
        }
        let (mode_name, route): (_, &[_]) = match mode {
            MigrationMode::None => ("home", &[]),
            MigrationMode::Away | MigrationMode::AwayAlone => ("away", &["n2"]),
            MigrationMode::Constant | MigrationMode::ConstantAlone => ("moving", &["n3", "home", "n2"]),
        };
        writeln!(running.stdin().unwrap(), "{mode_name}").unwrap();
        for to in route.iter().cycle() {
            if mode.stays_away() {
                wait_for("the process to come home or exit", || {
                    count_returns(&running.output_so_far()) >= moves && home.clear_home_stays()
                        || running.main_process().has_exited()
                });
            }
            if !self.migrate_unless_exited(&mut running, to, mode) {
                break;
            }
            moves += 1;
            if !mode.stays_away() && *to != "home" {
                // Sleep for a random time, so that migrations hit programs at any point and not only at their start.
                thread::sleep(STAYS_MAX[usize::from(is_endurance())].mul_f64(self.rng.fraction()));
            }
        }
        let finished = running.finish(RUN_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{mode:?}: {}{}", finished.text(), home.logs());

        let record = home.read_file(&format!("{WORK_DIR}/record")).unwrap();
        BatchResult {
            record: CallLog::parse(&String::from_utf8_lossy(&record)),
            moves,
            returns: count_returns(&finished.output),
        }
    }

    /// Migrates the process, and returns false if it has exited. Retries while a child is stopped, as some briefly are.
    fn migrate_unless_exited(&self, running: &mut RunningProgram, to: &str, mode: MigrationMode) -> bool {
        let try_to_move = if mode.is_alone() { try_to_migrate_alone } else { try_to_migrate };
        let mut has_ended = false;
        wait_for("a successful migration", || {
            let moved = try_to_move(self.lab, running.pid(), to);
            has_ended = running.has_exited().unwrap() || running.main_process().has_exited();
            match &moved {
                Err(reason) if reason.contains("came home by itself") => {
                    assert!(self.lab.node(1).clear_home_stays())
                }
                Err(reason) => assert!(
                    has_ended || reason.contains("stopped") || reason.contains("busy: moving"),
                    "{reason}"
                ),
                Ok(()) => {}
            }
            has_ended || moved.is_ok()
        });
        !has_ended
    }
}

fn count_returns(output: &[u8]) -> usize {
    String::from_utf8_lossy(output).matches("home\n").count()
}

const PROGRAM: &str = "/tmp/generated";

/// Maximum stay at a guest in a short and in a full run. A stay spans a few programs; it is longer in a full run so
/// that migrations do not dominate.
const STAYS_MAX: [Duration; 2] = [Duration::from_millis(300), Duration::from_millis(1500)];

/// Working directory of the programs.
const WORK_DIR: &str = "/home/worker/ground";

/// Timeout for a batch, which takes a few seconds on an idle machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(300);
