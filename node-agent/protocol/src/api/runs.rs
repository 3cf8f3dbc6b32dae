//! The cores that a run could use, and the report on what it has gained.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cluster::queue::{GainBasis, RecordedAttempt, RunCoverage, RunObstacle};
use serde::{Deserialize, Serialize};

/// Printed by `homing nproc`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsableCores {
    /// The cores that a run could use now; at least 1.
    pub cores: u32,
    /// The free cores of home, and of each node to which the run could migrate.
    pub nodes: BTreeMap<String, u32>,
}

/// A running `homing restore`, as the agent has recorded it. Each process has its PID and its start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    /// The user of both processes.
    pub uid: u32,
    /// The command.
    pub command: (u32, u64),
    /// The program for which the command stands.
    pub program: (u32, u64),
    /// What the user's checkpoint says about the program.
    pub origin: Option<ProgramOrigin>,
}

/// Identifies a program across all its checkpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramOrigin {
    /// The PID by which its first process knows itself.
    pub pid: u32,
    /// When it was first started.
    pub started_unix_ms: u64,
}

impl ProgramOrigin {
    /// Returns whether both are the same program, at any points of its life.
    #[must_use]
    pub fn is_same_program(self, other: ProgramOrigin) -> bool {
        // The start is computed from two clocks, which are not read at the same instant.
        self.pid == other.pid && self.started_unix_ms.abs_diff(other.started_unix_ms) < 1000
    }
}

/// How well a run or a job has used the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunReport {
    /// Time from start to end.
    pub run_ms: u64,
    /// Number of nodes used, including home.
    pub nodes: u32,
    /// CPU time on all nodes, without that of homing's own processes.
    pub cpu_ms: u64,
    /// The part of that CPU time that was used at guests.
    pub away_cpu_ms: u64,
    /// The estimated time at home alone, as a percentage of `run_ms`.
    pub gain_percent: u32,
    /// The main reason why the run has not used more of the cluster.
    pub obstacle: Option<RunObstacle>,
    /// The coverage of its processes; `None` if none was away with recovery on.
    #[serde(default, with = "transport::wire::added")]
    pub coverage: Option<RunCoverage>,
}

impl RunReport {
    /// Combines home's observations with the final times.
    #[must_use]
    pub fn new(
        basis: &GainBasis,
        run_ms: u64,
        home_cpu_ms: u64,
        away_cpu_ms: u64,
        guests: usize,
    ) -> RunReport {
        RunReport {
            run_ms,
            nodes: u32::try_from(guests + 1).unwrap_or(u32::MAX),
            cpu_ms: home_cpu_ms.saturating_add(away_cpu_ms),
            away_cpu_ms,
            gain_percent: basis.gain_percent(run_ms, home_cpu_ms, away_cpu_ms),
            obstacle: basis.obstacle,
            coverage: basis.coverage,
        }
    }

    /// Returns the report of a job's attempt, if its home has observed it.
    #[must_use]
    pub fn of_attempt(attempt: &RecordedAttempt) -> Option<RunReport> {
        let RecordedAttempt { home, usage, gain_basis, .. } = attempt;
        let at_home = usage.cpu_ms_by_node.iter().find(|(node, _)| node == home);
        let guests = usage.cpu_ms_by_node.len() - usize::from(at_home.is_some());
        let home_ms = at_home.map_or(0, |(_, ms)| *ms);
        Some(RunReport::new(
            gain_basis.as_ref()?,
            usage.run_ms,
            home_ms,
            usage.cpu_ms.saturating_sub(home_ms),
            guests,
        ))
    }

    /// Returns the time and the gain in a few words.
    #[must_use]
    pub fn summary(&self) -> String {
        let (run_s, gain) = (self.run_ms as f64 / 1000.0, f64::from(self.gain_percent) / 100.0);
        format!("ran {run_s:.1} s on {}, about {gain:.1} times as fast as at home alone", self.nodes_text())
    }

    fn nodes_text(&self) -> String {
        if self.nodes == 1 { "1 node".to_owned() } else { format!("{} nodes", self.nodes) }
    }

    /// Returns the report as lines of text. `detail` follows the obstacle.
    #[must_use]
    pub fn lines(&self, detail: Option<&str>, calls: &ForwardedCalls) -> Vec<String> {
        let [run_s, cpu_s, away_s] =
            [self.run_ms, self.cpu_ms, self.away_cpu_ms].map(|ms| ms as f64 / 1000.0);
        let nodes = self.nodes_text();
        let gain = f64::from(self.gain_percent) / 100.0;
        let mut lines = vec![
            format!("ran {run_s:.1} s on {nodes}, with {away_s:.1} of {cpu_s:.1} CPU seconds away from home"),
            format!("estimated gain: {gain:.1} times as fast as at home alone"),
        ];
        lines.extend(self.coverage.map(describe_coverage));
        lines.extend(calls.line());
        if let Some(obstacle) = self.obstacle {
            let detail = detail.map(|detail| format!(" ({detail})")).unwrap_or_default();
            lines.push(format!("main obstacle: {}{detail}", obstacle.description()));
            lines.push(format!("next: {}", obstacle.remedy()));
        }
        lines
    }
}

/// The system calls that a home has executed for one or more families.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedCalls {
    total: u64,
    /// The counts of those that were among the most frequent of their family.
    by_name: BTreeMap<String, u64>,
}

impl ForwardedCalls {
    /// Takes the counts of one family.
    #[must_use]
    pub fn new(total: u64, frequent: &[(String, u64)]) -> ForwardedCalls {
        ForwardedCalls { total, by_name: frequent.iter().cloned().collect() }
    }

    /// Adds the calls of other families.
    pub fn add(&mut self, other: &ForwardedCalls) {
        self.total += other.total;
        for (name, count) in &other.by_name {
            *self.by_name.entry(name.clone()).or_default() += count;
        }
    }

    /// Returns a line that names the most frequent calls, unless there are too few to matter.
    #[must_use]
    pub fn line(&self) -> Option<String> {
        let total = Some(self.total).filter(|total| *total >= NOTABLE_CALLS_MIN)?;
        let mut shares: Vec<_> =
            self.by_name.iter().map(|(name, count)| (100 * count / total, name)).collect();
        shares.sort_by_key(|(percent, _)| Reverse(*percent));
        let named = shares.iter().take(NAMED_CALLS_MAX).filter(|(percent, _)| *percent >= NAMED_PERCENT_MIN);
        let named: Vec<_> =
            named.map(|(percent, name)| format!("{percent} % {}", transport::escape::line(name))).collect();
        (!named.is_empty()).then(|| format!("forwarded calls: {total}, of which {}", named.join(", ")))
    }
}

const NOTABLE_CALLS_MIN: u64 = 100;
const NAMED_CALLS_MAX: usize = 3;
const NAMED_PERCENT_MIN: u64 = 5;

fn describe_coverage(RunCoverage { covered_percent, point_age_max_ms, recoveries }: RunCoverage) -> String {
    let age_s = point_age_max_ms.div_ceil(1000);
    let cost = match covered_percent {
        0 => String::new(),
        _ => format!(", in which a loss would have repeated up to {age_s} s"),
    };
    let count = match recoveries {
        0 => String::new(),
        1 => "; recovered once".to_owned(),
        _ => format!("; recovered {recoveries} times"),
    };
    format!("recovery: covered for {covered_percent} % of the time away{cost}{count}")
}
