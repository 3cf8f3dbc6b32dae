//! Back-to-back migrations, for tests that check a program's results rather than the success of each migration.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc, reason = "test helpers may panic")]

use std::collections::BTreeMap;
use std::{env, fmt};

use crate::lab::{Backend, Lab, ProgramOutput};

/// A cluster of three nodes.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes. Programs are started on `n1`.
    pub lab: Lab,
}

impl Cluster {
    /// Starts the nodes and their agents.
    #[must_use]
    pub fn start(backend: Backend) -> Cluster {
        let lab = Lab::new(backend, 3).unwrap();
        lab.start_cluster().unwrap();
        Cluster { lab }
    }

    /// Migrates process `pid` of `n1` and counts the outcome. Returns whether it succeeded.
    ///
    /// Panics if `homing move` hangs.
    pub fn migrate(&self, pid: u32, to: &str, tally: &mut Tally) -> bool {
        self.run_move(&["move", &pid.to_string(), to], tally)
    }

    /// Like [`Cluster::migrate`], but the process leaves without those that share memory with it.
    pub fn migrate_alone(&self, pid: u32, to: &str, tally: &mut Tally) -> bool {
        self.run_move(&["move", "--alone", &pid.to_string(), to], tally)
    }

    fn run_move(&self, args: &[&str], tally: &mut Tally) -> bool {
        let home = self.lab.node(1);
        let moved = home.homing(args);
        let moved = moved.unwrap_or_else(|error| panic!("{error}\n{}", self.diagnosis()));
        if moved.code == 0 {
            tally.migrations += usize::from(has_moved(&moved));
            tally.hops += usize::from(has_moved(&moved) && !moved.text().contains(" n1 "));
            return true;
        }
        let stderr = String::from_utf8_lossy(&moved.stderr);
        if stderr.contains("came home by itself") {
            // Another thread may already have cleared the requirement to stay at home.
            let _ = home.clear_home_stays();
        }
        let reason = stderr.lines().filter(|line| !line.trim_start().starts_with("next:"));
        let words = reason.flat_map(str::split_whitespace);
        let is_number = |word: &str| word.trim_start_matches('n').starts_with(|c: char| c.is_ascii_digit());
        let words = words.map(|word| if is_number(word) { "N" } else { word });
        *tally.failures.entry((moved.code, words.collect::<Vec<_>>().join(" "))).or_default() += 1;
        false
    }

    /// Returns every node's threads with their wait channels, and the tails of its logs.
    #[must_use]
    pub fn diagnosis(&self) -> String {
        let nodes = self.lab.nodes().iter().map(|node| {
            let threads = node.run(&["ps", "-eLo", "user,pid,ppid,tid,stat,wchan:28,args", "--cols", "180"]);
            let threads = threads.map_or_else(|error| error.to_string(), |threads| threads.text());
            let logs = node.run(&["sh", "-c", RECENT_LOGS]);
            let logs = logs.map_or_else(|error| error.to_string(), |logs| logs.text());
            format!("--- {}\n{threads}\n{logs}\n", node.name())
        });
        nodes.collect()
    }
}

/// Counts of the outcomes of migration requests.
#[derive(Debug, Default)]
pub struct Tally {
    /// Number of successful migrations.
    pub migrations: usize,
    /// Number of those that went from one guest to another.
    pub hops: usize,
    /// Number of failures, by exit code and by message with numbers and node names masked.
    failures: BTreeMap<(i32, String), usize>,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} migrations", self.migrations)?;
        let mut failures = self.failures.iter();
        failures.try_for_each(|((code, reason), count)| write!(f, "\n  {count} x exit code {code}: {reason}"))
    }
}

/// Returns whether `homing move` has migrated a process. It also succeeds if the process is already there, but prints no report.
#[must_use]
pub fn has_moved(command: &ProgramOutput) -> bool {
    command.code == 0 && !command.output.is_empty()
}

/// Parses an environment variable as a number, if it is set.
#[must_use]
pub fn number_from_env(variable: &str) -> Option<usize> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}

/// Prints the tails of recent non-empty logs. Thousands of wardens leave one log each, and most are empty.
const RECENT_LOGS: &str = "find /run/homing/wardens /var/log/homing.log -name '*.log' -size +0 -mmin -5 -exec tail -v -n 15 {} + || true";
