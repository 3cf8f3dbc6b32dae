//! Converts a screen of the dashboard's dark theme to SVG.
//!
//! Every character is placed in its cell, and blocks and rules are drawn as rectangles, so that the picture does not
//! depend on the reader's fonts. All characters must be one cell wide.

const CELL_WIDTH: usize = 8;
const CELL_HEIGHT: usize = 18;
const MARGIN: usize = 12;

/// Height of a full block. It leaves a gap between the bars of adjacent rows.
const BLOCK_HEIGHT: usize = 16;

const FOREGROUND: &str = "#d0d0d0";
const BACKGROUND: &str = "#16181d";
const FONTS: &str = "'DejaVu Sans Mono', Menlo, Consolas, 'Liberation Mono', monospace";

/// The attributes of a cell. Colours are indices into the 256-colour palette.
#[derive(Clone, Copy, Default, PartialEq)]
struct Style {
    foreground: Option<u8>,
    background: Option<u8>,
    is_bold: bool,
    is_underlined: bool,
}

/// Renders the output of `tmux capture-pane -e`.
pub(super) fn render(screen: &str, columns: usize, rows: usize) -> String {
    let (width, height) = (columns * CELL_WIDTH + 2 * MARGIN, rows * CELL_HEIGHT + 2 * MARGIN);
    let mut elements = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" role="img" font-family="{FONTS}" font-size="13.3">"#
        ),
        "<title>The Cluster view of homing top</title>".to_owned(),
        format!(r#"<rect width="{width}" height="{height}" rx="8" fill="{BACKGROUND}"/>"#),
    ];
    // Attributes carry over from one line to the next.
    let mut style = Style::default();
    for (row, line) in screen.lines().enumerate() {
        elements.extend(draw_row(&parse_line(line, &mut style), MARGIN + row * CELL_HEIGHT));
    }
    elements.join("\n") + "\n</svg>\n"
}

fn parse_line(line: &str, style: &mut Style) -> Vec<(char, Style)> {
    let mut cells = Vec::new();
    for (index, mut text) in line.split("\x1b[").enumerate() {
        if index > 0 {
            let (codes, rest) = text.split_once('m').unwrap();
            style.apply(codes);
            text = rest;
        }
        cells.extend(text.chars().map(|character| (character, *style)));
    }
    cells
}

impl Style {
    /// Applies the parameters of an SGR sequence.
    fn apply(&mut self, sequence: &str) {
        let codes: Vec<u8> = sequence.split(';').map(|code| code.parse().unwrap_or(0)).collect();
        let mut rest = codes.as_slice();
        while let [code, later @ ..] = rest {
            rest = later;
            match (*code, later) {
                (0, _) => *self = Style::default(),
                (1, _) => self.is_bold = true,
                (4, _) => self.is_underlined = true,
                (38, [5, index, later @ ..]) => (self.foreground, rest) = (Some(*index), later),
                (48, [5, index, later @ ..]) => (self.background, rest) = (Some(*index), later),
                (39, _) => self.foreground = None,
                (49, _) => self.background = None,
                _ => panic!("the attributes {sequence} are not supported"),
            }
        }
    }
}

fn draw_row(cells: &[(char, Style)], top: usize) -> Vec<String> {
    let mut elements = Vec::new();
    let mut left = MARGIN;
    for run in cells.chunk_by(|a, b| a.1.background == b.1.background) {
        let width = run.len() * CELL_WIDTH;
        if let Some(index) = run[0].1.background {
            elements.push(rectangle([left, top, width, CELL_HEIGHT], &colour(index), 1.0));
        }
        left += width;
    }
    let is_text = |character: char| character != ' ' && shape(character).is_none();
    let is_wide = |character: char| shape(character).is_some_and(|shape| shape.width == CELL_WIDTH);
    let mut left = MARGIN;
    for run in
        cells.chunk_by(|a, b| a.1 == b.1 && ((is_text(a.0) && is_text(b.0)) || (a.0 == b.0 && is_wide(a.0))))
    {
        let (first, style) = run[0];
        let fill = style.foreground.map_or_else(|| FOREGROUND.to_owned(), colour);
        if style.is_underlined {
            elements.push(rectangle([left, top + CELL_HEIGHT - 2, run.len() * CELL_WIDTH, 1], &fill, 0.6));
        }
        if let Some(Shape { width, height, bottom, opacity }) = shape(first) {
            elements.push(rectangle(
                [left, top + bottom - height, width * run.len(), height],
                &fill,
                opacity,
            ));
        } else if first != ' ' {
            elements.push(word(run, left, top, &fill));
        }
        left += run.len() * CELL_WIDTH;
    }
    elements
}

fn word(cells: &[(char, Style)], left: usize, top: usize, fill: &str) -> String {
    let lefts: Vec<String> = (0..cells.len()).map(|index| (left + index * CELL_WIDTH).to_string()).collect();
    let text: String = cells.iter().map(|cell| cell.0).collect();
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let weight = if cells[0].1.is_bold { r#" font-weight="bold""# } else { "" };
    let baseline = top + CELL_HEIGHT * 3 / 4;
    format!(r#"<text x="{}" y="{baseline}" fill="{fill}"{weight}>{text}</text>"#, lefts.join(" "))
}

fn rectangle([x, y, width, height]: [usize; 4], fill: &str, opacity: f32) -> String {
    format!(r#"<rect x="{x}" y="{y}" width="{width}" height="{height}" fill="{fill}" opacity="{opacity}"/>"#)
}

/// A rectangle at the left edge of a cell.
struct Shape {
    width: usize,
    height: usize,
    /// Distance of its lower edge from the top of the cell.
    bottom: usize,
    opacity: f32,
}

fn shape(character: char) -> Option<Shape> {
    let full = Shape { width: CELL_WIDTH, height: BLOCK_HEIGHT, bottom: CELL_HEIGHT - 1, opacity: 1.0 };
    let eighths = |series: &str| series.chars().position(|other| other == character).map(|index| index + 1);
    match character {
        '─' => Some(Shape { height: 1, bottom: CELL_HEIGHT / 2 + 1, opacity: 0.6, ..full }),
        '▒' => Some(Shape { opacity: 0.65, ..full }),
        '░' => Some(Shape { opacity: 0.3, ..full }),
        _ => eighths("▁▂▃▄▅▆▇█")
            .map(|eighths| Shape { height: BLOCK_HEIGHT * eighths / 8, ..full })
            .or_else(|| eighths("▏▎▍▌▋▊▉").map(|eighths| Shape { width: CELL_WIDTH * eighths / 8, ..full })),
    }
}

/// Returns a colour of xterm's palette: a cube of six levels from index 16, and greys from 232.
fn colour(index: u8) -> String {
    let [red, green, blue] = match index {
        0..16 => panic!("colour {index} depends on the terminal"),
        16..232 => [36, 6, 1].map(|step| [0, 95, 135, 175, 215, 255][usize::from((index - 16) / step % 6)]),
        232.. => [8 + 10 * (index - 232); 3],
    };
    format!("#{red:02x}{green:02x}{blue:02x}")
}
