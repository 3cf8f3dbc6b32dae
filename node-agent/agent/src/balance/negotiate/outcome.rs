//! Handles the results of migrations, and learns their actual cost.

use std::time::Duration;

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use machine::reason::ReasonCode;
use policy::balance::NodeNumber;
use policy::balance::migration_history::MigrationHistory;
use protocol::control::MoveReport;
use transport::ProcessId;

use crate::balance::{Action, Balancer, Context, to_mib};

impl Balancer {
    /// Handles the completed migration of a process of this home, whether automatic or requested by a user.
    pub(crate) fn on_move_completed(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        from: &str,
        report: &MoveReport,
        is_manual: bool,
    ) {
        let now = context.now;
        self.update_cost_model(report);
        self.leaving_since.remove(&process);
        self.tracked_family(process).last_failure = None;
        if report.rounds > 0 {
            self.tracked_family(process).dirty_mib_s = to_mib(report.dirty_rate);
        }
        if from == context.me.name {
            self.meter.remove_family(&process);
        }
        if is_manual {
            // After a manual move, the history of automatic migrations no longer applies.
            self.tracked_family(process).migration_history = MigrationHistory::default();
            return;
        }
        // The source node may no longer be a member.
        let Ok(from) = context.peers.id_of(from) else { return };
        self.tracked_family(process).migration_history.record_migration(node_number(from), now);
        if from == context.me.id {
            self.migration_damper.record_migration(now);
            self.expect_new_workers(now);
            // A migration slot has become free.
            self.request_migrations(context);
        }
    }

    /// Handles a failed load-balancing migration of a process of this home. An unmovable process is logged once and
    /// then not retried for a while. If only the target refused it, other targets remain eligible.
    pub(crate) fn on_move_failed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
        now: Duration,
    ) {
        let tunables = self.tunables;
        self.cancel_departure(process, now);
        if is_superseded(failure) {
            return;
        }
        let tracked = self.tracked_family(process);
        let is_unmovable =
            matches!(failure.code, ExitCode::Refused | ExitCode::NotAllowed | ExitCode::Version);
        if let Some(node) = refused_by {
            tracked.migration_history.record_refusal(node, now);
        } else if is_unmovable {
            tracked.migration_history.record_unmovable(now, &tunables);
            tracked.retry_after = now + UNMOVABLE_RETRY_DELAY;
        } else {
            tracked.migration_history.record_failure(now, &tunables);
            tracked.last_failure = failure.why.first().cloned();
        }
        let already_logged = is_unmovable && std::mem::replace(&mut tracked.was_move_refused, true);
        // Log nothing for a process that has exited.
        if !already_logged && failure.code != ExitCode::NotFound {
            self.pending_actions.push(Action::LogFailure { pid: process.pid, failure: failure.clone() });
        }
    }

    /// Updates the expected freeze time and bandwidth from a completed migration.
    fn update_cost_model(&mut self, report: &MoveReport) {
        let smooth = |old: f64, new: f64| old + MIGRATION_COST_EWMA_WEIGHT * (new - old);
        let seconds = |micros: u64| Duration::from_micros(micros).as_secs_f64();
        let freeze_s = seconds(report.pause_us).min(FREEZE_TIME_CAP_S);
        self.tunables.base_freeze_s = smooth(self.tunables.base_freeze_s, freeze_s);
        if report.bytes_sent >= THROUGHPUT_SAMPLE_BYTES_MIN && report.total_us > 0 {
            let throughput_mib_s = to_mib(report.bytes_sent) / seconds(report.total_us);
            let throughput_mib_s = throughput_mib_s.clamp(THROUGHPUT_RANGE_MIB_S.0, THROUGHPUT_RANGE_MIB_S.1);
            self.tunables.bandwidth_mib_s = smooth(self.tunables.bandwidth_mib_s, throughput_mib_s);
        }
    }
}

/// Returns whether a move failed only because another move includes the process, such as that of a sharer. The other
/// move logs the outcome, and the process is tried again if it is still here.
pub(crate) fn is_superseded(failure: &Failure) -> bool {
    failure.is_because(ReasonCode::Superseded)
}

/// Weight of the latest migration in the moving averages of freeze time and throughput.
const MIGRATION_COST_EWMA_WEIGHT: f64 = 0.2;

/// Cap on a migration's freeze time, in seconds, when it enters the moving average. A longer one is an outlier: counted
/// in full, it would prevent all further migrations and so never be corrected.
const FREEZE_TIME_CAP_S: f64 = 1.0;

/// Range to which a migration's measured throughput is clamped, in MiB/s, because a guest may report a wrong number of
/// bytes sent.
const THROUGHPUT_RANGE_MIB_S: (f64, f64) = (1.0, 20_000.0);

/// Minimum transfer size for measuring throughput; a smaller transfer ends before it reaches full speed.
const THROUGHPUT_SAMPLE_BYTES_MIN: u64 = 64 << 20;

/// Time before an unmovable process is tried again, even during an eviction.
const UNMOVABLE_RETRY_DELAY: Duration = Duration::from_secs(30);
