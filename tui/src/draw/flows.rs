//! Draws traffic between nodes as one line, a list or a matrix, depending on the space, and below it the connections
//! between programs.

use std::collections::BTreeSet;

use itertools::Itertools;
use protocol::view::{Conversation, Flow, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::layout::{split_left, split_top};
use crate::draw::table::{Cell, Column, draw_table};
use crate::draw::text::{clamp_to_u16, format_byte_rate, format_count, put_text, put_text_right};
use crate::draw::{PaneFrame, details, draw_placeholder};
use crate::theme::PLAIN;

/// Widths of the sender column and of each receiver column in the matrix of traffic between nodes.
const FROM_COLUMN_WIDTH: u16 = 9;
const TO_COLUMN_WIDTH: u16 = 10;

const FLOW_COLUMNS: &[Column] = &[
    Column::fit_up_to("FROM", 12, 0),
    Column::fit_up_to("TO", 12, 0),
    Column::fixed("KIND", 5, 1),
    Column::fixed("CALLS/s", 7, 0).align_right(),
    Column::fixed("BYTES/s", 7, 0).align_right(),
];

const CONVERSATION_COLUMNS: &[Column] = &[
    Column::fit_up_to("PROGRAM", 28, 0),
    Column::fit_up_to("TALKS TO", 28, 0),
    Column::fit_up_to("BY", 24, 1),
    Column::fixed("BYTES/s", 7, 2).align_right(),
];

/// Draws the flows pane.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App, bordered: bool) {
    let focused = app.focused_pane == Pane::Flows;
    let frame = PaneFrame { title: "3 Flows", footer: "calls and bytes per second", focused, bordered };
    let inner = frame.draw(buffer, area, app);
    let max_lines = if app.flows().is_empty() { inner.height } else { inner.height / 2 };
    let lines = clamp_to_u16(app.conversations.len() + 1).min(max_lines);
    if lines < 2 {
        return draw_node_flows(buffer, inner, app, focused);
    }
    if max_lines == inner.height {
        return draw_conversations(buffer, inner, app);
    }
    let (upper, lower) = split_top(inner, inner.height - lines);
    draw_node_flows(buffer, upper, app, focused);
    draw_conversations(buffer, lower, app);
}

/// Draws the table of connections between programs, highlighting those whose traffic crosses nodes.
fn draw_conversations(buffer: &mut Buffer, area: Rect, app: &App) {
    let row = |conversation: &Conversation| {
        let Conversation { from, to, crosses_nodes, bytes_per_s, .. } = conversation;
        let style = if *crosses_nodes { app.theme.heading() } else { PLAIN };
        let rate = bytes_per_s.map_or("?".to_owned(), format_byte_rate);
        let texts = [from.to_string(), to.to_string(), conversation.kind_label(), rate];
        texts.map(|text| (text, style)).to_vec()
    };
    let rows: Vec<Vec<Cell>> = app.conversations.iter().map(row).collect();
    draw_table(buffer, area, CONVERSATION_COLUMNS, &rows, None, false, app.theme);
}

fn draw_node_flows(buffer: &mut Buffer, inner: Rect, app: &App, focused: bool) {
    let Some(view) = app.view.as_ref().filter(|view| !view.flows.is_empty()) else {
        return draw_placeholder(buffer, inner, app, "no traffic between nodes");
    };
    let names = nodes_with_flows(view);
    let size = clamp_to_u16(names.len());
    let matrix_lines = size.saturating_mul(2).saturating_add(1);
    let matrix_fits = inner.width >= FROM_COLUMN_WIDTH.saturating_add(size.saturating_mul(TO_COLUMN_WIDTH))
        && inner.height >= matrix_lines;
    if !matrix_fits {
        return draw_flow_list(buffer, inner, app, focused);
    }
    let (upper, lower) = split_top(inner, matrix_lines);
    draw_matrix(buffer, upper, app, view, &names);
    draw_top_syscall_senders(buffer, lower, app, view);
}

/// Draws the largest flows on a single line.
pub(super) fn draw_summary_line(buffer: &mut Buffer, area: Rect, app: &App) {
    let mut rest = put_text(buffer, area, " Flows", app.theme.heading());
    if app.flows().is_empty() {
        put_text(buffer, rest, "  no traffic between nodes", PLAIN);
    }
    for flow in largest_first(app.flows()) {
        rest = put_text(buffer, rest, &format!("  {}>{} ", flow.from, flow.to), PLAIN);
        let (calls, bytes) = (format_count(flow.calls_per_s), format_byte_rate(flow.bytes_per_s));
        rest = put_text(buffer, rest, &format!("{} {calls}/s {bytes}/s", flow.kind), PLAIN);
    }
}

/// Draws the flows between nodes as a table, largest first.
fn draw_flow_list(buffer: &mut Buffer, area: Rect, app: &App, focused: bool) {
    let row = |flow: &Flow| {
        let (calls, bytes) = (format_count(flow.calls_per_s), format_byte_rate(flow.bytes_per_s));
        let texts = [flow.from.clone(), flow.to.clone(), flow.kind.to_string(), calls, bytes];
        texts.map(|text| (text, PLAIN)).to_vec()
    };
    let rows: Vec<Vec<Cell>> = largest_first(app.flows()).map(row).collect();
    draw_table(buffer, area, FLOW_COLUMNS, &rows, focused.then_some(app.flow_scroll), focused, app.theme);
}

/// Draws the flows as a matrix with a row per sending node and a column per receiving node. A cell shows calls above
/// bytes. `area` must be large enough for the whole matrix.
fn draw_matrix(buffer: &mut Buffer, area: Rect, app: &App, view: &View, names: &[&str]) {
    let sender_cell = |line: u16| Rect::new(area.x + 1, area.y + line, FROM_COLUMN_WIDTH - 1, 1);
    let cell = |line: u16, column: u16| {
        Rect::new(area.x + FROM_COLUMN_WIDTH + column * TO_COLUMN_WIDTH, area.y + line, TO_COLUMN_WIDTH, 1)
    };
    put_text(buffer, sender_cell(0), "FROM\\TO", app.theme.heading());
    for (index, name) in (0..).zip(names) {
        let line = 1 + 2 * index;
        put_text_right(buffer, cell(0, index), name, app.theme.heading());
        put_text(buffer, sender_cell(line), name, PLAIN);
        for (column, to) in (0..).zip(names) {
            let between = || view.flows.iter().filter(|flow| flow.from == *name && flow.to == *to);
            if between().next().is_none() {
                put_text_right(buffer, cell(line, column), "-", PLAIN);
                continue;
            }
            let calls = format_count(between().map(|flow| flow.calls_per_s).sum());
            let bytes = format_byte_rate(between().map(|flow| flow.bytes_per_s).sum());
            put_text_right(buffer, cell(line, column), &format!("{calls}/s"), PLAIN);
            put_text_right(buffer, cell(line + 1, column), &format!("{bytes}/s"), PLAIN);
        }
    }
}

/// Draws the processes that forward the most system calls.
fn draw_top_syscall_senders(buffer: &mut Buffer, area: Rect, app: &App, view: &View) {
    let (title, body) = split_top(split_left(area, 1).1, 2);
    let mut callers: Vec<_> = view.processes.iter().filter(|process| process.calls_per_s >= 1.0).collect();
    if callers.is_empty() || body.is_empty() {
        return;
    }
    callers.sort_by(|a, b| b.calls_per_s.total_cmp(&a.calls_per_s).then(a.pid.cmp(&b.pid)));
    let (_, title) = split_top(title, 1);
    put_text(buffer, title, "Most calls forwarded", app.theme.heading());
    for (line, process) in body.rows().zip(callers) {
        let (calls, bytes) = (format_count(process.calls_per_s), format_byte_rate(process.call_bytes_per_s));
        let name_area = put_text_right(buffer, line, &format!(" {calls}/s {bytes}/s"), PLAIN);
        put_text(buffer, name_area, &details::process_title(process), PLAIN);
    }
}

/// Returns the nodes that send or receive any flow, in the order of the nodes pane, with unknown nodes last.
fn nodes_with_flows(view: &View) -> Vec<&str> {
    let mut endpoints: BTreeSet<&str> =
        view.flows.iter().flat_map(|flow| [flow.from.as_str(), flow.to.as_str()]).collect();
    let mut names: Vec<&str> =
        view.nodes.iter().map(|node| node.name.as_str()).filter(|name| endpoints.remove(name)).collect();
    names.extend(endpoints);
    names
}

/// Returns the flows by descending byte rate, with ties in a fixed order.
fn largest_first(flows: &[Flow]) -> impl Iterator<Item = &Flow> {
    flows.iter().sorted_by(|a, b| {
        let order = b.bytes_per_s.total_cmp(&a.bytes_per_s);
        order.then_with(|| (&a.from, &a.to, a.kind).cmp(&(&b.from, &b.to, b.kind)))
    })
}
