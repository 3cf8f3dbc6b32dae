//! Draws the processes pane.

use protocol::view::{MoveInProgress, Process, ProcessState, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::table::{Cell, Column, draw_table};
use crate::draw::text::{format_byte_rate, format_bytes, format_count, format_downtime, or_dash};
use crate::draw::{PaneFrame, draw_placeholder};
use crate::theme::PLAIN;

const COLUMNS: &[Column] = &[
    Column::fit_up_to("PROCESS", 32, 0),
    Column::flexible("COMMAND", 12, 24),
    Column::fit_up_to("USER", 8, 6),
    Column::fit_up_to("AT", 11, 0),
    Column::fixed("STATE", 10, 1),
    Column::fixed("CPU%", 4, 1).align_right(),
    Column::fixed("RSS", 4, 3).align_right(),
    Column::fixed("CALLS/s", 7, 2).align_right(),
    Column::fixed("PAUSE", 5, 4).align_right(),
    Column::fixed("MOVES", 5, 7).align_right(),
    Column::fixed("THR", 3, 8).align_right(),
    Column::fixed("BYTES/s", 7, 9).align_right(),
    Column::fixed("EPOCH", 5, 10).align_right(),
];

/// Draws the processes pane.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App, bordered: bool) {
    let focused = app.focused_pane == Pane::Processes;
    let processes = app.processes();
    let all = app.view.as_ref().map_or(0, |view| view.processes.len());
    let direction = if app.sort.reversed { " reversed" } else { "" };
    let mut title = format!("2 Processes  sort:{}{direction}", app.sort.by);
    if !app.filter.text.is_empty() {
        title.push_str(&format!("  filter:{}", app.filter.text));
    }
    let note = format!("{} of {all}", processes.len());
    let frame = PaneFrame { title: &title, footer: &note, focused, bordered };
    let inner = frame.draw(buffer, area, app);
    match &app.view {
        Some(view) if !processes.is_empty() => {
            let rows: Vec<Vec<Cell>> =
                processes.iter().map(|process| process_row(process, view, app)).collect();
            draw_table(buffer, inner, COLUMNS, &rows, app.selected_process_index(), focused, app.theme);
        }
        _ if all > 0 => {
            draw_placeholder(buffer, inner, app, "no process matches the filter; Esc shows them all")
        }
        _ => draw_placeholder(buffer, inner, app, "no processes yet: start one with  homing run -- COMMAND"),
    }
}

/// Returns the node where the body runs, or `>` and the target node during a migration.
pub(super) fn location_text(process: &Process, view: &View) -> String {
    active_move(process, view).map_or(process.at.clone(), |migration| format!(">{}", migration.to))
}

/// Returns the process's state, with the percentage sent during a migration.
pub(super) fn state_text(process: &Process, view: &View) -> String {
    match active_move(process, view).and_then(MoveInProgress::percent_sent) {
        Some(percent) => format!("{} {percent}%", process.state.label()),
        None => process.state.label().to_owned(),
    }
}

/// Returns the migration that is moving the process, if there is one.
fn active_move<'a>(process: &Process, view: &'a View) -> Option<&'a MoveInProgress> {
    let is_moving = process.state == ProcessState::Moving;
    view.moves.iter().find(|migration| is_moving && migration.process == process.id())
}

fn process_row(process: &Process, view: &View, app: &App) -> Vec<Cell> {
    let state_style = app.theme.process_style(process.state);
    let optional_cell = |text| (or_dash(text), PLAIN);
    // A process at home forwards no calls, so show a dash rather than a zero.
    let forwards = process.state != ProcessState::Home;
    vec![
        (format!("{}/{}", process.home, process.pid), PLAIN),
        (process.command.clone(), PLAIN),
        (process.user.clone(), PLAIN),
        (location_text(process, view), state_style),
        (state_text(process, view), state_style),
        optional_cell(process.cpu_percent.map(|percent| format!("{percent:.0}"))),
        optional_cell(process.rss_bytes.map(format_bytes)),
        optional_cell(forwards.then(|| format_count(process.calls_per_s))),
        optional_cell(process.last_pause_us.map(format_downtime)),
        (process.moves.to_string(), PLAIN),
        (process.threads.to_string(), PLAIN),
        optional_cell(forwards.then(|| format_byte_rate(process.call_bytes_per_s))),
        (process.epoch.to_string(), PLAIN),
    ]
}
