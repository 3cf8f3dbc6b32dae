//! Draws the panels beside the tables: details, the cluster's load and the node matrix.

use std::collections::HashMap;

use ratatui::layout::Rect;

use super::canvas::{Canvas, take_left, take_right, take_top};
use super::details::describe;
use super::table::draw_scrollbar;
use crate::app::App;
use crate::data::Data;
use crate::format::format_cores;
use crate::graph::area_graph;
use crate::scroll::Scroll;
use crate::table::spec::{Value, natural_key};
use crate::tables::flows::matrix_figure;
use crate::text::Text;
use crate::theme::Tone;

/// Width of a column of the node matrix, including the gap.
const MATRIX_CELL_WIDTH: usize = 9;

/// Width of the margins beside the details, including the scroll markers.
pub(super) const DETAILS_MARGINS: usize = 3;

/// Draws the details of the selected row.
pub(super) fn draw_details(canvas: &mut Canvas<'_>, mut area: Rect, app: &App, scroll: &Scroll) {
    let (title, lines) =
        describe(app, usize::from(area.width).saturating_sub(DETAILS_MARGINS), usize::from(area.height));
    canvas.put_heading(&mut area, title, "");
    take_left(&mut area, 1);
    draw_scrolled(canvas, area, &lines, scroll);
}

/// Draws the visible part of a text, and uses the last column to show that there is more.
pub(super) fn draw_scrolled(canvas: &mut Canvas<'_>, mut area: Rect, lines: &[Text], scroll: &Scroll) {
    let height = usize::from(area.height);
    let top = scroll.top_line(lines.len().saturating_sub(height), height);
    draw_scrollbar(canvas, take_right(&mut area, 1), top, lines.len());
    canvas.put_lines(area, &lines[top..]);
}

/// Draws the history of the cluster's busy cores.
pub(super) fn draw_cluster_load(canvas: &mut Canvas<'_>, mut area: Rect, data: &Data) {
    let note = format!("{} of {}", format_cores(data.cores.busy), format_cores(data.cores.total));
    canvas.put_heading(&mut area, Text::new("Busy cores", Tone::Strong), &note);
    let (width, height) = (usize::from(area.width), usize::from(area.height));
    let graph = area_graph(&data.history.busy_cores.newest(width * 2), data.cores.total, width, height);
    let lines: Vec<Text> = graph.iter().map(|line| Text::new(line, Tone::Accent)).collect();
    canvas.put_lines(area, &lines);
}

/// Draws the traffic from each node to each other one, for as many of the busiest nodes as fit.
pub(super) fn draw_matrix(canvas: &mut Canvas<'_>, mut area: Rect, app: &App) {
    let data = &app.data;
    let figure = matrix_figure(app.matrix_presses);
    let traffic = &data.flows.snapshot.traffic;
    let mut totals: HashMap<&str, f32> = HashMap::new();
    for pair in traffic {
        for node in [&pair.from, &pair.to] {
            *totals.entry(node.as_str()).or_default() += pair.total_bytes_per_s();
        }
    }
    let mut totals: Vec<(&str, f32)> = totals.into_iter().collect();
    totals.sort_by(|left, right| right.1.total_cmp(&left.1).then_with(|| left.0.cmp(right.0)));
    let columns = (usize::from(area.width) / MATRIX_CELL_WIDTH).saturating_sub(1);
    let fitting = columns.min(usize::from(area.height).saturating_sub(2));
    let mut nodes: Vec<&str> = totals.iter().take(fitting).map(|(node, _)| *node).collect();
    nodes.sort_by_key(|&node| natural_key(node));

    let title = Text::new("Between nodes", Tone::Strong).and(format!(" {}", figure.title), Tone::Accent);
    let note = if fitting < totals.len() {
        format!("the busiest {fitting} of {}", totals.len())
    } else {
        String::new()
    };
    canvas.put_heading(&mut area, title, &note);
    if traffic.is_empty() {
        canvas.put(area, &Text::new("  no traffic", Tone::Dim));
        return;
    }
    let pairs = traffic.iter().enumerate().filter(|(_, pair)| nodes.contains(&pair.from.as_str()));
    let indices: HashMap<(&str, &str), usize> =
        pairs.map(|(index, pair)| ((pair.from.as_str(), pair.to.as_str()), index)).collect();
    let names = nodes.iter().map(|node| Text::new(node, Tone::Dim));
    draw_matrix_row(canvas, take_top(&mut area, 1), "from\\to", names);
    for (line, &from) in area.rows().zip(&nodes) {
        let cells = nodes.iter().map(|&to| {
            match indices.get(&(from, to)).map_or(Value::None, |&index| (figure.value)(data, index)) {
                Value::None => Text::new("·", Tone::Dim),
                value => Text::plain(value.format()),
            }
        });
        draw_matrix_row(canvas, line, from, cells);
    }
}

fn draw_matrix_row(canvas: &mut Canvas<'_>, mut line: Rect, name: &str, cells: impl Iterator<Item = Text>) {
    canvas.put(take_left(&mut line, MATRIX_CELL_WIDTH), &Text::new(format!(" {name}"), Tone::Dim));
    for cell in cells {
        take_left(&mut line, 1);
        canvas.put_right(take_left(&mut line, MATRIX_CELL_WIDTH - 1), &cell);
    }
}
