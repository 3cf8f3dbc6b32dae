//! Automatic recall: when a migrated program needs something that only works at home, its family is brought home and
//! stays for a cooldown.

pub(super) mod trips;

use std::time::{Duration, Instant};

use machine::config::CAME_HOME_EXTENSION;
use machine::pid::LocalPid;
use machine::procfs;
use migration::arrive::cgroups::MemoryPools;
use transport::Epoch;

use super::{Event, EventSender, Family, MoveError, WardenContext};
use crate::control::{CameHomeRecord, RecallCause};
use crate::cooldown::{self, ActiveCooldown, TripCost};
use crate::describe;
use crate::files::write_atomically;
use crate::size_claim::SizeClaim;
use crate::timer::send_at;

/// The state of automatic recalls: the pending cause and the outcome of earlier attempts.
#[derive(Debug, Default)]
pub(super) struct AutoRecall {
    /// Why the family must come home, if a recall is pending. A thread may be blocked until it has.
    pending_cause: Option<RecallCause>,
    /// The last cause that was only the cost of remote accesses, with that cost.
    costly_trips: Option<(RecallCause, TripCost)>,
    /// The last cause that was a use of shared memory that has stayed at home.
    home_shared_use: Option<RecallCause>,
    /// The epoch that began with the last automatic recall.
    last_recall_epoch: Option<Epoch>,
    /// After a failed recall, the time of the next attempt and the current backoff.
    retry_schedule: Option<(Instant, Duration)>,
    /// Home's memory that is reserved for the pending recall.
    memory_claim: Option<SizeClaim>,
}

/// A recall that is being performed.
pub(super) struct Recall {
    cause: RecallCause,
    pub(super) need: String,
    /// The processes that must stay at home for a while afterwards.
    cooldown_pids: Vec<LocalPid>,
    trip_cost: Option<TripCost>,
    _memory_claim: Option<SizeClaim>,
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

    pub(super) fn request_for_guest(
        &mut self,
        cause: RecallCause,
        is_for_home_shared: bool,
        family: &Family,
    ) {
        if is_for_home_shared {
            self.home_shared_use = Some(cause.clone());
        }
        self.request(cause, family);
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

    /// Requests a recall for a family of `bytes` whose guest is running out of memory, unless that would exhaust home's
    /// memory and so endanger other programs.
    pub(super) fn request_for_memory(&mut self, bytes: u64, family: &Family) {
        let Some(claim) = claim_home_memory("recall", bytes, family) else {
            // The guest repeats its request.
            return tracing::debug!(bytes, "cannot reserve the home node's memory for the family");
        };
        self.request(RecallCause::Need(MEMORY_NEED.into()), family);
        self.memory_claim = self.is_pending().then_some(claim);
    }

    /// Begins the pending recall.
    pub(super) fn take_pending(&mut self, family: &Family) -> Option<Recall> {
        let (cause, first) = (self.pending_cause.take()?, family.context.pid);
        let (need, cooldown_pids) = match &cause {
            RecallCause::Need(what) if family.representative_pid() == first => {
                (what.to_string(), vec![first])
            }
            // The first process has ended, and any of the others may have the need.
            RecallCause::Need(what) => (what.to_string(), family.pids()),
            RecallCause::Fork(parent) => (cause.to_string(), vec![LocalPid::new(*parent)]),
        };
        let trip_cost = self.trip_cost(&cause);
        Some(Recall { cause, need, cooldown_pids, trip_cost, _memory_claim: self.memory_claim.take() })
    }

    /// Postpones the recall of a task whose memory is not reserved at home yet.
    pub(super) fn await_reservation(&mut self, recall: Recall, events: &EventSender) {
        self.retry_after(RESERVATION_POLL_INTERVAL, recall.cause, events);
    }

    pub(super) fn on_failure(&mut self, recall: Recall, error: MoveError, events: &EventSender) {
        let (what, reason) = (recall.need, describe(error));
        tracing::warn!(%what, reason, "the family needs to return home, but the migration failed; will retry");
        let backoff =
            self.retry_schedule.map_or(RECALL_BACKOFF_MIN, |(_, last)| (last * 2).min(RECALL_BACKOFF_MAX));
        self.retry_after(backoff, recall.cause, events);
    }

    fn retry_after(&mut self, backoff: Duration, cause: RecallCause, events: &EventSender) {
        let due = self.retry_schedule.insert((Instant::now() + backoff, backoff)).0;
        tokio::task::spawn_local(send_at(due, Event::RetryRecall(cause), events.clone()));
    }

    /// Starts the cooldown of a family that has come home in this epoch, and reports its return.
    pub(super) fn on_success(&mut self, mut recall: Recall, epoch: Epoch, context: &WardenContext) {
        // The balancer must find the cooldown as soon as the agent has read the report.
        let is_first_alive = || procfs::is_alive(context.pid, context.first_process.start_ticks);
        recall.cooldown_pids.retain(|pid| *pid != context.pid || is_first_alive());
        let is_for_home_shared = self.home_shared_use.as_ref() == Some(&recall.cause);
        let start = |pid| {
            cooldown::start(context.wardens_dir(), pid, (&recall.need, is_for_home_shared), recall.trip_cost)
        };
        if let Err(error) = recall.cooldown_pids.into_iter().try_for_each(start) {
            tracing::warn!(%error, "cannot record the program's cooldown");
        }
        self.report_return(recall.cause, false, epoch, context);
    }

    /// Drops any pending recall, and tells the agent why the family has come home without its request.
    pub(super) fn report_return(
        &mut self,
        cause: RecallCause,
        is_recovery: bool,
        epoch: Epoch,
        context: &WardenContext,
    ) {
        *self = AutoRecall { last_recall_epoch: Some(epoch), ..AutoRecall::default() };
        let (uid, command) =
            context.last_known_first_process().map(|first| (first.uids[0], first.comm)).unzip();
        let record = CameHomeRecord { command: command.unwrap_or_default(), cause, uid, is_recovery };
        let report = context.settings.control_socket.with_extension(CAME_HOME_EXTENSION);
        if let Err(error) = write_atomically(&report, record.encode()) {
            tracing::warn!(%error, "cannot record why the program came home");
        }
    }
}

/// Reserves memory for the family's return if home can spare it. The workers of a pool ask at the same time.
/// A warden may hold one claim for each purpose.
pub(super) fn claim_home_memory(purpose: &str, bytes: u64, family: &Family) -> Option<SizeClaim> {
    let path = family.context.settings.control_socket.with_extension(format!("{purpose}.returning"));
    let claim = SizeClaim::create(path).ok()?;
    let total = claim.resize(bytes).ok()?;
    (total < MemoryPools::of_process(family.representative_pid().get()).spare_bytes()).then_some(claim)
}

/// The cause of a recall from a guest that is short of memory.
pub(super) const MEMORY_NEED: &str = "more memory than its guest has left";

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
