//! Draws the migrations in progress, each with a progress bar.

use protocol::view::{MoveInProgress, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::App;
use crate::draw::text::{format_age, format_byte_rate, format_bytes};
use crate::draw::{PaneFrame, draw_paragraphs, draw_placeholder};

/// Width of a progress bar, in columns.
const BAR_WIDTH: usize = 16;

/// Draws the migrations pane.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App) {
    let frame = PaneFrame { title: "Moves in progress", footer: "", focused: false, bordered: true };
    let inner = frame.draw(buffer, area, app);
    let Some(view) = app.view.as_ref().filter(|view| !view.moves.is_empty()) else {
        return draw_placeholder(buffer, inner, app, "no moves in progress; m moves the selected process");
    };
    draw_paragraphs(buffer, inner, view.moves.iter().flat_map(|migration| describe_move(migration, view)));
}

fn describe_move(migration: &MoveInProgress, view: &View) -> [String; 3] {
    let found = view.processes.iter().find(|process| process.id() == migration.process);
    let command = found.map_or("", |process| process.command.as_str());
    let milliseconds = view.taken_at_unix_ms.saturating_sub(migration.started_unix_ms);
    let rate = migration.bytes_sent as f32 * 1_000.0 / milliseconds.max(1) as f32;
    let full = migration.percent_sent().map(|percent| usize::from(percent) * BAR_WIDTH / 100);
    let progress_bar = full.map_or(String::new(), |full| format!("[{:-<BAR_WIDTH$}] ", "#".repeat(full)));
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
