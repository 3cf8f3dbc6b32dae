//! The table of the migrations in progress and of the last completed ones. An index counts the migrations in progress
//! first and then the events.

use protocol::view::{EventKind, MoveInProgress, Process, ProcessRef, reason_in_brief};

use crate::data::{Data, Subject};
use crate::format::{format_age, format_bytes, format_downtime, short_command};
use crate::graph::progress_bar;
use crate::table::spec::Width::{Fit, Flexible};
use crate::table::spec::{CellInput, Column, Row, RowOptions, TableSpec, Value, row_key};
use crate::text::Text;
use crate::theme::Tone;

/// How long a completed migration is listed.
const RECENT_MS: u64 = 60_000;

/// Maximum number of migrations, above which completed ones are not listed.
const RECENT_ROWS_MAX: usize = 2;

pub(super) static MOVES: TableSpec = TableSpec {
    title: "Migrations",
    placeholder: "nothing is moving",
    tree_column: 0,
    revision: |data| data.revisions.view,
    rows,
    subject: |data, index| process(data, index).map_or(Subject::Nothing, Subject::Process),
    columns: &[
        Column::text(
            "COMMAND",
            Fit(16),
            0,
            "the program that is moving, or has just moved",
            |data, index| {
                Value::optional_text(process(data, index).map(|process| short_command(&process.command)))
            },
        ),
        Column::user(3, |data, index| {
            Value::optional_text(process(data, index).map(|process| process.user.as_str()))
        }),
        Column::text("FROM", Fit(12), 1, "the node that it leaves", |data, index| {
            Value::Text(entry(data, index).from)
        }),
        Column::text("TO", Fit(12), 0, "the node that it goes to", |data, index| {
            Value::Text(entry(data, index).to)
        }),
        Column::text(
            "PROGRESS",
            Fit(34),
            0,
            "memory sent and time left; afterwards, its pause",
            |data, index| {
                data.view.moves.get(index).map_or(Value::None, |moving| Value::Bytes(moving.bytes_sent))
            },
        )
        .drawn_as(show_progress),
        Column::text("WHY", Flexible(12), 2, "the load balancer's reason, or manual", |data, index| {
            // A home that is too old to report details reports no reasons either.
            let reports_reasons = process(data, index).is_some_and(|process| process.lineage.is_some());
            Value::optional_text(
                entry(data, index).reason.map(reason_in_brief).or(reports_reasons.then_some("manual")),
            )
        }),
    ],
};

/// The fields that a migration in progress and a completed one have in common.
#[derive(Default)]
struct Entry<'a> {
    process: Option<&'a ProcessRef>,
    from: &'a str,
    to: &'a str,
    reason: Option<&'a str>,
    pause_us: u64,
}

fn entry(data: &Data, index: usize) -> Entry<'_> {
    if let Some(MoveInProgress { process, from, to, reason, .. }) = data.view.moves.get(index) {
        return Entry { process: Some(process), from, to, reason: reason.as_deref(), pause_us: 0 };
    }
    let event = &data.view.events[index - data.view.moves.len()];
    let EventKind::Migrated { from, to, pause_us, reason, .. } = &event.kind else { return Entry::default() };
    Entry { process: event.process.as_ref(), from, to, reason: reason.as_deref(), pause_us: *pause_us }
}

fn process(data: &Data, index: usize) -> Option<&Process> {
    data.find(entry(data, index).process?)
}

fn rows(data: &Data, _: RowOptions) -> Vec<Row> {
    let moves = &data.view.moves;
    let active =
        moves.iter().enumerate().map(|(index, moving)| Row::new(row_key(&moving.process), index, None));
    let recent = data.view.events.iter().enumerate().rev().filter(|(index, event)| {
        data.ms_since(event.at_unix_ms) < RECENT_MS && process(data, moves.len() + index).is_some()
    });
    let recent = recent.map(|(index, event)| {
        Row::new(row_key((&event.process, event.at_unix_ms)), moves.len() + index, None)
    });
    active.chain(recent.take(RECENT_ROWS_MAX.saturating_sub(moves.len()))).collect()
}

fn show_progress(cell: &CellInput<'_>) -> Text {
    let Some(moving) = cell.data.view.moves.get(cell.index) else {
        let pause = format_downtime(entry(cell.data, cell.index).pause_us);
        return Text::new(format!("moved, paused {pause}"), Tone::Dim);
    };
    let sent = format_bytes(moving.bytes_sent);
    let Some((percent, total)) = moving.percent_sent().zip(moving.bytes_total) else {
        return Text::plain(format!("{sent} sent"));
    };
    let elapsed_ms = cell.data.ms_since(moving.started_unix_ms);
    let left_ms = elapsed_ms.saturating_mul(u64::from(100 - percent)).checked_div(u64::from(percent));
    progress_bar(f32::from(percent) / 100.0, 8)
        .and(format!(" {sent}/{}", format_bytes(total)), Tone::Plain)
        .and(left_ms.map(|left_ms| format!(" {} left", format_age(left_ms))).unwrap_or_default(), Tone::Dim)
}
