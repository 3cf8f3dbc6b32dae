//! Draws the events pane: newest event first, each with a marker for its level.

use protocol::view::EventLevel;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::text::{format_time, put, wrap};
use crate::draw::{Frame, draw_placeholder};

/// Columns before an event's text: space, time, space, level marker, space.
const INDENT: u16 = 12;

/// Maximum number of lines per event.
const LINES_MAX: usize = 3;

/// Draws the events pane.
pub(super) fn pane(buffer: &mut Buffer, area: Rect, app: &App, boxed: bool) {
    let note = if app.event_scroll > 0 { format!("{} newer above", app.event_scroll) } else { String::new() };
    let frame = Frame { title: "4 Events", note: &note, focused: app.pane == Pane::Events, boxed };
    let inner = frame.draw(buffer, area, app);
    let Some(view) = app.view.as_ref().filter(|view| !view.events.is_empty()) else {
        draw_placeholder(buffer, inner, app, "no events yet");
        return;
    };
    let mut lines = inner.rows();
    for event in view.events.iter().rev().skip(app.event_scroll) {
        let Some(first) = lines.next() else { break };
        let style = app.theme.event(event.level);
        let time = format_time(event.at_unix_ms, app.utc_offset_s);
        put(buffer, first, &format!(" {time} {}", level_marker(event.level)), style);
        let width = inner.width.saturating_sub(INDENT);
        let sentence = wrap(&event.text, usize::from(width));
        let mut line = first;
        for (index, text) in sentence.iter().take(LINES_MAX).enumerate() {
            if index > 0 {
                let Some(next) = lines.next() else { break };
                line = next;
            }
            let text_area = Rect { x: line.x.saturating_add(INDENT), width, ..line };
            put(buffer, text_area, text, style);
        }
    }
}

/// Returns the marker for an event level, so that no level is shown by colour alone.
pub(super) fn level_marker(level: EventLevel) -> &'static str {
    match level {
        EventLevel::Info => " ",
        EventLevel::Warning => "!",
        EventLevel::Error => "X",
    }
}
