//! Runs a batch of generated programs at home, at a guest, or under constant migration.

use std::io::Write;
use std::ops::Range;
use std::thread;
use std::time::Duration;

use cluster_tests::check::Record;
use cluster_tests::lab::{Lab, Program, Running, Stay, User, Work};
use cluster_tests::programs::generated;
use cluster_tests::support::{Chance, PATIENCE, migrate, times, try_to_migrate, wait_for};
use tempfile::TempDir;

use super::seldom::SELDOM;

/// Where the programs are while they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Travel {
    /// At home, without any involvement of homing.
    None,
    /// At one guest.
    Away,
    /// Migrated from node to node, with short stays.
    AllTheTime,
}

/// The result of running one batch.
pub(crate) struct Played {
    /// The log that the programs wrote.
    pub(crate) record: Record,
    pub(crate) moves: usize,
    /// Number of times that the process came home by itself, so that the next program had to wait to be sent away.
    pub(crate) returns: usize,
}

/// Runs generated programs in a lab.
pub(crate) struct Runs<'l> {
    lab: &'l Lab,
    chance: Chance,
}

impl Runs<'_> {
    pub(crate) fn new(lab: &Lab) -> Runs<'_> {
        let directory = TempDir::new().unwrap();
        lab.node(1).install(&generated(directory.path()).unwrap(), PROGRAM).unwrap();
        Runs { lab, chance: Chance::new() }
    }

    /// Runs the programs with the given seeds.
    pub(crate) fn play(&mut self, seeds: &Range<usize>, travel: Travel) -> Played {
        let home = self.lab.node(1);
        let id = User::Worker.id().to_string();
        home.run(&["rm", "-rf", GROUND]).unwrap();
        home.run(&["install", "-d", "-o", &id, "-g", &id, GROUND]).unwrap();
        let args = [&seeds.start.to_string(), &seeds.len().to_string(), GROUND, &SELDOM.join(",")];
        let mut running = home.exec(&Program::new(PROGRAM).args(&args)).unwrap();
        running.wait_for_output(PATIENCE, |output| output == b"ready\n").unwrap();
        let mut moves = 0;
        if travel != Travel::None {
            let whole = running.whole();
            migrate(self.lab, whole.pid, "n2");
            Stay::prove(whole.outer_pid, self.lab.node(2), Work::Waits, PATIENCE).unwrap();
            moves += 1;
        }
        let (word, places): (_, &[_]) = match travel {
            Travel::None => ("home", &[]),
            Travel::Away => ("away", &["n2"]),
            Travel::AllTheTime => ("moving", &["n3", "home", "n2"]),
        };
        writeln!(running.stdin().unwrap(), "{word}").unwrap();
        for to in places.iter().cycle() {
            if travel == Travel::Away {
                wait_for("the process to come home or exit", || {
                    returns(&running.output_so_far()) >= moves && home.end_stays()
                        || running.whole().has_ended()
                });
            }
            if !self.move_on(&mut running, to) {
                break;
            }
            moves += 1;
            if travel == Travel::AllTheTime && *to != "home" {
                // Sleep for a random time, so that migrations hit programs at any point and not only at their start.
                thread::sleep(STAYS_MAX[times(0, 1)].mul_f64(self.chance.part()));
            }
        }
        let finished = running.finish(RUN_PATIENCE).unwrap();
        assert_eq!(finished.code, 0, "{travel:?}: {}{}", finished.text(), home.logs());

        let record = home.read_file(&format!("{GROUND}/record")).unwrap();
        Played {
            record: Record::parse(&String::from_utf8_lossy(&record)),
            moves,
            returns: returns(&finished.output),
        }
    }

    /// Migrates the process, and returns false if it has exited. Retries while a child is stopped, as some briefly are.
    fn move_on(&self, running: &mut Running, to: &str) -> bool {
        let mut has_ended = false;
        wait_for("a successful migration", || {
            let moved = try_to_migrate(self.lab, running.pid(), to);
            has_ended = running.has_ended().unwrap() || running.whole().has_ended();
            match &moved {
                Err(reason) if reason.contains("came home by itself") => {
                    assert!(self.lab.node(1).end_stays())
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

fn returns(output: &[u8]) -> usize {
    String::from_utf8_lossy(output).matches("home\n").count()
}

const PROGRAM: &str = "/tmp/generated";

/// Maximum stay at a guest in a short and in a full run. A stay spans a few programs; it is longer in a full run so
/// that migrations do not dominate.
const STAYS_MAX: [Duration; 2] = [Duration::from_millis(300), Duration::from_millis(1500)];

/// Working directory of the programs.
const GROUND: &str = "/home/worker/ground";

/// Timeout for a batch, which takes a few seconds on an idle machine.
const RUN_PATIENCE: Duration = Duration::from_secs(300);
