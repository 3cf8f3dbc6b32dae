//! Compares the CPU time that a family costs its home with the work that it does away, and remembers the programs that
//! do not pay.
//!
//! [Estimates](super::payback) see only reads, writes and sleeps. A process that mostly creates, renames or maps files looks
//! CPU-bound at home, and only its migration shows what it costs.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::adoption::SHORT_TASK_CPU_S_MAX;
use super::fair_share::key_to_evict;
use super::payback::first_migration_cpu_s;
use super::profile::PROGRAMS_MAX;
use super::tunables::Tunables;

/// The CPU-seconds of a family that is away.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, derive_more::Display)]
#[display("cost its home {home_s:.2} CPU seconds for {work_s:.2} of work")]
pub struct AwayCost {
    /// Those of its home warden. The deputy's do not count, because its calls would take as long in a program at home.
    pub home_s: f64,
    /// Those of its bodies.
    pub work_s: f64,
}

impl AwayCost {
    fn is_loss(self) -> bool {
        self.home_s > COST_PER_WORK_MAX * self.work_s
    }
}

/// The CPU-seconds that home must have spent before a family or a program is judged.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Evidence(f64);

impl Evidence {
    /// The amount for large families, and for many short ones. Fetching large libraries costs up to half as much.
    pub const FULL: Evidence = Evidence(2.0);

    /// Returns the amount for a family of this size. A small one needs less, because a wrong verdict is cheap to undo.
    #[must_use]
    pub fn for_family(mem_mib: f64, tunables: &Tunables) -> Evidence {
        Evidence((EVIDENCE_IN_MIGRATIONS * first_migration_cpu_s(mem_mib, tunables)).min(Evidence::FULL.0))
    }
}

/// Watches one family while it stays at one guest.
#[derive(Clone, Copy, Debug, Default)]
pub struct CostWatch {
    period_start: Option<(Duration, AwayCost)>,
    last_work_s: f64,
    /// The sum of the latest periods, as far as each was a loss.
    losses: AwayCost,
}

impl CostWatch {
    /// Takes the totals so far. Returns the cost of the latest periods if the family should come home.
    pub fn observe(&mut self, total: AwayCost, evidence: Evidence, now: Duration) -> Option<AwayCost> {
        // Periods end only at reports, because a guest that is silent would seem to do no work.
        if total.work_s <= std::mem::replace(&mut self.last_work_s, total.work_s) {
            return None;
        }
        let (started_at, start) = *self.period_start.get_or_insert((now, total));
        let period = AwayCost { home_s: total.home_s - start.home_s, work_s: total.work_s - start.work_s };
        let period_cpu_s = evidence.0 / PERIODS_PER_EVIDENCE;
        let is_expired = now.saturating_sub(started_at).as_secs_f64() > period_cpu_s / BURDEN_CORES_MIN;
        if period.home_s < period_cpu_s && !is_expired {
            return None;
        }
        self.period_start = Some((now, total));
        let earlier = std::mem::take(&mut self.losses);
        if period.is_loss() && !is_expired {
            self.losses =
                AwayCost { home_s: earlier.home_s + period.home_s, work_s: earlier.work_s + period.work_s };
        }
        // A single period may have ended at a late report.
        (earlier.is_loss() && self.losses.home_s >= evidence.0).then_some(self.losses)
    }
}

/// The results of the recent migrations of each program.
#[derive(Clone, Debug, Default)]
pub struct ProgramCosts(BTreeMap<ProgramOfUser, ProgramCost>);

/// A UID, and a hash of the programs of a process and its ancestors. The workers of all Python pools run the same program,
/// and differ only in who started them.
pub type ProgramOfUser = (u32, u64);

#[derive(Clone, Copy, Debug, Default)]
struct ProgramCost {
    /// Sums over the recent families, of which older ones count less.
    recent: AwayCost,
    /// Their number, weighted in the same way.
    count: f64,
    /// The most CPU time that one of those had used when it ended or came home at a loss.
    longest_cpu_s: f64,
    /// Whether `recent` has been a loss ever since it was a proven one.
    is_on_probation: bool,
    recorded_at: Duration,
}

/// The reason why the processes of a program stay at home for now.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probation {
    /// The cost of the program's recent migrations.
    pub cost: AwayCost,
    /// The CPU time at home after which a process may leave anyway, because it may behave differently by then.
    pub wait_cpu_s: f64,
}

impl ProgramCosts {
    /// Records the cost of a family that has ended or come home after `cpu_s` CPU-seconds on all nodes.
    pub fn record(
        &mut self,
        program: ProgramOfUser,
        cost: AwayCost,
        cpu_s: f64,
        evidence: Evidence,
        now: Duration,
    ) {
        let mut entry = self.0.remove(&program).filter(|entry| entry.is_current(now)).unwrap_or_default();
        if self.0.len() >= PROGRAMS_MAX {
            let entries = self.0.iter().map(|(key, entry)| (*key, key.0, entry.recorded_at));
            key_to_evict(entries).and_then(|key| self.0.remove(&key));
        }
        entry.recent.home_s = OLDER_WEIGHT * entry.recent.home_s + cost.home_s;
        entry.recent.work_s = OLDER_WEIGHT * entry.recent.work_s + cost.work_s;
        entry.count = OLDER_WEIGHT * entry.count + 1.0;
        let is_loss = entry.is_loss();
        entry.longest_cpu_s = if is_loss { entry.longest_cpu_s.max(cpu_s) } else { 0.0 };
        entry.is_on_probation = is_loss && (entry.is_on_probation || entry.recent.home_s >= evidence.0);
        self.0.insert(program, ProgramCost { recorded_at: now, ..entry });
    }

    /// Returns the probation of a program whose recent migrations have not paid.
    pub fn probation(&self, program: &ProgramOfUser, now: Duration) -> Option<Probation> {
        let entry = self.0.get(program).filter(|entry| entry.is_current(now) && entry.is_on_probation)?;
        Some(Probation {
            cost: entry.recent,
            wait_cpu_s: (WAIT_PER_CPU_S * entry.longest_cpu_s).min(WAIT_CPU_S_MAX),
        })
    }
}

impl Probation {
    /// Returns the probation of a process that is brought home. It doubles with each earlier recall.
    #[must_use]
    pub fn after_recall(cost: AwayCost, evidence: Evidence, earlier_recalls: u8) -> Probation {
        let first_wait_s = WAIT_PER_EVIDENCE * evidence.0;
        Probation { cost, wait_cpu_s: first_wait_s * f64::from(1 << earlier_recalls.min(DOUBLINGS_MAX)) }
    }
}

impl ProgramCost {
    fn is_loss(&self) -> bool {
        let AwayCost { home_s, work_s } = self.recent;
        let are_short = work_s <= SHORT_TASK_CPU_S_MAX * self.count;
        self.recent.is_loss() || are_short && home_s > SHORT_FAMILY_COST_PER_WORK_MAX * work_s
    }

    fn is_current(&self, now: Duration) -> bool {
        now.saturating_sub(self.recorded_at) < MEMORY_TIME
    }
}

/// Home's CPU time for each CPU-second of work above which a family does not pay. It is below 1, because traps make the
/// same work take longer at a guest.
const COST_PER_WORK_MAX: f64 = 0.8;

/// The same for short families. Their figures omit the agent's work for each and the last moments of its warden, and they
/// spend much of their time at a guest on filling caches.
const SHORT_FAMILY_COST_PER_WORK_MAX: f64 = 0.4;

/// A family's [`Evidence`], as a multiple of the cost of its migration.
const EVIDENCE_IN_MIGRATIONS: f64 = 8.0;

/// Number of periods into which a [`CostWatch`] divides the evidence.
const PERIODS_PER_EVIDENCE: f64 = 4.0;

/// A family that takes less of home's CPU is no burden, however little it computes.
const BURDEN_CORES_MIN: f64 = 1.0 / 60.0;

/// Weight that a program's earlier families keep when another is recorded.
const OLDER_WEIGHT: f64 = 0.97;

/// A program's processes stay at home for this multiple of the CPU time of those that did not pay.
const WAIT_PER_CPU_S: f64 = 3.0;
const WAIT_CPU_S_MAX: f64 = 60.0;

/// After its first recall, a process stays at home for this multiple of the evidence.
const WAIT_PER_EVIDENCE: f64 = 10.0;
const DOUBLINGS_MAX: u8 = 7;

/// Time after which a program is tried again, because it or its input may have changed.
const MEMORY_TIME: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use super::*;

    const PROGRAM: ProgramOfUser = (1000, 1);

    /// Takes home's CPU time and the reported work of each second, and returns the second of the recall.
    fn recalled_at(rates: impl Fn(u64) -> (f64, f64)) -> Option<u64> {
        recalled_with(Evidence::FULL, rates)
    }

    fn recalled_with(evidence: Evidence, rates: impl Fn(u64) -> (f64, f64)) -> Option<u64> {
        let (mut watch, mut total) = (CostWatch::default(), AwayCost { home_s: 9.0, work_s: 0.0 });
        (0..1000).find(|second| {
            let (home_s, work_s) = rates(*second);
            total = AwayCost { home_s: total.home_s + home_s, work_s: total.work_s + work_s };
            watch.observe(total, evidence, Duration::from_secs(*second)).is_some()
        })
    }

    #[test]
    fn only_a_lasting_loss_brings_a_family_home() {
        assert_eq!(recalled_at(|_| (0.5, 0.2)), Some(4));
        assert_eq!(recalled_at(|second| if second < 600 { (0.0, 1.0) } else { (0.5, 0.2) }), Some(604));
        assert_eq!(recalled_at(|_| (0.5, 1.0)), None);
        assert_eq!(recalled_at(|second| if second == 1 { (3.0, 0.1) } else { (0.1, 1.0) }), None, "a burst");
        assert_eq!(recalled_at(|_| (0.01, 0.001)), None, "an idle family");
        assert_eq!(
            recalled_at(|second| (0.5, if second % 9 == 0 { 9.0 } else { 0.0 })),
            None,
            "rare reports"
        );
    }

    #[test]
    fn a_small_family_is_judged_sooner_and_holds_back_its_siblings() {
        let [small, large] = [7.0, 500.0].map(|mem_mib| Evidence::for_family(mem_mib, &Tunables::default()));
        assert_eq!(
            [small, large].map(|evidence| recalled_with(evidence, |_| (0.25, 0.1))),
            [Some(2), Some(8)]
        );
        assert_eq!(recalled_with(small, |_| (0.01, 0.001)), None, "an idle family");

        let (mut costs, now) = (ProgramCosts::default(), Duration::ZERO);
        costs.record(PROGRAM, AwayCost { home_s: 0.5, work_s: 0.2 }, 0.5, small, now);
        costs.record(PROGRAM, AwayCost { home_s: 0.1, work_s: 0.1 }, 0.2, Evidence::FULL, now);
        assert_eq!(costs.probation(&PROGRAM, now).unwrap().wait_cpu_s, 1.5);
    }

    #[test]
    fn a_program_is_judged_by_several_short_tasks_and_forgiven() {
        let (mut costs, now) = (ProgramCosts::default(), Duration::ZERO);
        for _ in 0..12 {
            assert_eq!(costs.probation(&PROGRAM, now), None);
            costs.record(PROGRAM, AwayCost { home_s: 0.2, work_s: 0.1 }, 0.25, Evidence::FULL, now);
        }
        assert_eq!(costs.probation(&PROGRAM, now).unwrap().wait_cpu_s, 0.75);
        assert_eq!([costs.probation(&(1000, 2), now), costs.probation(&PROGRAM, MEMORY_TIME)], [None, None]);
        costs.record(PROGRAM, AwayCost { home_s: 0.2, work_s: 5.0 }, 7.5, Evidence::FULL, now);
        assert_eq!(costs.probation(&PROGRAM, now), None);
    }

    #[test]
    fn short_families_must_pay_better_than_long_ones() {
        let is_on_probation = |home_s, work_s| {
            let (mut costs, now) = (ProgramCosts::default(), Duration::ZERO);
            (0..40).for_each(|_| {
                costs.record(PROGRAM, AwayCost { home_s, work_s }, work_s, Evidence::FULL, now)
            });
            costs.probation(&PROGRAM, now).is_some()
        };
        assert_eq!(
            [is_on_probation(0.15, 0.3), is_on_probation(0.1, 0.3), is_on_probation(1.5, 3.0)],
            [true, false, false]
        );
    }

    #[test]
    fn the_number_of_programs_is_limited() {
        let mut costs = ProgramCosts::default();
        for program in [PROGRAM].into_iter().chain((0..).map(|hash| (1001, hash)).take(PROGRAMS_MAX + 9)) {
            costs.record(program, AwayCost::default(), 0.0, Evidence::FULL, Duration::ZERO);
        }
        assert!(costs.0.contains_key(&PROGRAM), "another user's program must stay");
        assert_eq!(costs.0.len(), PROGRAMS_MAX);
    }
}
