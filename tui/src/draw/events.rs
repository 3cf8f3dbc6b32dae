//! Draws the events pane: newest event first, each with a marker for its level.

use protocol::view::{EventLevel, LoggedEvent};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::layout::{split_left, split_top};
use crate::draw::text::{clamp_to_u16, format_time, put_lines, put_text, wrap};
use crate::draw::{PaneFrame, draw_placeholder};

/// Columns before an event's text: space, time, space, level marker, space.
const EVENT_TEXT_INDENT: u16 = 12;

/// Maximum number of lines per event.
const EVENT_LINES_MAX: usize = 3;

/// Draws the events pane.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App, bordered: bool) {
    let note = if app.event_scroll > 0 { format!("{} newer above", app.event_scroll) } else { String::new() };
    let focused = app.focused_pane == Pane::Events;
    let frame = PaneFrame { title: "4 Events", footer: &note, focused, bordered };
    let mut rest = frame.draw(buffer, area, app);
    if app.events().is_empty() {
        return draw_placeholder(buffer, rest, app, "no events yet");
    }
    // Each event takes at least one row.
    for event in app.events().iter().rev().skip(app.event_scroll).take(usize::from(rest.height)) {
        let style = app.theme.event_style(event.level);
        put_text(buffer, rest, &format!(" {}", time_and_level(event, app)), style);
        let (_, text_area) = split_left(rest, EVENT_TEXT_INDENT);
        let mut lines = wrap(&event.text, usize::from(text_area.width));
        lines.truncate(EVENT_LINES_MAX);
        put_lines(buffer, text_area, &lines, style);
        (_, rest) = split_top(rest, clamp_to_u16(lines.len().max(1)));
    }
}

/// Formats an event's time of day and a marker for its level, so that no level is shown by colour alone.
pub(super) fn time_and_level(event: &LoggedEvent, app: &App) -> String {
    let marker = match event.level {
        EventLevel::Info => " ",
        EventLevel::Warning => "!",
        EventLevel::Error => "X",
    };
    format!("{} {marker}", format_time(event.at_unix_ms, app.utc_offset_s))
}
