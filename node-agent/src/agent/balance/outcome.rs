//! Handles the results of migrations, and learns their actual cost.

use std::time::Duration;

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use policy::balance::NodeNumber;
use policy::balance::journey::Journey;
use transport::ProcessId;
use wardens::control::MoveReport;

use super::{Balancer, Context, mib};
use crate::agent::moves::one_line;

impl Balancer {
    /// Handles the completed migration of a process of this home, whether automatic or requested by a user.
    pub(in crate::agent) fn has_moved(
        &mut self,
        context: &Context<'_>,
        process: ProcessId,
        from: &str,
        report: &MoveReport,
        by_hand: bool,
    ) {
        let now = context.now;
        self.learn(report);
        self.leaving.remove(&process);
        if report.rounds > 0 {
            self.resident(process).dirty_mib_s = mib(report.dirty_rate);
        }
        if from == context.me.name {
            self.meter.forget(&process);
        }
        if by_hand {
            // After a manual move, the history of automatic migrations no longer applies.
            self.resident(process).journey = Journey::default();
            return;
        }
        // The source node may no longer be a member.
        let Ok(from) = context.peers.id_of(from) else { return };
        self.resident(process).journey.moved(node_number(from), now);
        if from == context.me.id {
            self.brake.note(now);
            // A migration slot has become free, and the next poll may be half a second away.
            self.seek(context);
        }
    }

    /// Handles a failed load-balancing migration of a process of this home. An unmovable process is logged once and
    /// then not retried for a while. If only the target refused it, other targets remain eligible.
    pub(in crate::agent) fn has_stayed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
        now: Duration,
    ) {
        let tunables = self.tunables;
        self.stays(process, now);
        let resident = self.resident(process);
        let never = failure.code == ExitCode::Refused || failure.code == ExitCode::NotAllowed;
        if let Some(node) = refused_by {
            resident.journey.refused(node, now);
        } else if never {
            resident.journey.held(now, &tunables);
            resident.quiet_until = now + REFUSED_QUIET;
        } else {
            resident.journey.failed(now, &tunables);
        }
        let is_told = never && std::mem::replace(&mut resident.refused, true);
        // Log nothing for a process that has exited.
        if !is_told && failure.code != ExitCode::NotFound {
            let text = format!("{} was not migrated: {}", process.pid, one_line(failure));
            self.note(Some(process.pid), text);
        }
    }

    /// Updates the expected freeze time and bandwidth from a completed migration.
    fn learn(&mut self, report: &MoveReport) {
        let learned = |old: f64, new: f64| old + LEARNED_PART * (new - old);
        let seconds = |micros: u64| Duration::from_micros(micros).as_secs_f64();
        let freeze_s = seconds(report.pause_us).min(FREEZE_MAX_S);
        self.tunables.freeze_s = learned(self.tunables.freeze_s, freeze_s);
        if report.bytes_sent >= TELLING_BYTES && report.total_us > 0 {
            let throughput_mib_s = mib(report.bytes_sent) / seconds(report.total_us);
            let throughput_mib_s = throughput_mib_s.clamp(THROUGHPUT_MIB_S.0, THROUGHPUT_MIB_S.1);
            self.tunables.bandwidth_mib_s = learned(self.tunables.bandwidth_mib_s, throughput_mib_s);
        }
    }
}

/// Weight of the latest migration in the moving average of the costs.
const LEARNED_PART: f64 = 0.2;

/// Cap on the freeze time that is learned. A longer one is an outlier: counted in full, it would prevent all further
/// migrations and so never be corrected.
const FREEZE_MAX_S: f64 = 1.0;

/// Range to which the throughput is clamped, because guests report the bytes sent.
const THROUGHPUT_MIB_S: (f64, f64) = (1.0, 20_000.0);

/// Minimum transfer size for measuring throughput; a smaller transfer ends before it reaches full speed.
const TELLING_BYTES: u64 = 64 << 20;

/// Time before an unmovable process is tried again, even during an eviction.
const REFUSED_QUIET: Duration = Duration::from_secs(30);
