//! Renders the dashboard's state into a buffer. Only the rows that are visible are formatted.

mod canvas;
mod details;
mod dialogs;
mod frame;
mod help;
mod log;
mod panels;
mod table;
mod views;

use ratatui::buffer::Buffer;

use self::canvas::{Canvas, take_bottom, take_top};
use crate::app::App;
use crate::app::navigate::Page;

/// A terminal with fewer rows shows neither the names of the views nor alarms.
const FULL_FRAME_ROWS_MIN: u16 = 8;

/// Draws the whole dashboard into an empty buffer of any size, and remembers the layout for the mouse.
pub fn draw_dashboard(app: &mut App, buffer: &mut Buffer) {
    let mut body = buffer.area;
    let mut canvas = Canvas::new(buffer, app.theme, app.charset);
    let has_full_frame = body.height >= FULL_FRAME_ROWS_MIN;
    frame::draw_summary(&mut canvas, &mut body, app);
    let hints = take_bottom(&mut body, 1);
    if has_full_frame {
        frame::draw_tabs(&mut canvas, take_top(&mut body, 1), app);
        frame::draw_alarms(&mut canvas, &mut body, app);
    }
    match &app.page {
        Some(Page::Details { scroll, .. }) => panels::draw_details(&mut canvas, body, app, scroll),
        Some(Page::Log(page)) => log::draw_log(&mut canvas, body, app, page),
        None if app.data.has_view() => views::draw_view(&mut canvas, body, app),
        None => {}
    }
    frame::draw_notice(&mut canvas, body, app);
    match &app.dialog {
        Some(dialog) => dialogs::draw_dialog(&mut canvas, body, hints, app, dialog),
        None => frame::draw_hints(&mut canvas, hints, app),
    }
    app.hits = canvas.hits;
}
