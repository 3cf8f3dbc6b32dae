//! Draws each node's CPU load over the last few minutes as a horizontal graph.

use protocol::view::Node;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;

use crate::app::App;
use crate::draw::text::{block_char, clamp_to_u16, format_age, put_text};
use crate::draw::{PaneFrame, draw_placeholder};
use crate::theme::PLAIN;

/// Width of the node name column, including a space on each side.
const NAME_COLUMN_WIDTH: u16 = 11;

/// Draws the load pane.
pub(super) fn draw_pane(buffer: &mut Buffer, area: Rect, app: &App) {
    let nodes = app.nodes();
    let longest = nodes.iter().map(|node| node.load_history.len()).max().unwrap_or(0);
    let width = usize::from(area.width.saturating_sub(NAME_COLUMN_WIDTH + 3)).max(1);
    // Each column covers the smallest whole number of seconds that makes the entire history fit.
    let seconds_per_column = longest.div_ceil(width).max(1);
    let span = u64::try_from(seconds_per_column * width).unwrap_or(0) * 1_000;
    let title = format!("CPU load, last {}", format_age(span));
    let frame = PaneFrame { title: &title, footer: "", focused: false, bordered: true };
    let inner = frame.draw(buffer, area, app);
    if nodes.is_empty() {
        return draw_placeholder(buffer, inner, app, "no known nodes");
    }
    let height = (inner.height / clamp_to_u16(nodes.len())).clamp(1, 4);
    for (index, node) in (0..inner.height / height).zip(nodes) {
        let strip = Rect { y: inner.y + index * height, height, ..inner };
        draw_node_graph(buffer, strip, node, width, seconds_per_column, app);
    }
}

fn draw_node_graph(buffer: &mut Buffer, strip: Rect, node: &Node, width: usize, seconds: usize, app: &App) {
    let name = Rect { x: strip.x + 1, y: strip.bottom() - 1, width: NAME_COLUMN_WIDTH - 2, height: 1 };
    put_text(buffer, name.intersection(strip), &node.name, PLAIN);
    let columns = mean_load_per_column(&node.load_history, width, seconds);
    let graph = Rect { x: strip.x.saturating_add(NAME_COLUMN_WIDTH), ..strip }.intersection(strip);
    for (row, line) in graph.rows().enumerate() {
        // Number of the graph's rows below this one.
        let below = f32::from(strip.height) - 1.0 - row as f32;
        let draw = |share: &Option<f32>| match share {
            Some(share) if share * f32::from(strip.height) > below || below == 0.0 => {
                block_char(share * f32::from(strip.height) - below)
            }
            _ => ' ',
        };
        put_text(buffer, line, &columns.iter().map(draw).collect::<String>(), app.theme.graph_style());
    }
}

/// Averages the CPU load history over `seconds` samples for each column of a graph. Returns fractions from 0 to 1,
/// newest on the right.
fn mean_load_per_column(history: &[f32], width: usize, seconds: usize) -> Vec<Option<f32>> {
    let newest_first = history.rchunks(seconds).take(width);
    let mean = |samples: &[f32]| samples.iter().sum::<f32>() / samples.len() as f32 / 100.0;
    let mut columns: Vec<Option<f32>> = newest_first.map(|samples| Some(mean(samples))).collect();
    columns.resize(width, None);
    columns.reverse();
    columns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_means_with_the_newest_last() {
        assert_eq!(mean_load_per_column(&[0.0, 50.0, 100.0], 4, 1), [None, Some(0.0), Some(0.5), Some(1.0)]);
        assert_eq!(mean_load_per_column(&[10.0, 50.0, 100.0], 2, 2), [Some(0.1), Some(0.75)]);
        assert_eq!(mean_load_per_column(&[], 2, 1), [None, None]);
    }
}
