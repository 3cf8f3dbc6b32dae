//! Formats jobs as a table.

use itertools::Itertools;
use machine::clock::unix_ms;
use protocol::api::jobs::JobRow;
use protocol::api::usage::RecordedUsage;

use crate::table::{Narrowing, Table, cell, format_bytes, format_ms};

pub(super) fn render_jobs(rows: &[JobRow], colourful: bool) -> Table<&JobRow> {
    let now = unix_ms();
    let cpu_ms = |row: &JobRow| final_usage(row).map(|usage| usage.cpu_ms).or(row.cpu_time_ms);
    let memory =
        |row: &JobRow| final_usage(row).map(|usage| usage.peak_memory_bytes).or(row.memory_used_bytes);
    Table::new(rows, colourful)
        .right("JOB", |row| row.array.as_ref().map_or(row.id.clone(), |array| format!("{}[{array}]", row.id)))
        .left("COMMAND", |row| row.name.iter().chain([&row.command]).join(": "))
        .left("USER", |row| &row.user)
        .left("HOME", |row| cell(row.home.as_ref()))
        .left("AT", nodes_cell)
        .right("PID", |row| cell(row.pid))
        .left("STATE", |row| &row.state)
        .right("CODE", |row| cell(row.code))
        .right("PRI", |row| row.priority)
        .right("FOR", |row| cell(duration_ms(row, now).map(format_ms)))
        .right("CPU", |row| cell(cpu_ms(row).map(format_ms)))
        .right("MEM", |row| cell(memory(row).map(format_bytes)))
        .left("NOTE", note_cell)
        .with_narrowing(JOB_NARROWING)
}

/// Returns how long a job has run, or else waited, unless it has ended without starting.
fn duration_ms(row: &JobRow, now_unix_ms: u64) -> Option<u64> {
    let since = row.started_unix_ms.or(row.ended_unix_ms.is_none().then_some(row.submitted_unix_ms))?;
    Some(row.ended_unix_ms.unwrap_or(now_unix_ms).saturating_sub(since).saturating_sub(row.suspended_ms))
}

fn final_usage(row: &JobRow) -> Option<&RecordedUsage> {
    row.usage.as_deref().filter(|usage| row.ended_unix_ms.is_some() && usage.is_measured())
}

fn note_cell(row: &JobRow) -> String {
    let (finished, running) = (row.done + row.failed, row.running);
    let total = row.waiting + running + finished;
    // The note of a finished array says how many have failed.
    let failed =
        if row.failed > 0 && finished < total { format!(", {} failed", row.failed) } else { String::new() };
    let tasks =
        row.array.as_ref().map(|_| format!("{finished} of {total} finished{failed}, {running} running"));
    tasks.iter().chain([&row.note]).filter(|note| !note.is_empty()).join("; ")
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
