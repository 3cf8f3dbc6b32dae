//! The columns about a run, which the tables of processes and of jobs share.

use protocol::view::RunOutlook;

use crate::table::spec::Value;

pub(super) const GAIN_HELP: &str = "how many times as fast the whole run is as at home alone, by estimate";
pub(super) const COVERED_HELP: &str =
    "share of the run's time away in which it would have survived the loss of a guest";

pub(super) fn gain(run: Option<RunOutlook>) -> Value<'static> {
    run.map_or(Value::None, |run| Value::GainPercent(run.gain_percent))
}

pub(super) fn covered(run: Option<RunOutlook>) -> Value<'static> {
    run.and_then(|run| run.covered_percent).map_or(Value::None, Value::Percent)
}
