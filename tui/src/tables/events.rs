//! The table of events, newest first. A run of routine events of one kind is folded into one row, whose index is that of
//! its newest event plus the number of events.

use protocol::view::{EventKind, EventLevel, LoggedEvent};

use crate::data::{Data, Subject};
use crate::table::spec::Width::{Fit, Flexible};
use crate::table::spec::{CellInput, Column, Row, RowOptions, TableSpec, Value, row_key};
use crate::text::Text;
use crate::theme::Tone;

/// The shortest run of events that is folded.
const FOLDED_EVENTS_MIN: usize = 4;

/// The filter that leaves only warnings and errors.
pub(crate) const WARNINGS_FILTER: &str = "level=warning,error";

pub(super) static EVENTS: TableSpec = TableSpec {
    title: "Events",
    placeholder: "no events",
    tree_column: 4,
    revision: |data| data.revisions.view,
    rows,
    subject: |data, index| data.view.events.get(index).map_or(Subject::FoldedEvents, Subject::Event),
    columns: &[
        Column::text("TIME", Fit(8), 0, "local time", |data, index| {
            Value::Whole(event(data, index).at_unix_ms)
        })
        .drawn_as(|cell| Text::new(cell.data.time(event(cell.data, cell.index).at_unix_ms), Tone::Dim)),
        Column::text("LEVEL", Fit(7), 1, "warning or ERROR; empty for routine events", |data, index| {
            Value::Text(match event(data, index).level {
                EventLevel::Info => "info",
                EventLevel::Warning => "warning",
                EventLevel::Error => "error",
            })
        })
        .shown_as(|cell| match event(cell.data, cell.index).level {
            EventLevel::Info => Text::default(),
            EventLevel::Warning => Text::new("warning", Tone::Warning),
            EventLevel::Error => Text::new("ERROR", Tone::Bad),
        }),
        Column::text("KIND", Fit(7), 3, "move, job, node or program", |data, index| {
            Value::Text(topic(event(data, index)))
        }),
        Column::user(2, |data, index| {
            Value::optional_text(data.view.events.get(index).and_then(|event| event.user.as_deref()))
        }),
        Column::text(
            "EVENT",
            Flexible(50),
            0,
            "what happened; ▸ stands for several routine events",
            |data, index| Value::Text(&event(data, index).text),
        )
        .shown_as(show_text),
    ],
};

fn event(data: &Data, index: usize) -> &LoggedEvent {
    &data.view.events[index % data.view.events.len()]
}

fn topic(event: &LoggedEvent) -> &'static str {
    match event.kind {
        EventKind::MigrationStarted { .. }
        | EventKind::Migrated { .. }
        | EventKind::MigrationFailed { .. }
        | EventKind::CameHome { .. }
        | EventKind::Recovered => "move",
        EventKind::JobStarted { .. } | EventKind::JobEnded { .. } => "job",
        _ if event.process.is_some() => "program",
        _ if event.node.is_some() => "node",
        _ => "",
    }
}

/// Returns the plural for events like this one, if they are routine.
fn routine_name(event: &LoggedEvent) -> Option<&'static str> {
    match event.kind {
        _ if event.level != EventLevel::Info => None,
        EventKind::Migrated { reason: Some(_), .. } => Some("moves by load"),
        EventKind::JobStarted { .. } | EventKind::JobEnded { failed: 0, .. } => {
            Some("starts and successful ends of jobs")
        }
        EventKind::NodeConnected | EventKind::NodeJoined => Some("joins and connections of nodes"),
        _ => None,
    }
}

/// Returns the index of the oldest event of the run that ends with `newest`.
fn run_start(events: &[LoggedEvent], newest: usize) -> usize {
    let name = routine_name(&events[newest]);
    events[..newest]
        .iter()
        .rposition(|event| name.is_none() || routine_name(event) != name)
        .map_or(0, |other| other + 1)
}

fn rows(data: &Data, options: RowOptions) -> Vec<Row> {
    let events = &data.view.events;
    let key = |index: usize| row_key((events[index].at_unix_ms, &events[index].text, &events[index].process));
    let mut rows = Vec::new();
    let mut end = events.len();
    while let Some(newest) = end.checked_sub(1) {
        let oldest = if options.is_filtered { newest } else { run_start(events, newest) };
        let fold =
            (end - oldest >= FOLDED_EVENTS_MIN).then(|| Row::new(!key(oldest), events.len() + newest, None));
        rows.extend(fold);
        if fold.is_none_or(|fold| options.unfolded == Some(fold.key)) {
            rows.extend(
                (oldest..end).rev().map(|index| Row::new(key(index), index, fold.map(|fold| fold.index))),
            );
        }
        end = oldest;
    }
    rows
}

fn show_text(cell: &CellInput<'_>) -> Text {
    let events = &cell.data.view.events;
    let Some(newest) = cell.index.checked_sub(events.len()) else {
        return Text::plain(&events[cell.index].text);
    };
    let oldest = run_start(events, newest);
    let name = routine_name(&events[newest]).unwrap_or_default();
    Text::new(format!("▸ {} {name}", newest + 1 - oldest), Tone::Accent)
        .and(format!(" since {}", cell.data.time(events[oldest].at_unix_ms)), Tone::Dim)
}
