//! Formats jobs as a table.

use std::time::Duration;

use machine::clock::unix_ms;
use protocol::api::jobs::JobRow;

use super::super::table::{self, Align, Column};

pub(super) fn render_jobs(rows: &[JobRow], colourful: bool) -> table::RenderedTable {
    let now = unix_ms();
    table::render(COLUMNS, rows.iter().map(|row| job_row(row, now)), colourful)
}

fn job_row(row: &JobRow, now_unix_ms: u64) -> Vec<String> {
    let id = row.array.as_ref().map_or_else(|| row.id.clone(), |array| format!("{}[{array}]", row.id));
    let command_text = match &row.name {
        Some(name) => format!("{name}: {}", row.command),
        None => row.command.clone(),
    };
    let (finished, running) = (row.done + row.failed, row.running);
    let total = row.waiting + running + finished;
    let tasks = row.array.as_ref().map(|_| format!("{finished} of {total} finished, {running} running"));
    let since = row.ended_unix_ms.or(row.started_unix_ms).unwrap_or(row.submitted_unix_ms);
    let notes = [tasks.unwrap_or_default(), row.note.clone()];
    vec![
        id,
        command_text.chars().take(COMMAND_CHARS_MAX).collect(),
        row.user.clone(),
        table::cell(row.home.as_ref()),
        nodes_cell(row),
        table::cell(row.pid),
        row.state.clone(),
        table::cell(row.code),
        row.priority.to_string(),
        table::duration(Duration::from_millis(now_unix_ms.saturating_sub(since))),
        row.cpu_time_ms.map_or("-".into(), |cpu_ms| table::duration(Duration::from_millis(cpu_ms))),
        row.memory_used_bytes.map_or("-".into(), table::bytes),
        notes.iter().filter(|note| !note.is_empty()).cloned().collect::<Vec<_>>().join("; "),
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

const COLUMNS: &[Column] = &[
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

/// Maximum number of characters of a command in the table.
const COMMAND_CHARS_MAX: usize = 40;
