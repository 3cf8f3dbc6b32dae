//! Draws the migrations in progress, each with a progress bar.

use protocol::view::{MoveInProgress, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::App;
use crate::draw::text::{format_age, format_byte_rate, format_bytes, put, wrap};
use crate::draw::{Frame, draw_placeholder};

/// Width of a progress bar, in columns.
const BAR_WIDTH: usize = 16;

/// Draws the migrations pane.
pub(super) fn pane(buffer: &mut Buffer, area: Rect, app: &App) {
    let frame = Frame { title: "Moves in progress", note: "", focused: false, boxed: true };
    let inner = frame.draw(buffer, area, app);
    let Some(view) = app.view.as_ref().filter(|view| !view.moves.is_empty()) else {
        draw_placeholder(buffer, inner, app, "no moves in progress; m moves the selected process");
        return;
    };
    let indent = Rect { x: inner.x + 1, width: inner.width.saturating_sub(1), ..inner };
    let lines = view.moves.iter().flat_map(|migration| lines(migration, view));
    let lines = lines.flat_map(|line| wrap(&line, usize::from(indent.width)));
    for (line, text) in indent.rows().zip(lines) {
        put(buffer, line, &text, app.theme.plain());
    }
}

fn lines(migration: &MoveInProgress, view: &View) -> [String; 3] {
    let found = view.processes.iter().find(|process| process.id() == migration.process);
    let command = found.map_or("", |process| process.command.as_str());
    let milliseconds = view.taken_at_unix_ms.saturating_sub(migration.started_unix_ms);
    let rate = migration.bytes_sent as f32 * 1_000.0 / milliseconds.max(1) as f32;
    let progress_bar = match migration.percent() {
        Some(percent) => {
            let full = usize::from(percent) * BAR_WIDTH / 100;
            format!("[{}{}] ", "#".repeat(full), "-".repeat(BAR_WIDTH - full))
        }
        None => String::new(),
    };
    let total = migration.bytes_total.map_or(String::new(), |total| format!("/{}", format_bytes(total)));
    let round = match migration.round {
        0 => "preparing".to_owned(),
        round => format!("round {round}"),
    };
    [
        format!("{} {command}  {} -> {}", migration.process.pid, migration.from, migration.to),
        format!("  {round}  {progress_bar}{}{total}", format_bytes(migration.bytes_sent)),
        format!("  {}/s for {}", format_byte_rate(rate), format_age(milliseconds)),
    ]
}
