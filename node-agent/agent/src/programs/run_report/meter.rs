//! Accumulates the samples of one run, without I/O or clocks.
//!
//! Home alone would need the run's CPU time divided by its cores, plus the *slack*: the time in which the run has too
//! little work for those cores. Only the slack has to be sampled, so processes that no sample sees still count.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use cluster::queue::{GainBasis, RunObstacle};
use protocol::api::runs::RunReport;

use super::RunConditions;
use super::calls::{CallMeter, CallsByFamily};
use super::coverage::CoverageMeter;

/// The observations of one run so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunMeter {
    home_cpu: HomeCpu,
    guests: BTreeMap<String, GuestWork>,
    home_cores: f64,
    /// The age of the run at the last sample, in seconds.
    age_s: f64,
    /// The CPU time at guests at the last two samples, older first.
    earlier_away_ms: [u64; 2],
    call_wait_s: f64,
    slack_s: f64,
    /// The run's age without its waits for calls, and its work, when the slack was last updated.
    window_start_s: (f64, f64),
    /// For each obstacle, the seconds for which it has applied, and its latest example.
    obstacles: BTreeMap<RunObstacle, (f64, Option<String>)>,
    pub(super) coverage: CoverageMeter,
    pub(super) calls: CallMeter,
}

/// The state of a run at one instant.
#[derive(Debug, Default)]
pub(super) struct Sample {
    pub(super) age: Duration,
    /// The CPU time at home of each process and its reaped children, summed for each process tree, by the PID and start
    /// time of its root.
    pub(super) cpu_ms_by_tree: HashMap<(u32, u64), u64>,
    /// The fraction of their time that the busy processes wait for forwarded calls.
    pub(super) call_wait: f64,
    pub(super) obstacle: Option<(RunObstacle, Option<String>)>,
    /// For each family that is away with recovery on, the age of its point if it is covered.
    pub(super) point_ages_ms: Vec<Option<u64>>,
    pub(super) calls: CallsByFamily,
}

#[derive(Clone, Debug, Default)]
struct GuestWork {
    cpu_ms: u64,
    /// The speed of the guest's cores relative to home's, if known.
    speed: Option<f64>,
}

/// The sampled CPU time at home. It includes orphans, whose time never reaches the first process.
#[derive(Clone, Debug, Default)]
struct HomeCpu {
    ms_by_tree: HashMap<(u32, u64), u64>,
    ended_trees_ms: u64,
    /// The highest sum so far. The sum dips between a child's exit and its parent's `wait`.
    total_ms: u64,
}

impl HomeCpu {
    fn update(&mut self, ms_by_tree: HashMap<(u32, u64), u64>) {
        let earlier = std::mem::replace(&mut self.ms_by_tree, ms_by_tree);
        let sum_without = |these: &HashMap<_, u64>, others: &HashMap<_, u64>| -> u64 {
            these.iter().filter(|(root, _)| !others.contains_key(*root)).map(|(_, ms)| ms).sum()
        };
        // A new tree may consist of the orphans of one that has ended.
        self.ended_trees_ms +=
            sum_without(&earlier, &self.ms_by_tree).saturating_sub(sum_without(&self.ms_by_tree, &earlier));
        self.total_ms = self.total_ms.max(self.ended_trees_ms + self.ms_by_tree.values().sum::<u64>());
    }
}

impl RunMeter {
    pub(super) fn add_guest_cpu(&mut self, guest: &str, cpu_ms: u64) {
        let work = self.guests.entry(guest.to_owned()).or_default();
        work.cpu_ms = work.cpu_ms.saturating_add(cpu_ms);
    }

    pub(super) fn guests(&self) -> impl Iterator<Item = &String> {
        self.guests.keys()
    }

    /// Returns the mean number of cores that the run has used at guests in the two seconds before the next sample.
    pub(super) fn recent_away_cores(&self) -> f64 {
        (self.away_cpu_ms() - self.earlier_away_ms[0]) as f64 / 2000.0
    }

    pub(super) fn set_conditions(&mut self, conditions: &RunConditions) {
        self.home_cores = conditions.home_cores;
        for (name, work) in &mut self.guests {
            work.speed = conditions.speeds.get(name).copied().or(work.speed);
        }
    }

    pub(super) fn add_sample(&mut self, sample: Sample, conditions: &RunConditions) {
        self.set_conditions(conditions);
        let interval_s = (sample.age.as_secs_f64() - self.age_s).max(0.0);
        self.age_s += interval_s;
        self.earlier_away_ms = [self.earlier_away_ms[1], self.away_cpu_ms()];
        self.call_wait_s += interval_s * sample.call_wait;
        self.home_cpu.update(sample.cpu_ms_by_tree);
        sample.point_ages_ms.into_iter().for_each(|age| self.coverage.add_sample(age));
        self.calls.add_sample(sample.calls);
        if let Some((obstacle, example)) = sample.obstacle {
            let entry = self.obstacles.entry(obstacle).or_default();
            *entry = (entry.0 + interval_s, example);
        }
        let time_s = self.age_s - self.call_wait_s;
        let work_s = (self.home_cpu.total_ms as f64 + self.away_work_ms()) / 1000.0;
        let (window_s, window_work_s) = (time_s - self.window_start_s.0, work_s - self.window_start_s.1);
        if self.guests.is_empty() || window_s >= WINDOW_MIN_S {
            self.slack_s += (window_s - window_work_s / self.home_cores).max(0.0);
            self.window_start_s = (time_s, work_s);
        }
    }

    #[expect(clippy::cast_possible_truncation, reason = "the casts saturate")]
    pub(crate) fn basis(&self) -> GainBasis {
        let away_work =
            if self.away_cpu_ms() == 0 { 1.0 } else { self.away_work_ms() / self.away_cpu_ms() as f64 };
        GainBasis {
            home_millicores: (self.home_cores * 1000.0).round() as u32,
            away_work_percent: (away_work * 100.0).round() as u32,
            slack_ms: (self.slack_s * 1000.0) as u64,
            call_wait_ms: (self.call_wait_s * 1000.0) as u64,
            obstacle: self.main_obstacle(),
            coverage: self.coverage.summary(),
        }
    }

    /// Returns the report up to the last sample, unless the run is too young for one.
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
    pub(super) fn so_far(&self) -> Option<RunReport> {
        let (age_ms, home_ms) = ((self.age_s * 1000.0) as u64, self.home_cpu.total_ms);
        (self.age_s >= WINDOW_MIN_S)
            .then(|| RunReport::new(&self.basis(), age_ms, home_ms, self.away_cpu_ms(), self.guests.len()))
    }

    /// Returns the report, and an example of its obstacle.
    pub(super) fn finish(mut self, run_ms: u64, reaped_cpu_ms: u64) -> (RunReport, Option<String>) {
        let home_cpu_ms = reaped_cpu_ms.max(self.home_cpu.total_ms);
        let report =
            RunReport::new(&self.basis(), run_ms, home_cpu_ms, self.away_cpu_ms(), self.guests.len());
        (report, report.obstacle.and_then(|obstacle| self.obstacles.remove(&obstacle)?.1))
    }

    fn main_obstacle(&self) -> Option<RunObstacle> {
        let times = || self.obstacles.iter().map(|(obstacle, (seconds, _))| (*obstacle, *seconds));
        let (longest, _) = times().max_by(|one, other| one.1.total_cmp(&other.1))?;
        let limited_s: f64 = times().map(|(_, seconds)| seconds).sum();
        (limited_s >= (self.age_s * LIMITED_SHARE_MIN).max(LIMITED_MIN_S)).then_some(longest)
    }

    fn away_cpu_ms(&self) -> u64 {
        self.guests.values().fold(0, |sum, work| work.cpu_ms.saturating_add(sum))
    }

    fn away_work_ms(&self) -> f64 {
        self.guests.values().map(|work| work.cpu_ms as f64 * work.speed.unwrap_or(1.0)).sum()
    }
}

/// The shortest time over which the slack of a run with guests is computed, in seconds. Guests report once a second, out
/// of step with the samples.
const WINDOW_MIN_S: f64 = 2.5;

/// A report names an obstacle if the run was limited for this share of its time. Every run has a start and a tail.
const LIMITED_SHARE_MIN: f64 = 0.35;

/// The seconds for which it must have been limited, so that a single sample decides nothing.
const LIMITED_MIN_S: f64 = 1.5;

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays phases of 30 s on a home with 4 cores. Each has its busy cores at home and away, and its wait for calls.
    fn gain_percent(guest_speed: f64, phases: &[(u64, u64, f64)]) -> u32 {
        let speeds = [("n2".to_owned(), guest_speed)].into();
        let conditions = RunConditions { home_cores: 4.0, speeds, ..RunConditions::default() };
        let (mut meter, mut home_ms, mut age_ms) = (RunMeter::default(), 0, 0);
        for (at_home, away, call_wait) in phases.iter().flat_map(|phase| [*phase; 30]) {
            (home_ms, age_ms) = (home_ms + 1000 * at_home, age_ms + 1000);
            if away > 0 {
                meter.add_guest_cpu("n2", 1000 * away);
            }
            let (age, cpu_ms_by_tree) = (Duration::from_millis(age_ms), [((1, 1), home_ms)].into());
            meter.add_sample(Sample { age, cpu_ms_by_tree, call_wait, ..Sample::default() }, &conditions);
        }
        meter.finish(age_ms, 0).0.gain_percent
    }

    #[test]
    fn only_work_beyond_the_cores_of_home_is_a_gain() {
        assert_eq!(gain_percent(1.0, &[(4, 12, 0.0)]), 400);
        assert_eq!(gain_percent(0.5, &[(4, 12, 0.0)]), 250);
        assert_eq!(gain_percent(1.0, &[(1, 0, 0.0), (4, 12, 0.0), (0, 0, 0.0)]), 200);
        assert_eq!(gain_percent(1.0, &[(1, 2, 0.0)]), 100);
        assert_eq!(gain_percent(1.0, &[(4, 0, 0.0)]), 100);
        assert_eq!(gain_percent(1.0, &[(0, 1, 0.5)]), 50);
    }

    #[test]
    fn orphans_and_zombies_count_once() {
        let mut cpu = HomeCpu::default();
        let mut total_after = |trees: &[(u32, u64)]| {
            cpu.update(trees.iter().map(|(pid, ms)| ((*pid, 0), *ms)).collect());
            cpu.total_ms
        };
        assert_eq!(total_after(&[(1, 500)]), 500);
        assert_eq!(total_after(&[(1, 100)]), 500);
        assert_eq!(total_after(&[(1, 500), (2, 300)]), 800);
        assert_eq!(total_after(&[(1, 500), (3, 200)]), 800);
        assert_eq!(total_after(&[(1, 600)]), 900);
    }
}
