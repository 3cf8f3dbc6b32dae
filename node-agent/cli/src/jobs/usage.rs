//! Formats the recorded usage of jobs as a table, for `homing jobs --usage`.

use std::cmp::Reverse;
use std::time::Duration;

use itertools::Itertools;
use protocol::api::jobs::JobRow;
use protocol::api::usage::RecordedUsage;
use time::UtcOffset;

use crate::table::{self, Align, Column, Narrowing, format_bytes, format_date_and_time, format_duration};

pub(super) fn render_usage(rows: &[JobRow], colourful: bool) -> table::RenderedTable {
    let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    table::render(COLUMNS, rows.iter().map(|row| usage_row(row, offset)), colourful).with_narrowing(NARROWING)
}

/// Returns the lines that follow the table of a single job.
pub(super) fn report_lines(rows: &[JobRow]) -> Option<Vec<String>> {
    let [row] = rows else { return None };
    Some(row.usage.as_ref()?.report?.lines(None))
}

fn usage_row(row: &JobRow, offset: UtcOffset) -> Vec<String> {
    let usage = row.usage.as_deref();
    let measured = usage.filter(|usage| usage.is_measured());
    let date = |unix_ms: Option<u64>| table::cell(unix_ms.map(|at| format_date_and_time(at, offset)));
    let time = |ms: Option<u64>| table::cell(ms.map(format_ms));
    vec![
        row.id.clone(),
        row.user.clone(),
        row.state.clone(),
        table::cell(row.end_cause.as_ref()),
        date(usage.map(|usage| usage.started_unix_ms).or(row.started_unix_ms)),
        date(usage.map(|usage| usage.ended_unix_ms).or(row.ended_unix_ms)),
        time(usage.map(|usage| usage.wait_ms)),
        time(usage.map(|usage| usage.run_ms)),
        time(measured.map(|usage| usage.cpu_ms)),
        table::cell(measured.map(|usage| format_bytes(usage.peak_memory_bytes))),
        table::cell(measured.map(|usage| usage.migrations)),
        measured.map(cpu_by_node).unwrap_or_default(),
    ]
}

fn cpu_by_node(usage: &RecordedUsage) -> String {
    let busiest_first = usage.cpu_ms_by_node.iter().sorted_by_key(|(_, ms)| Reverse(**ms));
    busiest_first.map(|(node, ms)| format!("{node} {}", format_ms(*ms))).join(", ")
}

fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

const COLUMNS: &[Column] = &[
    ("JOB", Align::Right),
    ("USER", Align::Left),
    ("STATE", Align::Left),
    ("CAUSE", Align::Left),
    ("STARTED", Align::Left),
    ("ENDED", Align::Left),
    ("WAIT", Align::Right),
    ("RUN", Align::Right),
    ("CPU", Align::Right),
    ("PEAK", Align::Right),
    ("MOVES", Align::Right),
    ("CPU BY NODE", Align::Left),
];

const NARROWING: &[Narrowing] = &[
    Narrowing::Wrap("CPU BY NODE", 30),
    Narrowing::Hide("ENDED"),
    Narrowing::Hide("USER"),
    Narrowing::Wrap("CPU BY NODE", 16),
    Narrowing::Hide("STARTED"),
    Narrowing::Hide("MOVES"),
    Narrowing::Hide("CAUSE"),
];
