//! Computes the screen layout from the terminal size.

use ratatui::layout::Rect;

use crate::app::Pane;

/// The content of one area of the screen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ScreenPart {
    /// A pane that can have the keyboard focus.
    Pane(Pane),
    /// One-line summary of the flows.
    FlowSummaryLine,
    /// Graphs of the nodes' load.
    LoadGraphs,
    /// Migrations in progress.
    Moves,
    /// Details of the selected process.
    Details,
}

/// The areas that the screen is divided into.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Layout {
    pub(super) header: Rect,
    pub(super) parts: Vec<(ScreenPart, Rect)>,
    /// The line of key hints; empty on small terminals.
    pub(super) key_hints: Rect,
    pub(super) status_line: Rect,
    /// Whether panes have borders; false on terminals too small for them.
    pub(super) bordered: bool,
}

/// Lines of a pane besides its data rows: two for the border and one for the column titles.
const PANE_OVERHEAD_LINES: u16 = 3;

/// Divides `area` into parts. The focused pane is always visible. `lower` selects flows or events if only one of them
/// fits; `zoomed` gives the focused pane all the space.
pub(super) fn compute_layout(area: Rect, focused: Pane, lower: Pane, zoomed: bool, nodes: u16) -> Layout {
    let bordered = area.width >= 60 && area.height >= 15;
    let (header, rest) = split_top(area, 1);
    let (rest, status) = split_bottom(rest, 1);
    let (body, key_hints) = split_bottom(rest, u16::from(bordered));
    let parts = if zoomed || !bordered {
        vec![(ScreenPart::Pane(focused), body)]
    } else if area.width >= 140 && area.height >= 40 {
        full_layout(body, nodes)
    } else if area.width >= 100 && area.height >= 24 {
        side_by_side_layout(body, nodes)
    } else {
        stacked_layout(body, lower, nodes)
    };
    let visible = parts.iter().any(|(part, rect)| *part == ScreenPart::Pane(focused) && !rect.is_empty());
    let parts = if visible { parts } else { vec![(ScreenPart::Pane(focused), body)] };
    Layout { header, parts, key_hints, status_line: status, bordered }
}

fn stacked_layout(body: Rect, lower: Pane, nodes: u16) -> Vec<(ScreenPart, Rect)> {
    let (node_area, rest) = split_top(body, (nodes + PANE_OVERHEAD_LINES).clamp(4, (body.height / 3).max(4)));
    let roomy = rest.height >= 12;
    let (rest, lower_area) = split_bottom(rest, if roomy { (rest.height / 3).clamp(5, 14) } else { 0 });
    let (processes, flow_line) = split_bottom(rest, u16::from(roomy));
    vec![
        (ScreenPart::Pane(Pane::Nodes), node_area),
        (ScreenPart::Pane(Pane::Processes), processes),
        (ScreenPart::FlowSummaryLine, flow_line),
        (ScreenPart::Pane(lower), lower_area),
    ]
}

fn side_by_side_layout(body: Rect, nodes: u16) -> Vec<(ScreenPart, Rect)> {
    let (upper, rest) = split_top(body, (nodes + PANE_OVERHEAD_LINES).clamp(6, (body.height / 3).max(6)));
    let (processes, lower) = split_bottom(rest, (rest.height / 3).clamp(6, 16));
    let (node_area, load) = split_left(upper, (body.width * 7 / 10).max(72));
    let (events, flows) = split_left(lower, body.width * 11 / 20);
    vec![
        (ScreenPart::Pane(Pane::Nodes), node_area),
        (ScreenPart::LoadGraphs, load),
        (ScreenPart::Pane(Pane::Processes), processes),
        (ScreenPart::Pane(Pane::Events), events),
        (ScreenPart::Pane(Pane::Flows), flows),
    ]
}

fn full_layout(body: Rect, nodes: u16) -> Vec<(ScreenPart, Rect)> {
    let (rest, details) = split_bottom(body, 6);
    let (upper, rest) = split_top(rest, (nodes + PANE_OVERHEAD_LINES).clamp(9, (body.height / 3).max(9)));
    let (middle, lower) = split_bottom(rest, (rest.height / 3).clamp(9, 16));
    let (node_area, load) = split_left(upper, body.width * 9 / 16);
    let (processes, flows) = split_left(middle, body.width * 13 / 20);
    let (moves, events) = split_left(lower, body.width * 3 / 10);
    vec![
        (ScreenPart::Pane(Pane::Nodes), node_area),
        (ScreenPart::LoadGraphs, load),
        (ScreenPart::Pane(Pane::Processes), processes),
        (ScreenPart::Pane(Pane::Flows), flows),
        (ScreenPart::Moves, moves),
        (ScreenPart::Pane(Pane::Events), events),
        (ScreenPart::Details, details),
    ]
}

/// Splits `area` into its first `height` lines and the rest.
pub(super) fn split_top(area: Rect, height: u16) -> (Rect, Rect) {
    let height = height.min(area.height);
    (Rect { height, ..area }, Rect { y: area.y + height, height: area.height - height, ..area })
}

/// Splits `area` into the rest and its last `height` lines.
pub(super) fn split_bottom(area: Rect, height: u16) -> (Rect, Rect) {
    split_top(area, area.height.saturating_sub(height))
}

/// Splits `area` into its first `width` columns and the rest.
pub(super) fn split_left(area: Rect, width: u16) -> (Rect, Rect) {
    let width = width.min(area.width);
    (Rect { width, ..area }, Rect { x: area.x + width, width: area.width - width, ..area })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(width: u16, height: u16, focused: Pane) -> Vec<ScreenPart> {
        let layout = compute_layout(Rect::new(0, 0, width, height), focused, Pane::Events, false, 3);
        layout.parts.into_iter().filter(|(_, rect)| !rect.is_empty()).map(|(part, _)| part).collect()
    }

    #[test]
    fn each_size_shows_the_parts_that_fit() {
        let [nodes, processes, flows, events] =
            [Pane::Nodes, Pane::Processes, Pane::Flows, Pane::Events].map(ScreenPart::Pane);
        let p = Pane::Processes;
        assert_eq!(parts(59, 24, p), [processes]);
        assert_eq!(parts(80, 14, p), [processes]);
        assert_eq!(parts(60, 15, p), [nodes, processes]);
        assert_eq!(parts(80, 24, p), [nodes, processes, ScreenPart::FlowSummaryLine, events]);
        assert_eq!(parts(80, 16, Pane::Events), [events], "the focused pane must never be hidden");
        assert_eq!(parts(100, 30, p), [nodes, ScreenPart::LoadGraphs, processes, events, flows]);
        assert_eq!(parts(160, 39, p), parts(100, 30, p));
        assert_eq!(
            parts(160, 50, p),
            [nodes, ScreenPart::LoadGraphs, processes, flows, ScreenPart::Moves, events, ScreenPart::Details]
        );
    }

    #[test]
    fn parts_never_overlap_nor_leave_the_screen() {
        for width in [1, 2, 59, 60, 80, 99, 100, 139, 140, 200] {
            for height in 1..60 {
                for nodes in [0, 3, 64] {
                    let area = Rect::new(0, 0, width, height);
                    let layout = compute_layout(area, Pane::Nodes, Pane::Flows, false, nodes);
                    let mut all: Vec<Rect> = layout.parts.iter().map(|(_, rect)| *rect).collect();
                    all.extend([layout.header, layout.key_hints, layout.status_line]);
                    for (index, rect) in all.iter().enumerate() {
                        assert_eq!(area.union(*rect), area, "{width}x{height}");
                        for other in &all[..index] {
                            assert!(rect.intersection(*other).is_empty(), "{rect} {other} {width}x{height}");
                        }
                    }
                }
            }
        }
    }
}
