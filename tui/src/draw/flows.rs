//! Draws traffic between nodes as one line, a list or a matrix, depending on the space, and below it the connections
//! between programs.

use std::collections::BTreeSet;

use protocol::view::{Conversation, Flow, View};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::{App, Pane};
use crate::draw::layout::split_top;
use crate::draw::table::{Cell, Column, table};
use crate::draw::text::{format_byte_rate, format_count, put, put_right};
use crate::draw::{Frame, draw_placeholder};

/// Widths of the matrix's sender column and of each receiver column.
const FROM_COLUMN_WIDTH: u16 = 9;
const TO_COLUMN_WIDTH: u16 = 10;

const COLUMNS: &[Column] = &[
    Column::up_to("FROM", 12, 0),
    Column::up_to("TO", 12, 0),
    Column::fixed("KIND", 5, 1),
    Column::fixed("CALLS/s", 7, 0).align_right(),
    Column::fixed("BYTES/s", 7, 0).align_right(),
];

const PROGRAM_COLUMNS: &[Column] = &[
    Column::up_to("PROGRAM", 28, 0),
    Column::up_to("TALKS TO", 28, 0),
    Column::up_to("BY", 24, 1),
    Column::fixed("BYTES/s", 7, 2).align_right(),
];

/// Draws the flows pane.
pub(super) fn pane(buffer: &mut Buffer, area: Rect, app: &App, boxed: bool) {
    let focused = app.pane == Pane::Flows;
    let frame = Frame { title: "3 Flows", note: "calls and bytes per second", focused, boxed };
    let inner = frame.draw(buffer, area, app);
    let max_lines = if app.view.as_ref().is_some_and(|view| !view.flows.is_empty()) {
        inner.height / 2
    } else {
        inner.height
    };
    let lines = u16::try_from(app.conversations.len() + 1).unwrap_or(u16::MAX).min(max_lines);
    if lines < 2 {
        return draw_node_flows(buffer, inner, app, focused);
    }
    if max_lines == inner.height {
        return draw_programs(buffer, inner, app);
    }
    let (upper, lower) = split_top(inner, inner.height - lines);
    draw_node_flows(buffer, upper, app, focused);
    draw_programs(buffer, lower, app);
}

/// Draws the table of connections between programs, highlighting those whose traffic crosses nodes.
fn draw_programs(buffer: &mut Buffer, area: Rect, app: &App) {
    let row = |conversation: &Conversation| {
        let Conversation { from, to, crosses_nodes, bytes_per_s, .. } = conversation;
        let style = if *crosses_nodes { app.theme.heading() } else { app.theme.plain() };
        [
            from.to_string(),
            to.to_string(),
            conversation.kind_label(),
            bytes_per_s.map_or("?".to_owned(), format_byte_rate),
        ]
        .map(|text| (text, style))
        .to_vec()
    };
    let rows: Vec<Vec<Cell>> = app.conversations.iter().map(row).collect();
    table(buffer, area, PROGRAM_COLUMNS, &rows, None, false, app.theme);
}

fn draw_node_flows(buffer: &mut Buffer, inner: Rect, app: &App, focused: bool) {
    let Some(view) = app.view.as_ref().filter(|view| !view.flows.is_empty()) else {
        draw_placeholder(buffer, inner, app, "no traffic between nodes");
        return;
    };
    let names = endpoint_names(view);
    let size = u16::try_from(names.len()).unwrap_or(u16::MAX);
    let matrix_lines = size.saturating_mul(2).saturating_add(1);
    let matrix_fits = inner.width >= FROM_COLUMN_WIDTH.saturating_add(size.saturating_mul(TO_COLUMN_WIDTH))
        && inner.height >= matrix_lines;
    if matrix_fits {
        let (upper, lower) = split_top(inner, matrix_lines);
        draw_matrix(buffer, upper, app, view, &names);
        draw_top_callers(buffer, lower, app, view);
    } else {
        draw_list(buffer, inner, app, view, focused);
    }
}

/// Draws the largest flows on a single line.
pub(super) fn draw_summary_line(buffer: &mut Buffer, area: Rect, app: &App) {
    if area.is_empty() {
        return;
    }
    let mut rest = put(buffer, area, " Flows", app.theme.heading());
    let Some(view) = app.view.as_ref().filter(|view| !view.flows.is_empty()) else {
        put(buffer, rest, "  no traffic between nodes", app.theme.plain());
        return;
    };
    for flow in largest_first(view) {
        rest = put(buffer, rest, &format!("  {}>{} ", flow.from, flow.to), app.theme.plain());
        let (calls, bytes) = (format_count(flow.calls_per_s), format_byte_rate(flow.bytes_per_s));
        let amount = format!("{} {calls}/s {bytes}/s", flow.kind.label());
        rest = put(buffer, rest, &amount, app.theme.plain());
    }
}

fn draw_list(buffer: &mut Buffer, area: Rect, app: &App, view: &View, focused: bool) {
    let plain = app.theme.plain();
    let rows: Vec<Vec<Cell>> = largest_first(view)
        .into_iter()
        .map(|flow| {
            vec![
                (flow.from.clone(), plain),
                (flow.to.clone(), plain),
                (flow.kind.label().to_owned(), plain),
                (format_count(flow.calls_per_s), plain),
                (format_byte_rate(flow.bytes_per_s), plain),
            ]
        })
        .collect();
    let selected = focused.then_some(app.flow_scroll);
    table(buffer, area, COLUMNS, &rows, selected, focused, app.theme);
}

/// Draws a row per sender and a column per receiver. A cell shows calls above bytes.
fn draw_matrix(buffer: &mut Buffer, area: Rect, app: &App, view: &View, names: &[&str]) {
    let (titles, body) = split_top(area, 1);
    put(
        buffer,
        Rect { x: titles.x + 1, width: FROM_COLUMN_WIDTH - 1, ..titles },
        "FROM\\TO",
        app.theme.heading(),
    );
    for (to, cell) in names.iter().zip(cells(titles)) {
        put_right(buffer, cell, to, app.theme.heading());
    }
    for (index, from) in names.iter().enumerate() {
        let (_, rows) = split_top(body, u16::try_from(index * 2).unwrap_or(u16::MAX));
        let (upper, lower) = split_top(rows, 1);
        put(buffer, Rect { x: upper.x + 1, width: FROM_COLUMN_WIDTH - 1, ..upper }, from, app.theme.plain());
        for ((to, calls_area), bytes_area) in names.iter().zip(cells(upper)).zip(cells(lower)) {
            let between = || view.flows.iter().filter(|flow| flow.from == *from && flow.to == *to);
            if between().next().is_none() {
                put_right(buffer, calls_area, "-", app.theme.plain());
                continue;
            }
            let calls: f32 = between().map(|flow| flow.calls_per_s).sum();
            let bytes: f32 = between().map(|flow| flow.bytes_per_s).sum();
            let style = app.theme.plain();
            put_right(buffer, calls_area, &format!("{}/s", format_count(calls)), style);
            put_right(buffer, bytes_area, &format!("{}/s", format_byte_rate(bytes)), style);
        }
    }
}

/// Draws the processes that forward the most system calls.
fn draw_top_callers(buffer: &mut Buffer, area: Rect, app: &App, view: &View) {
    let (title, body) = split_top(area, 2);
    let mut callers: Vec<_> = view.processes.iter().filter(|process| process.calls_per_s >= 1.0).collect();
    if callers.is_empty() || body.is_empty() {
        return;
    }
    callers.sort_by(|a, b| b.calls_per_s.total_cmp(&a.calls_per_s).then(a.pid.cmp(&b.pid)));
    let title = Rect { y: title.y + 1, x: title.x + 1, width: title.width.saturating_sub(1), height: 1 };
    put(buffer, title, "Most calls forwarded", app.theme.heading());
    for (line, process) in body.rows().zip(callers) {
        let line = Rect { x: line.x + 1, width: line.width.saturating_sub(1), ..line };
        let figures = format!(
            " {}/s {}/s",
            format_count(process.calls_per_s),
            format_byte_rate(process.call_bytes_per_s)
        );
        let name = format!("{} {}", process.pid, process.command);
        let width = line.width.saturating_sub(u16::try_from(figures.len()).unwrap_or(u16::MAX));
        put(buffer, Rect { width, ..line }, &name, app.theme.plain());
        put_right(buffer, line, &figures, app.theme.plain());
    }
}

fn cells(line: Rect) -> impl Iterator<Item = Rect> {
    let mut x = line.x.saturating_add(FROM_COLUMN_WIDTH);
    std::iter::from_fn(move || {
        let cell = Rect { x, width: TO_COLUMN_WIDTH, ..line };
        x = x.saturating_add(TO_COLUMN_WIDTH);
        Some(cell.intersection(line))
    })
}

/// Returns the nodes that send or receive any flow, in the order of the nodes pane, with unknown nodes last.
fn endpoint_names(view: &View) -> Vec<&str> {
    let mut endpoints: BTreeSet<&str> =
        view.flows.iter().flat_map(|flow| [flow.from.as_str(), flow.to.as_str()]).collect();
    let mut names: Vec<&str> =
        view.nodes.iter().map(|node| node.name.as_str()).filter(|name| endpoints.remove(name)).collect();
    names.extend(endpoints);
    names
}

/// Returns the flows by descending byte rate, with ties in a fixed order.
fn largest_first(view: &View) -> Vec<&Flow> {
    let mut flows: Vec<&Flow> = view.flows.iter().collect();
    flows.sort_by(|a, b| {
        let order = b.bytes_per_s.total_cmp(&a.bytes_per_s);
        order.then_with(|| (&a.from, &a.to, a.kind).cmp(&(&b.from, &b.to, b.kind)))
    });
    flows
}
