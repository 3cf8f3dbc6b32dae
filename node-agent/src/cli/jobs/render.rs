//! Formats jobs as a table.

use std::time::Duration;

use machine::clock::unix_ms;
use protocol::api::jobs::JobRow;

use super::super::table::{self, Align, Column, Table};

pub(super) fn render_jobs(rows: &[JobRow], colourful: bool) -> table::RenderedTable {
    let mut table = Table::new(COLUMNS);
    let now = unix_ms();
    rows.iter().for_each(|row| table.row(cells(row, now)));
    table.render(colourful)
}

fn cells(row: &JobRow, now_unix_ms: u64) -> Vec<String> {
    let dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "-".into());
    let id = match &row.array {
        Some(array) => format!("{}[{array}]", row.id),
        None => row.id.clone(),
    };
    let command_text = match &row.name {
        Some(name) => format!("{name}: {}", row.command),
        None => row.command.clone(),
    };
    let tasks = match &row.array {
        Some(_) => format!(
            "{} of {} finished, {} running",
            row.done + row.failed,
            row.waiting + row.running + row.done + row.failed,
            row.running
        ),
        None => String::new(),
    };
    let since = row.ended_unix_ms.or(row.started_unix_ms).unwrap_or(row.submitted_unix_ms);
    let notes = [tasks, row.note.clone()];
    vec![
        id,
        command_text.chars().take(COMMAND_CHARS).collect(),
        row.user.clone(),
        dash(&row.home),
        nodes_cell(row),
        row.pid.map_or("-".into(), |pid| pid.to_string()),
        row.state.clone(),
        row.code.map_or("-".into(), |code| code.to_string()),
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
        (_, nodes) if nodes.len() <= NODES_SHOWN => nodes.join(","),
        (_, nodes) => format!("{},...", nodes[..NODES_SHOWN].join(",")),
    }
}

const NODES_SHOWN: usize = 3;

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
const COMMAND_CHARS: usize = 40;
