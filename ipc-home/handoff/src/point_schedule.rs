//! Decides when home takes a recovery point of a family that is away.
//!
//! A point is most useful right after a burst of effects, because it then covers the computation until the next burst.
//! Points together may take a twentieth of the time away.

use std::time::{Duration, Instant};

/// The reason to take a point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PointNeed {
    /// The family is not covered.
    Uncovered,
    /// The family has appended to a file since its point from this time, and might not write the same bytes again.
    HasAppended(Instant),
    /// The family is covered by a point from this time, and a newer one would only save work.
    Refresh(Instant),
}

/// A family's memory and CPU time, as measured by its guest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FamilySize {
    /// The resident memory.
    pub bytes: u64,
    /// The CPU time at that guest.
    pub cpu_time: Duration,
}

/// The schedule of one family's recovery points.
#[derive(Clone, Debug)]
pub struct PointSchedule {
    /// The time at which the budget was, or will be, exactly used up.
    spent_until: Instant,
    not_before: Instant,
    /// When the family was last found to have computed nothing since its point.
    idle_at: Instant,
    /// The latest wait for the point of another family.
    turn_wait: Duration,
    last_change_at: Instant,
    /// When the coverage has ended, or the latest attempt if that was later.
    waiting_since: Instant,
    /// The time without effects after which a burst counts as over.
    quiet_time: Duration,
    /// The family at the latest attempt, and how long that took.
    last_attempt: Option<(FamilySize, Duration)>,
    /// When the point in use was complete, if it has not been judged yet.
    covered_since: Option<Instant>,
    consecutive_failures: u32,
    /// Number of consecutive attempts that have failed or have not paid.
    wasted_attempts: u32,
}

impl PointSchedule {
    /// Creates the schedule of a family that has just left home.
    #[must_use]
    pub fn new(now: Instant) -> PointSchedule {
        PointSchedule {
            spent_until: now.checked_sub(INITIAL_BUDGET * BUDGET_DIVISOR).unwrap_or(now),
            not_before: now,
            idle_at: now,
            turn_wait: Duration::ZERO,
            last_change_at: now,
            waiting_since: now,
            quiet_time: QUIET_TIME_MIN,
            last_attempt: None,
            covered_since: None,
            consecutive_failures: 0,
            wasted_attempts: 0,
        }
    }

    /// Records an effect or an append.
    pub fn on_change(&mut self, now: Instant) {
        self.last_change_at = now;
    }

    /// Records that the family is no longer covered. If its point did not last, the pause was probably part of a burst.
    pub fn on_coverage_ended(&mut self, now: Instant) {
        self.waiting_since = now;
        let Some((since, (_, cost))) = self.covered_since.take().zip(self.last_attempt) else { return };
        if now.saturating_duration_since(since) >= cost * USEFUL_LIFE_FACTOR {
            (self.quiet_time, self.wasted_attempts) = (QUIET_TIME_MIN.max(self.quiet_time / 2), 0);
        } else {
            self.on_wasted_attempt();
        }
    }

    /// Lengthens the quiet time by a growing factor. The pause of one process can hold up all others of its run, so the budget
    /// alone would let useless points cost a run much more than its share.
    fn on_wasted_attempt(&mut self) {
        self.wasted_attempts = BACKOFF_DOUBLINGS_MAX.min(self.wasted_attempts + 1);
        self.quiet_time = QUIET_TIME_MAX.min(self.quiet_time * (1 << self.wasted_attempts));
    }

    /// Returns when to measure the family for its next point.
    #[must_use]
    pub fn due_at(&self, need: PointNeed) -> Instant {
        self.not_before.max(match need {
            PointNeed::Uncovered => self.end_of_burst(self.quiet_time),
            PointNeed::HasAppended(taken_at) => (self.last_change_at
                + self.quiet_time.max(APPEND_QUIET_TIME))
            .min(taken_at + APPEND_INTERVAL_MAX),
            PointNeed::Refresh(taken_at) => taken_at.max(self.idle_at) + REFRESH_INTERVAL,
        })
    }

    /// Returns whether to take the point now. Otherwise it is postponed.
    pub fn admit(&mut self, now: Instant, need: PointNeed, size: FamilySize) -> bool {
        let last_cpu_time = self.last_attempt.map_or(Duration::ZERO, |(last, _)| last.cpu_time);
        let is_idle = size.cpu_time.abs_diff(last_cpu_time) < REFRESH_CPU_TIME_MIN;
        if matches!(need, PointNeed::Refresh(_)) && is_idle {
            self.idle_at = now;
            return false;
        }
        if assumed_cost(size.bytes) > POINT_TIME_MAX {
            self.postpone(now);
            return false;
        }
        let cost = self.expected_cost(size.bytes);
        // An expensive point is worth more certainty that the burst is over.
        let quiet_until = self.end_of_burst(cost / COST_PER_QUIET_TIME);
        self.not_before = (self.spent_until + cost * BUDGET_DIVISOR).max(quiet_until);
        self.not_before <= now
    }

    /// Postpones the next point by a minute, because the family cannot have one now.
    pub fn postpone(&mut self, now: Instant) {
        self.not_before = now + REFRESH_INTERVAL;
    }

    /// Postpones a point because another family's is in progress. Many waiting families ask less and less often, but
    /// the few of a pool must not leave the turn unused while they are uncovered.
    pub fn wait_for_turn(&mut self, now: Instant) {
        self.turn_wait = (self.turn_wait * 5 / 4).clamp(TURN_WAIT_MIN, TURN_WAIT_MAX);
        self.not_before = now + self.turn_wait;
    }

    /// Records an attempt that has taken `cost`, and has ended now.
    pub fn on_attempt(&mut self, now: Instant, size: FamilySize, cost: Duration, has_succeeded: bool) {
        // A long time without points does not justify a long series of them.
        let earliest = now.checked_sub((POINT_TIME_MAX + cost) * BUDGET_DIVISOR).unwrap_or(self.spent_until);
        self.spent_until = self.spent_until.max(earliest) + cost * BUDGET_DIVISOR;
        (self.last_attempt, self.turn_wait) = (Some((size, cost)), Duration::ZERO);
        self.waiting_since = now;
        self.covered_since = has_succeeded.then_some(now);
        if !has_succeeded {
            self.on_wasted_attempt();
        }
        // A link that is too slow for this family stays so, but the node may also just have stalled once.
        let failures = if cost >= POINT_TIME_MAX { BACKOFF_DOUBLINGS_MAX / 2 } else { 1 };
        self.consecutive_failures = if has_succeeded { 0 } else { self.consecutive_failures + failures };
        let backoff = cost * ((1 << self.consecutive_failures.min(BACKOFF_DOUBLINGS_MAX)) - 1);
        self.not_before = self.spent_until.max(now + backoff);
    }

    /// Returns when the family will have been quiet for `quiet_time`, or has been busy for much longer. Without a point,
    /// reads and appends count as effects, so a filter would never be quiet.
    fn end_of_burst(&self, quiet_time: Duration) -> Instant {
        (self.last_change_at + quiet_time).min(self.waiting_since + quiet_time * BUSY_TIME_FACTOR)
    }

    fn expected_cost(&self, bytes: u64) -> Duration {
        let Some((last, cost)) = self.last_attempt else { return assumed_cost(bytes) };
        let growth = assumed_cost(bytes).div_duration_f64(assumed_cost(last.bytes));
        // The last point may have been the first, which sends all pages. An excess is repaid before the next one.
        let of_known_memory = cost.mul_f64(growth.min(1.0)).min(assumed_cost(bytes.min(last.bytes)));
        // New memory must be sent, as slowly as the last. A short task would end before it had repaid that.
        of_known_memory + cost.mul_f64((growth - 1.0).max(0.0))
    }
}

/// Returns the time that a point takes if all pages must be sent.
fn assumed_cost(bytes: u64) -> Duration {
    FIXED_COST + COST_PER_MIB * u32::try_from(bytes >> 20).unwrap_or(u32::MAX)
}

/// The longest time for which a point may stop a family.
pub const POINT_TIME_MAX: Duration = Duration::from_secs(5);

/// Points may take this fraction of the time away, plus [`INITIAL_BUDGET`].
const BUDGET_DIVISOR: u32 = 20;
const INITIAL_BUDGET: Duration = Duration::from_millis(100);

const QUIET_TIME_MIN: Duration = Duration::from_millis(10);
const QUIET_TIME_MAX: Duration = Duration::from_secs(5);

/// The time without effects is also at least this fraction of a point's expected cost.
const COST_PER_QUIET_TIME: u32 = 4;

/// A family that is never quiet gets a point after this multiple of its quiet time.
const BUSY_TIME_FACTOR: u32 = 100;

const TURN_WAIT_MIN: Duration = Duration::from_millis(10);
const TURN_WAIT_MAX: Duration = Duration::from_secs(1);

/// A program that appends more often than this is a filter, whose output nobody usually reads yet.
const APPEND_QUIET_TIME: Duration = Duration::from_secs(1);

/// A program that never stops appending gets a point this often.
const APPEND_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A point has paid if it has covered this multiple of its cost.
const USEFUL_LIFE_FACTOR: u32 = 10;

const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The CPU time since its point below which a covered family gets no new one.
const REFRESH_CPU_TIME_MIN: Duration = Duration::from_secs(1);

const BACKOFF_DOUBLINGS_MAX: u32 = 10;

const FIXED_COST: Duration = Duration::from_millis(10);
const COST_PER_MIB: Duration = Duration::from_millis(2);

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SMALL: FamilySize = FamilySize { bytes: 8 << 20, cpu_time: Duration::ZERO };

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Returns a time that is far enough from the clock's origin.
    fn start() -> Instant {
        Instant::now() + Duration::from_secs(3600)
    }

    proptest! {
        #[test]
        fn points_stay_within_their_budget(
            attempts in prop::collection::vec((0..3000_u64, 1..400_u64, any::<bool>()), 1..200),
        ) {
            let (began, mut spent) = (start(), Duration::ZERO);
            let (mut schedule, mut now) = (PointSchedule::new(began), began);
            for (gap, cost, has_succeeded) in attempts {
                now += ms(gap);
                schedule.on_change(now);
                schedule.on_coverage_ended(now);
                now = schedule.due_at(PointNeed::Uncovered);
                if !schedule.admit(now, PointNeed::Uncovered, SMALL) {
                    now = schedule.due_at(PointNeed::Uncovered);
                    prop_assert!(schedule.admit(now, PointNeed::Uncovered, SMALL));
                }
                prop_assert!(spent < (now - began) / 20 + ms(100));
                (now, spent) = (now + ms(cost), spent + ms(cost));
                schedule.on_attempt(now, SMALL, ms(cost), has_succeeded);
            }
        }
    }

    #[test]
    fn the_wait_after_an_effect_grows_while_points_do_not_last() {
        let mut now = start();
        let mut schedule = PointSchedule::new(now);
        let waits = [9, 9, 9, 10, 10, 10, 10].map(|life| {
            now += ms(1000);
            schedule.on_attempt(now, SMALL, ms(1), true);
            now += ms(life);
            schedule.on_change(now);
            schedule.on_coverage_ended(now);
            (schedule.due_at(PointNeed::Uncovered) - now).as_millis()
        });
        assert_eq!(waits, [20, 80, 640, 320, 160, 80, 40]);
    }

    #[test]
    fn a_family_that_is_never_quiet_gets_points_at_growing_intervals() {
        let began = start();
        let (mut schedule, mut taken) = (PointSchedule::new(began), Vec::new());
        for now in (0..16_000).map(|count| began + ms(count)) {
            schedule.on_change(now);
            if schedule.due_at(PointNeed::Uncovered) <= now
                && schedule.admit(now, PointNeed::Uncovered, SMALL)
            {
                schedule.on_attempt(now, SMALL, ms(20), true);
                schedule.on_coverage_ended(now);
                taken.push((now - began).as_secs());
            }
        }
        assert_eq!(taken, [1, 3, 11]);
    }

    #[test]
    fn a_family_that_appends_steadily_gets_a_point_twice_a_minute() {
        let began = start();
        let (mut schedule, mut taken) = (PointSchedule::new(began), vec![0]);
        for time in (0..100_000).step_by(200) {
            let (now, need) = (began + ms(time), PointNeed::HasAppended(began + ms(taken[taken.len() - 1])));
            schedule.on_change(now);
            if schedule.due_at(need) <= now && schedule.admit(now, need, SMALL) {
                schedule.on_attempt(now, SMALL, ms(20), true);
                taken.push(time);
            }
        }
        assert_eq!(taken, [0, 30_000, 60_000, 90_000]);
    }

    #[test]
    fn a_pool_worker_is_covered_soon_after_each_task() {
        let began = start();
        let mut schedule = PointSchedule::new(began);
        for task_end in [200, 3200, 6200, 9200].map(|time| began + ms(time)) {
            schedule.on_change(task_end);
            schedule.on_coverage_ended(task_end);
            // Three others have their turn first.
            (0..3).for_each(|_| schedule.wait_for_turn(schedule.due_at(PointNeed::Uncovered)));
            let now = schedule.due_at(PointNeed::Uncovered);
            assert!(now - task_end < ms(50) && schedule.admit(now, PointNeed::Uncovered, SMALL));
            schedule.on_attempt(now + ms(60), SMALL, ms(60), true);
        }
    }

    #[test]
    fn a_large_family_waits_longer_for_the_end_of_a_burst() {
        let began = start();
        let (mut schedule, now) = (PointSchedule::new(began), began + ms(100_000));
        schedule.on_change(now);
        schedule.on_coverage_ended(now);
        assert!(schedule.clone().admit(now + ms(10), PointNeed::Uncovered, SMALL));
        assert!(!schedule.admit(
            now + ms(10),
            PointNeed::Uncovered,
            FamilySize { bytes: 195 << 20, ..SMALL }
        ));
        assert_eq!(schedule.due_at(PointNeed::Uncovered), now + ms(100));
    }

    #[test]
    fn a_family_that_grows_on_a_slow_guest_saves_up_for_its_next_point() {
        let (began, mut schedule) = (start(), PointSchedule::new(start()));
        schedule.on_attempt(began, SMALL, ms(104), true);
        let admits = |bytes, time| {
            schedule.clone().admit(began + ms(time), PointNeed::Uncovered, FamilySize { bytes, ..SMALL })
        };
        // The first point has taken four times the assumed 26 ms, and so would the 234 ms for the new memory.
        assert_eq!(
            [admits(8 << 20, 700), admits(125 << 20, 19_000), admits(125 << 20, 20_000)],
            [true, false, true]
        );
    }

    #[test]
    fn only_a_family_that_computes_gets_a_new_point_each_minute() {
        let began = start();
        let (mut schedule, need) = (PointSchedule::new(began), PointNeed::Refresh(began));
        assert!(!schedule.admit(schedule.due_at(need), need, SMALL));
        assert_eq!(schedule.due_at(need), began + ms(120_000));
        assert!(schedule.admit(schedule.due_at(need), need, FamilySize { cpu_time: ms(1000), ..SMALL }));
    }

    #[test]
    fn an_idle_family_gets_a_point_right_after_its_next_effect() {
        let began = start();
        let (mut schedule, need) = (PointSchedule::new(began), PointNeed::Refresh(began));
        let now = schedule.due_at(need);
        assert!(!schedule.admit(now, need, SMALL));
        schedule.on_change(now);
        schedule.on_coverage_ended(now);
        assert_eq!(schedule.due_at(PointNeed::Uncovered), now + ms(10));
    }

    #[test]
    fn a_point_that_has_timed_out_twice_is_not_tried_for_an_hour() {
        let now = start();
        let mut schedule = PointSchedule::new(now);
        (0..2).for_each(|_| schedule.on_attempt(now, SMALL, POINT_TIME_MAX, false));
        assert!(schedule.due_at(PointNeed::Uncovered) > now + Duration::from_secs(3600));
    }

    #[test]
    fn a_family_that_would_pause_too_long_gets_no_point() {
        let began = start();
        let admits = |bytes| {
            let size = FamilySize { bytes, ..SMALL };
            PointSchedule::new(began).admit(began + ms(1_000_000), PointNeed::Uncovered, size)
        };
        assert_eq!([2 << 30, 3 << 30, u64::MAX].map(admits), [true, false, false]);
    }
}
