//! Brings a family home when its accesses to shared memory that stays at home take too much of its time.

use std::time::{Duration, Instant};

use ipc_home::guest::TripSummary;

use super::AutoRecall;
use crate::control::RecallCause;
use crate::cooldown::TripCost;
use crate::home::Family;

/// The guest's latest report of the family's remote accesses, and when it arrived.
#[derive(Debug, Default)]
pub(in crate::home) struct LatestTrips(Option<(TripSummary, Instant)>);

impl LatestTrips {
    /// Returns the percentage of its time that the family currently spends on remote accesses.
    pub(crate) fn percent(&self) -> u8 {
        let recent = self.0.filter(|(_, at)| at.elapsed() < REPORT_LIFETIME);
        recent.map_or(0, |(trips, _)| trip_percent(&trips))
    }

    /// Handles a report of the guest that has the family. Only a family that load balancing may place is recalled: one
    /// that is pinned, or whose home is drained, stays where it is.
    pub(crate) fn on_summary(
        &mut self,
        trips: TripSummary,
        is_moving: bool,
        family: &Family,
        recall: &mut AutoRecall,
    ) {
        self.0 = Some((trips, Instant::now()));
        if family.detaches_new_processes
            && !is_moving
            && let Some((reason, cost)) = reason_to_return(&trips)
        {
            recall.request_for_trips(RecallCause::Need(reason.into()), cost, family);
        }
    }
}

/// Returns a phrase that completes "came home by itself, for ...", and its figures, if the trips take too much time.
fn reason_to_return(trips: &TripSummary) -> Option<(String, TripCost)> {
    let per_s = (u128::from(trips.accesses) * 1000).checked_div(trips.period.as_millis())?;
    let percent = trip_percent(trips);
    let cost = TripCost { accesses_per_s: u32::try_from(per_s).unwrap_or(u32::MAX), percent };
    let figures = format!("{per_s} accesses/s to shared memory, which took {percent} % of its time");
    if percent >= TRIP_PERCENT_MAX {
        return Some((figures, cost));
    }
    // Workers with short tasks queue for one lock, so the more of them are away, the fewer trips each makes. Together
    // they still keep that lock busy, and slow down the whole pool.
    let is_queueing = per_s >= QUEUEING_ACCESSES_PER_S_MIN && trips.trip_time > trips.cpu_time;
    is_queueing.then(|| (format!("{figures}, more than its computation"), cost))
}

fn trip_percent(trips: &TripSummary) -> u8 {
    let percent = (trips.trip_time.min(trips.period).as_micros() * 100).checked_div(trips.period.as_micros());
    percent.and_then(|percent| u8::try_from(percent).ok()).unwrap_or(0)
}

/// Percentage of its time on remote accesses at which a family comes home.
const TRIP_PERCENT_MAX: u8 = 50;

/// Rate of remote accesses from which a family also comes home if they take longer than its computation.
const QUEUEING_ACCESSES_PER_S_MIN: u128 = 50;

/// Time after which a report is outdated. The guest sends none while the family makes no access.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    fn in_one_second(accesses: u32, trip_ms: u64, cpu_ms: u64) -> Option<String> {
        let [period, trip_time, cpu_time] = [1000, trip_ms, cpu_ms].map(Duration::from_millis);
        reason_to_return(&TripSummary { period, accesses, trip_time, cpu_time }).map(|(reason, _)| reason)
    }

    #[test]
    fn a_family_returns_when_trips_take_half_of_its_time() {
        assert_eq!(in_one_second(1600, 499, 500), None);
        assert_eq!(
            in_one_second(1600, 500, 4000).unwrap(),
            "1600 accesses/s to shared memory, which took 50 % of its time"
        );
    }

    #[test]
    fn a_worker_that_queues_for_a_lock_returns_and_an_idle_one_stays() {
        assert!(in_one_second(120, 40, 12).unwrap().ends_with("4 % of its time, more than its computation"));
        assert_eq!(in_one_second(120, 40, 900), None);
        assert_eq!(in_one_second(20, 7, 1), None);
    }

    #[test]
    fn a_guest_may_report_any_figures() {
        assert_eq!(reason_to_return(&TripSummary::default()), None);
        let mut trips =
            TripSummary { accesses: u32::MAX, trip_time: Duration::MAX, ..TripSummary::default() };
        for period in [Duration::from_millis(1), Duration::MAX] {
            trips.period = period;
            assert_eq!(trip_percent(&trips), 100);
            assert!(reason_to_return(&trips).is_some());
        }
    }
}
