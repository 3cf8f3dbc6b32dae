//! Automatic recall: when a migrated program needs something that only works at home, its family is brought home and
//! stays for a cooldown.

pub(super) mod trips;

use std::time::Duration;

use machine::config::CAME_HOME_EXTENSION;
use machine::pid::LocalPid;
use machine::procfs;
use migration::arrive::cgroups::MemoryPools;
use tokio::time::{Instant, sleep_until};
use transport::Epoch;

use super::HomeWarden;
use super::events::Event;
use super::family::Family;
use super::family::loss::LossCause;
use super::identity::WardenContext;
use crate::control::{CameHomeRecord, RecallCause, Sharing};
use crate::cooldown::{self, ActiveCooldown, TripCost};
use crate::describe;
use crate::files::write_atomically;
use crate::messages::ToGuest;
use crate::size_claim::SizeClaim;

/// The state of automatic recalls: the pending cause and the outcome of earlier attempts.
#[derive(Debug, Default)]
pub(super) struct AutoRecall {
    /// Why the family must come home, if a recall is pending. A thread may be blocked until it has.
    pending_cause: Option<RecallCause>,
    /// The last cause that was only the cost of remote accesses, with that cost.
    costly_trips: Option<(RecallCause, TripCost)>,
    /// The epoch that began with the last automatic recall.
    last_recall_epoch: Option<Epoch>,
    /// Whether an automatic recall is in progress.
    pub(super) is_in_progress: bool,
    /// After a failed recall, the time of the next attempt and the current backoff.
    retry_schedule: Option<(Instant, Duration)>,
    /// Home's memory that is reserved for the pending recall.
    memory_claim: Option<SizeClaim>,
}

impl AutoRecall {
    /// Returns whether a recall is pending.
    pub(super) fn is_pending(&self) -> bool {
        self.pending_cause.is_some()
    }

    /// Returns whether the last recall attempt failed.
    pub(super) fn has_failed(&self) -> bool {
        self.retry_schedule.is_some()
    }

    /// Returns whether the recall has failed for more than a minute.
    pub(super) fn has_failed_for_long(&self) -> bool {
        self.retry_schedule.is_some_and(|(_, backoff)| backoff == RECALL_BACKOFF_MAX)
    }

    /// Returns whether the migration home that began this epoch was automatic rather than requested by an agent.
    pub(super) fn was_return_automatic(&self, context: &WardenContext, epoch: Epoch) -> bool {
        self.last_recall_epoch == Some(epoch)
            || ActiveCooldown::of_process(context.wardens_dir(), context.pid).is_some()
    }

    /// Requests a recall, unless the family is confined. After a failed recall the guest repeats its request at once,
    /// which the backoff ignores.
    pub(super) fn request(&mut self, cause: RecallCause, family: &Family) {
        if family.may_come_home() {
            self.record_cause(cause, Instant::now());
        }
    }

    /// Requests a recall for the cost of remote accesses, unless one is pending for another cause.
    pub(super) fn request_for_trips(&mut self, cause: RecallCause, cost: TripCost, family: &Family) {
        if !self.is_pending() {
            self.costly_trips = Some((cause.clone(), cost));
            self.request(cause, family);
        }
    }

    /// Records why the family must come home, unless a failed recall is still backing off. The first
    /// [`RecallCause::Need`] is kept for the report, because later ones may only follow from it. It replaces a fork or the cost of
    /// remote accesses as the cause.
    fn record_cause(&mut self, cause: RecallCause, now: Instant) {
        let is_due = self.retry_schedule.is_none_or(|(due, _)| due <= now);
        let is_need =
            |cause: &RecallCause| matches!(cause, RecallCause::Need(_)) && self.trip_cost(cause).is_none();
        if is_due && self.pending_cause.as_ref().is_none_or(|pending| is_need(&cause) && !is_need(pending)) {
            self.pending_cause = Some(cause);
        }
    }

    /// Returns the cost of remote accesses, if only that is the cause.
    fn trip_cost(&self, cause: &RecallCause) -> Option<TripCost> {
        self.costly_trips.as_ref().filter(|(for_trips, _)| for_trips == cause).map(|(_, cost)| *cost)
    }

    /// Records a failed recall and returns the time of the next attempt.
    fn record_failure(&mut self) -> Instant {
        let backoff =
            self.retry_schedule.map_or(RECALL_BACKOFF_MIN, |(_, last)| (last * 2).min(RECALL_BACKOFF_MAX));
        self.retry_schedule.insert((Instant::now() + backoff, backoff)).0
    }
}

impl HomeWarden {
    /// Requests a recall for a family of `bytes` whose guest is running out of memory, unless that would exhaust home's
    /// memory and so endanger other programs.
    pub(super) fn recall_for_memory(&mut self, bytes: u64) {
        if self.auto_recall.is_pending()
            || self.current_move.is_some()
            || self.pause_if_reserved_away(MEMORY_NEED, true)
        {
            return;
        }
        let Some(claim) = self.claim_home_memory("recall", bytes) else {
            // The guest repeats its request.
            return tracing::debug!(bytes, "cannot reserve the home node's memory for the family");
        };
        self.auto_recall.request(RecallCause::Need(MEMORY_NEED.into()), &self.family);
        self.auto_recall.memory_claim = self.auto_recall.is_pending().then_some(claim);
    }

    /// Reserves memory for the family's return if home can spare it. The workers of a pool ask at the same time.
    /// A warden may hold one claim for each purpose.
    pub(super) fn claim_home_memory(&self, purpose: &str, bytes: u64) -> Option<SizeClaim> {
        let path = self.context.settings.control_socket.with_extension(format!("{purpose}.returning"));
        let claim = SizeClaim::create(path).ok()?;
        let total = claim.resize(bytes).ok()?;
        (total < MemoryPools::of_process(self.family.representative_pid().get()).spare_bytes())
            .then_some(claim)
    }

    /// Asks the guest to freeze the family if it is a task without a reservation at home, and returns whether it is. All its
    /// threads must wait, because a mapped file may have changed.
    fn pause_if_reserved_away(&mut self, need: &str, is_for_memory: bool) -> bool {
        let mark = self.context.away_mark();
        if !mark.exists() {
            return false;
        }
        mark.record_pause(need, is_for_memory);
        // A family with a direct channel cannot be frozen.
        self.offloads.start_fallbacks(&self.guests);
        if let Some(guest) = self.current_guest() {
            guest.send(ToGuest::AwaitRecall { is_for_memory });
        }
        true
    }

    fn retry_recall_at(&self, due: Instant, cause: RecallCause) {
        let events = self.inbox.sender.clone();
        tokio::task::spawn_local(async move {
            sleep_until(due).await;
            drop(events.send(Event::RetryRecall(cause)));
        });
    }

    /// Performs the pending recall, so that the blocked thread can make its call at home.
    pub(super) async fn perform_recall(&mut self) {
        let Some(cause) = self.auto_recall.pending_cause.take() else { return };
        let _memory_claim = self.auto_recall.memory_claim.take();
        let first = self.context.pid;
        let (what, mut cooldown_pids) = match &cause {
            RecallCause::Need(what) if self.family.representative_pid() == first => {
                (what.to_string(), vec![first])
            }
            // The first process has ended, and any of the others may have the need.
            RecallCause::Need(what) => (what.to_string(), self.family.pids()),
            RecallCause::Fork(parent) => (cause.to_string(), vec![LocalPid::new(*parent)]),
        };
        let trip_cost = self.auto_recall.trip_cost(&cause);
        if self.handoff_state.is_away() {
            if self.pause_if_reserved_away(&what, false) {
                let due = Instant::now() + RESERVATION_POLL_INTERVAL;
                self.auto_recall.retry_schedule = Some((due, RESERVATION_POLL_INTERVAL));
                return self.retry_recall_at(due, cause);
            }
            self.auto_recall.is_in_progress = true;
            let returned = self.migrate_family(None, Sharing::Together).await;
            self.auto_recall.is_in_progress = false;
            if let Err(reason) = returned {
                let reason = describe(reason);
                tracing::warn!(%what, reason, "the family needs to return home, but the migration failed; will retry");
                let due = self.auto_recall.record_failure();
                if self.is_hold_deadlocked() {
                    self.give_up_family(LossCause::HoldDeadlocked);
                }
                return self.retry_recall_at(due, cause);
            }
        }
        // The balancer must find the cooldown as soon as the agent has read the report.
        cooldown_pids
            .retain(|pid| *pid != first || procfs::is_alive(first, self.context.first_process.start_ticks));
        let start = |pid| cooldown::start(self.context.wardens_dir(), pid, &what, trip_cost);
        if let Err(error) = cooldown_pids.into_iter().try_for_each(start) {
            tracing::warn!(%error, "cannot record the program's cooldown");
        }
        self.report_automatic_return(cause, false);
    }

    /// Drops any pending recall, and tells the agent why the family has come home without its request.
    pub(super) fn report_automatic_return(&mut self, cause: RecallCause, is_recovery: bool) {
        let last_recall_epoch = Some(self.handoff_state.placement().epoch());
        self.auto_recall = AutoRecall { last_recall_epoch, ..AutoRecall::default() };
        let (uid, command) =
            self.context.last_known_first_process().map(|first| (first.uids[0], first.comm)).unzip();
        let record = CameHomeRecord { command: command.unwrap_or_default(), cause, uid, is_recovery };
        let report = self.context.settings.control_socket.with_extension(CAME_HOME_EXTENSION);
        if let Err(error) = write_atomically(&report, record.encode()) {
            tracing::warn!(%error, "cannot record why the program came home");
        }
    }
}

/// The cause of a recall from a guest that is short of memory.
const MEMORY_NEED: &str = "more memory than its guest has left";

/// Interval at which a paused task checks whether its memory has been reserved at home.
const RESERVATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Initial backoff after a failed recall. It doubles with each failure.
const RECALL_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RECALL_BACKOFF_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_need_takes_precedence() {
        let [need, later, trips] = ["shmget", "openat", "trips"].map(|what| RecallCause::Need(what.into()));
        let fork = RecallCause::Fork(7);
        for causes in [[&need, &fork], [&fork, &need], [&need, &later], [&trips, &need]] {
            let costly_trips = Some((trips.clone(), TripCost { accesses_per_s: 1, percent: 1 }));
            let mut recall = AutoRecall { costly_trips, ..AutoRecall::default() };
            causes.into_iter().for_each(|cause| recall.record_cause(cause.clone(), Instant::now()));
            assert_eq!(recall.pending_cause.as_ref(), Some(&need));
        }
    }
}
