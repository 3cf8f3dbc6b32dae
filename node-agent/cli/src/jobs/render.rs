//! Formats jobs as a table.

use std::time::Duration;

use itertools::Itertools;
use machine::clock::unix_ms;
use protocol::api::jobs::JobRow;

use crate::table::{self, Align, Column, Narrowing, format_bytes, format_duration};

pub(super) fn render_jobs(rows: &[JobRow], colourful: bool) -> table::RenderedTable {
    let now = unix_ms();
    table::render(JOB_COLUMNS, rows.iter().map(|row| job_row(row, now)), colourful)
        .with_narrowing(JOB_NARROWING)
}

fn job_row(row: &JobRow, now_unix_ms: u64) -> Vec<String> {
    let id = row.array.as_ref().map_or_else(|| row.id.clone(), |array| format!("{}[{array}]", row.id));
    let name = row.name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
    let (finished, running) = (row.done + row.failed, row.running);
    let total = row.waiting + running + finished;
    let tasks = row.array.as_ref().map(|_| format!("{finished} of {total} finished, {running} running"));
    let since = row.started_unix_ms.or(row.ended_unix_ms).unwrap_or(row.submitted_unix_ms);
    let duration_ms =
        row.ended_unix_ms.unwrap_or(now_unix_ms).saturating_sub(since).saturating_sub(row.suspended_ms);
    let never_started = row.ended_unix_ms.is_some() && row.started_unix_ms.is_none();
    let recorded = row.usage.as_deref().filter(|usage| row.ended_unix_ms.is_some() && usage.is_measured());
    let cpu_ms = recorded.map(|usage| usage.cpu_ms).or(row.cpu_time_ms);
    let notes = [tasks.unwrap_or_default(), row.note.clone()];
    vec![
        id,
        format!("{name}{}", row.command),
        row.user.clone(),
        table::cell(row.home.as_ref()),
        nodes_cell(row),
        table::cell(row.pid),
        row.state.clone(),
        table::cell(row.code),
        row.priority.to_string(),
        table::cell((!never_started).then(|| format_duration(Duration::from_millis(duration_ms)))),
        cpu_ms.map_or("-".into(), |cpu_ms| format_duration(Duration::from_millis(cpu_ms))),
        recorded
            .map(|usage| usage.peak_memory_bytes)
            .or(row.memory_used_bytes)
            .map_or("-".into(), format_bytes),
        notes.iter().filter(|note| !note.is_empty()).join("; "),
    ]
}

/// Lists the nodes of a job's processes, busiest first.
fn nodes_cell(row: &JobRow) -> String {
    match (&row.at, row.nodes.as_slice()) {
        (Some(at), [] | [_]) => at.clone(),
        (None, []) => "-".into(),
        (_, nodes) if nodes.len() <= NODES_SHOWN_MAX => nodes.join(","),
        (_, nodes) => format!("{},...", nodes[..NODES_SHOWN_MAX].join(",")),
    }
}

const NODES_SHOWN_MAX: usize = 3;

const JOB_COLUMNS: &[Column] = &[
    ("JOB", Align::Right),
    ("COMMAND", Align::Left),
    ("USER", Align::Left),
    ("HOME", Align::Left),
    ("AT", Align::Left),
    ("PID", Align::Right),
    ("STATE", Align::Left),
    ("CODE", Align::Right),
    ("PRI", Align::Right),
    ("FOR", Align::Right),
    ("CPU", Align::Right),
    ("MEM", Align::Right),
    ("NOTE", Align::Left),
];

/// The note is wrapped rather than cut, because it explains why a job waits or has failed.
const JOB_NARROWING: &[Narrowing] = &[
    Narrowing::Shorten("COMMAND", 40),
    Narrowing::Wrap("NOTE", 40),
    Narrowing::Shorten("COMMAND", 20),
    Narrowing::Hide("PRI"),
    Narrowing::Hide("PID"),
    Narrowing::Hide("MEM"),
    Narrowing::Hide("CPU"),
    Narrowing::Wrap("NOTE", 20),
    Narrowing::Shorten("COMMAND", 12),
    Narrowing::Hide("HOME"),
    Narrowing::Hide("FOR"),
    Narrowing::Hide("AT"),
];
