//! Formats the recorded usage of jobs as a table, for `homing jobs --usage`.

use std::cmp::Reverse;

use itertools::Itertools;
use protocol::api::jobs::JobRow;
use protocol::api::runs::ForwardedCalls;
use protocol::api::usage::RecordedUsage;
use time::UtcOffset;

use crate::table::{Narrowing, Table, cell, format_bytes, format_date_and_time, format_ms};

pub(super) fn render_usage(rows: &[JobRow], colourful: bool) -> Table<&JobRow> {
    let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    let date = |unix_ms: Option<u64>| cell(unix_ms.map(|at| format_date_and_time(at, offset)));
    let recorded = |row: &JobRow, field: fn(&RecordedUsage) -> u64| row.usage.as_deref().map(field);
    Table::new(rows, colourful)
        .right("JOB", |row| &row.id)
        .left("USER", |row| &row.user)
        .left("STATE", |row| &row.state)
        .left("CAUSE", |row| cell(row.end_cause.as_ref()))
        .left("STARTED", |row| date(recorded(row, |usage| usage.started_unix_ms).or(row.started_unix_ms)))
        .left("ENDED", |row| date(recorded(row, |usage| usage.ended_unix_ms).or(row.ended_unix_ms)))
        .right("WAIT", |row| cell(recorded(row, |usage| usage.wait_ms).map(format_ms)))
        .right("RUN", |row| cell(recorded(row, |usage| usage.run_ms).map(format_ms)))
        .right("CPU", |row| cell(measured(row).map(|usage| format_ms(usage.cpu_ms))))
        .right("PEAK", |row| cell(measured(row).map(|usage| format_bytes(usage.peak_memory_bytes))))
        .right("MOVES", |row| cell(measured(row).map(|usage| usage.migrations)))
        .left("CPU BY NODE", |row| measured(row).map(cpu_by_node).unwrap_or_default())
        .with_narrowing(NARROWING)
}

/// Returns the lines that follow the table of a single job.
pub(super) fn report_lines(rows: &[JobRow]) -> Option<Vec<String>> {
    let [row] = rows else { return None };
    Some(row.usage.as_ref()?.report?.lines(None, &ForwardedCalls::default()))
}

fn measured(row: &JobRow) -> Option<&RecordedUsage> {
    row.usage.as_deref().filter(|usage| usage.is_measured())
}

fn cpu_by_node(usage: &RecordedUsage) -> String {
    let busiest_first = usage.cpu_ms_by_node.iter().sorted_by_key(|(_, ms)| Reverse(**ms));
    busiest_first.map(|(node, ms)| format!("{node} {}", format_ms(*ms))).join(", ")
}

const NARROWING: &[Narrowing] = &[
    Narrowing::Wrap("CPU BY NODE", 30),
    Narrowing::Hide("ENDED"),
    Narrowing::Hide("USER"),
    Narrowing::Wrap("CPU BY NODE", 16),
    Narrowing::Hide("STARTED"),
    Narrowing::Hide("MOVES"),
    Narrowing::Hide("CAUSE"),
];
