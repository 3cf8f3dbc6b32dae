//! Interprets the results of migrations, and learns their actual cost.

use std::time::Duration;

use machine::exit::Failure;
use machine::reason::ReasonCode;
use policy::balance::Tunables;
use protocol::control::MoveReport;

use crate::balance::to_mib;

/// Updates the expected freeze time and bandwidth from a completed migration.
pub(crate) fn update_cost_model(tunables: &mut Tunables, report: &MoveReport) {
    let smooth = |old: f64, new: f64| old + MIGRATION_COST_EWMA_WEIGHT * (new - old);
    let seconds = |micros: u64| Duration::from_micros(micros).as_secs_f64();
    let freeze_s = seconds(report.pause_us).min(FREEZE_TIME_CAP_S);
    tunables.base_freeze_s = smooth(tunables.base_freeze_s, freeze_s);
    if report.bytes_sent >= THROUGHPUT_SAMPLE_BYTES_MIN && report.total_us > 0 {
        let throughput_mib_s = to_mib(report.bytes_sent) / seconds(report.total_us);
        let throughput_mib_s = throughput_mib_s.clamp(THROUGHPUT_RANGE_MIB_S.0, THROUGHPUT_RANGE_MIB_S.1);
        tunables.bandwidth_mib_s = smooth(tunables.bandwidth_mib_s, throughput_mib_s);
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
