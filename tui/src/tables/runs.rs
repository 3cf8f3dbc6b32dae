//! The columns about a run, which the tables of processes and of jobs share.

use protocol::view::RunOutlook;

use crate::format::format_gain;
use crate::table::spec::{CellInput, Value};
use crate::text::Text;

pub(super) const GAIN_HELP: &str = "how many times as fast the whole run is as at home alone, by estimate";
pub(super) const COVERED_HELP: &str =
    "share of the run's time away in which it would have survived the loss of a guest";

pub(super) fn gain(run: Option<RunOutlook>) -> Value<'static> {
    run.map_or(Value::None, |run| Value::Whole(run.gain_percent.into()))
}

pub(super) fn covered(run: Option<RunOutlook>) -> Value<'static> {
    run.and_then(|run| run.covered_percent).map_or(Value::None, |percent| Value::Whole(percent.into()))
}

pub(super) fn show_gain(cell: &CellInput<'_>) -> Text {
    let Value::Whole(percent) = cell.value else { return Text::default() };
    Text::plain(format_gain(percent.try_into().unwrap_or(u32::MAX)))
}

pub(super) fn show_covered(cell: &CellInput<'_>) -> Text {
    let Value::Whole(percent) = cell.value else { return Text::default() };
    Text::plain(format!("{percent}%"))
}
