//! Renders the current state. `draw_dashboard` fills a buffer and has no other effect.

mod details;
mod dialogs;
mod events;
mod flows;
mod header;
mod layout;
mod load;
mod moves;
mod nodes;
mod processes;
mod table;
mod text;

use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::widgets::{Block, Widget};

use crate::app::{App, Pane};
use crate::draw::layout::{ScreenPart, split_left, split_top};
use crate::draw::text::{display_width, put_lines, put_text, put_text_right, wrap};
use crate::theme::{PLAIN, SELECTED_STYLE};

/// Draws the whole dashboard into `buffer`, whatever its size.
pub fn draw_dashboard(app: &App, buffer: &mut Buffer) {
    let nodes = u16::try_from(app.nodes().len()).unwrap_or(u16::MAX - 8);
    let layout = layout::compute_layout(buffer.area, app.focused_pane, app.lower_pane, app.zoomed, nodes);
    header::draw_header(buffer, layout.header, app);
    for (part, area) in layout.parts {
        match part {
            ScreenPart::Pane(Pane::Nodes) => nodes::draw_pane(buffer, area, app, layout.bordered),
            ScreenPart::Pane(Pane::Processes) => processes::draw_pane(buffer, area, app, layout.bordered),
            ScreenPart::Pane(Pane::Flows) => flows::draw_pane(buffer, area, app, layout.bordered),
            ScreenPart::Pane(Pane::Events) => events::draw_pane(buffer, area, app, layout.bordered),
            ScreenPart::FlowSummaryLine => flows::draw_summary_line(buffer, area, app),
            ScreenPart::LoadGraphs => load::draw_pane(buffer, area, app),
            ScreenPart::Moves => moves::draw_pane(buffer, area, app),
            ScreenPart::Details => details::draw_pane(buffer, area, app),
        }
    }
    header::draw_key_hints(buffer, layout.key_hints, app);
    header::draw_status_line(buffer, layout.status_line, app);
    if let Some(dialog) = &app.dialog {
        dialogs::draw_dialog(buffer, app, dialog);
    }
}

/// A pane's border, with a title at the top and a note at the bottom. `draw` returns the area inside it.
struct PaneFrame<'a> {
    title: &'a str,
    footer: &'a str,
    /// Whether the pane has the keyboard focus.
    focused: bool,
    /// Whether to draw a border; without one, the title takes one line.
    bordered: bool,
}

impl PaneFrame<'_> {
    fn draw(&self, buffer: &mut Buffer, area: Rect, app: &App) -> Rect {
        if area.is_empty() {
            return area;
        }
        let title = format!(" {} ", self.title);
        let title_style = if self.focused { SELECTED_STYLE.bold() } else { PLAIN.bold() };
        if !self.bordered {
            let (line, inner) = split_top(area, 1);
            put_text(buffer, line, &title, title_style);
            return inner;
        }
        let block = Block::bordered().border_style(app.theme.border_style(self.focused));
        let inner = block.inner(area);
        block.render(area, buffer);
        let (_, line) = split_left(Rect { width: area.width.saturating_sub(1), ..area }, 2);
        put_text(buffer, line, &title, title_style);
        let last = Rect { y: area.bottom() - 1, height: 1, ..line };
        if !self.footer.is_empty() && display_width(self.footer) + 2 < usize::from(last.width) {
            put_text_right(buffer, last, &format!(" {} ", self.footer), PLAIN);
        }
        inner
    }
}

/// Draws a placeholder message in a pane that has no rows.
fn draw_placeholder(buffer: &mut Buffer, area: Rect, app: &App, message: &str) {
    let message = if app.view.is_some() { message } else { "waiting for the agent's first reply" };
    draw_paragraphs(buffer, area, [message.to_owned()]);
}

/// Draws word-wrapped paragraphs into `area`, indented by one column, as far as they fit.
fn draw_paragraphs(buffer: &mut Buffer, area: Rect, paragraphs: impl IntoIterator<Item = String>) {
    let (_, area) = split_left(area, 1);
    let lines = paragraphs.into_iter().flat_map(|paragraph| wrap(&paragraph, usize::from(area.width)));
    put_lines(buffer, area, &lines.take(usize::from(area.height)).collect::<Vec<_>>(), PLAIN);
}
