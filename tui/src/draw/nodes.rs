//! Draws the nodes pane.

use protocol::view::{Node, NodeState, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::table::{Cell, Column, draw_table};
use crate::draw::text::{format_age, format_bytes, or_dash, percent_bar, sparkline};
use crate::draw::{PaneFrame, draw_placeholder};
use crate::theme::PLAIN;

/// Widths of a node's usage bars, in terminal columns: in a wide pane and in a narrow one.
const WIDE_USAGE_BAR_WIDTH: u16 = 14;
const NARROW_USAGE_BAR_WIDTH: u16 = 8;

/// Number of samples in a row's sparkline.
const SPARKLINE_SAMPLES: usize = 8;

/// Usage percentage from which a bar is drawn in the alarm style.
const USAGE_ALARM_PERCENT: f32 = 90.0;

/// Draws the nodes pane.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App, bordered: bool) {
    let focused = app.focused_pane == Pane::Nodes;
    let frame = PaneFrame { title: "1 Nodes", footer: "", focused, bordered };
    let inner = frame.draw(buffer, area, app);
    let Some(view) = app.view.as_ref().filter(|view| !view.nodes.is_empty()) else {
        return draw_placeholder(buffer, inner, app, "no known nodes");
    };
    let bar = if inner.width >= 88 { WIDE_USAGE_BAR_WIDTH } else { NARROW_USAGE_BAR_WIDTH };
    // A bar is followed by its percentage.
    let bar_column = bar + 5;
    let columns = [
        Column::fit_up_to("NODE", 16, 0),
        Column::fit_up_to("STATE", 11, 0),
        Column::fixed("CPU", bar_column, 0),
        Column::fixed("MEM", bar_column, 2),
        Column::fit_up_to("USED/TOTAL", 10, 7).align_right(),
        Column::fixed("GUESTS", 6, 3).align_right(),
        Column::fixed("AWAY", 4, 4).align_right(),
        Column::fixed("RTT ms", 6, 5).align_right(),
        Column::fixed("LOAD", 8, 6),
    ];
    let rows: Vec<Vec<Cell>> = view.nodes.iter().map(|node| node_row(node, view, bar.into(), app)).collect();
    draw_table(buffer, inner, &columns, &rows, app.selected_node_index(), focused, app.theme);
}

/// Returns the node's state with a marker, so that no state is shown by colour alone.
pub(super) fn state_text(node: &Node, view: &View) -> String {
    match node.state {
        NodeState::Ok => node.label().to_owned(),
        NodeState::Suspect | NodeState::Unreached => format!("! {}", node.state.label()),
        NodeState::Lost => match node.last_seen_unix_ms {
            Some(seen) => format!("X lost {}", format_age(view.taken_at_unix_ms.saturating_sub(seen))),
            None => format!("X {}", node.state.label()),
        },
    }
}

/// Formats the node's used and total memory with `separator` between them, or `-` if either is unknown.
pub(super) fn memory_text(node: &Node, separator: &str) -> String {
    let memory = node.mem_used_bytes.zip(node.mem_total_bytes);
    or_dash(memory.map(|(used, total)| format!("{}{separator}{}", format_bytes(used), format_bytes(total))))
}

/// Returns the percentage of the node's memory that is in use, 0 to 100.
fn memory_percent(node: &Node) -> Option<f32> {
    let total = node.mem_total_bytes.filter(|&total| total > 0)?;
    let percent = (u128::from(node.mem_used_bytes?) * 100 + u128::from(total) / 2) / u128::from(total);
    Some(f32::from(u8::try_from(percent).unwrap_or(u8::MAX).min(100)))
}

fn node_row(node: &Node, view: &View, bar_width: usize, app: &App) -> Vec<Cell> {
    let theme = app.theme;
    let usage_cell = |percent: Option<f32>| match percent.filter(|percent| percent.is_finite()) {
        None => ("-".to_owned(), PLAIN),
        Some(percent) => {
            let style = if percent >= USAGE_ALARM_PERCENT { theme.alarm() } else { PLAIN };
            (format!("{} {percent:>3.0}%", percent_bar(percent, bar_width)), style)
        }
    };
    let rtt = node.rtt_ms.map_or("-".to_owned(), |ms| format!("{ms:.1}"));
    vec![
        (node.name.clone(), PLAIN),
        (state_text(node, view), theme.node_style(node.state)),
        usage_cell(node.cpu_percent),
        usage_cell(memory_percent(node)),
        (memory_text(node, "/"), PLAIN),
        (node.guests.to_string(), PLAIN),
        (node.away.to_string(), PLAIN),
        (rtt, PLAIN),
        (sparkline(&node.load_history, SPARKLINE_SAMPLES), theme.graph_style()),
    ]
}
