//! Bars and graphs as text. The time before the first sample is blank.

use crate::text::Text;
use crate::theme::Tone;

const BLOCKS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The dots of a braille pattern's left and right column that are set at each level, from empty to full.
const BRAILLE_DOTS: [[u32; 5]; 2] = [[0, 0x40, 0x44, 0x46, 0x47], [0, 0x80, 0xa0, 0xb0, 0xb8]];

/// Returns a bar whose filled part grows in eighths of a cell.
pub(crate) fn progress_bar(fraction: f32, width: usize) -> Text {
    const EIGHTHS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];
    let eighths = scale(fraction, width * 8);
    Text::new("█".repeat(eighths / 8) + EIGHTHS[eighths % 8], Tone::Accent)
        .and("·".repeat(width - eighths.div_ceil(8)), Tone::Dim)
}

/// Returns a bar with one segment for each part of `total`. A part of at least `visible_from` gets a cell, however
/// small its share is.
pub(crate) fn stacked_bar(parts: &[(f32, &str, Tone)], total: f32, visible_from: f32, width: usize) -> Text {
    let (mut bar, mut sum, mut used) = (Text::default(), 0.0, 0);
    for (index, &(amount, symbol, tone)) in parts.iter().enumerate() {
        let reserved = parts[index + 1..].iter().filter(|later| later.0 >= visible_from).count();
        sum += amount;
        let end = scale(sum / total, width).max(used + usize::from(amount >= visible_from));
        let end = end.min(width.saturating_sub(reserved)).max(used);
        bar = bar.and(symbol.repeat(end - used), tone);
        used = end;
    }
    bar.and("·".repeat(width - used), Tone::Dim)
}

/// Returns the block for a fraction from 0 to 1. It is never blank.
pub(crate) fn block(fraction: f32) -> char {
    BLOCKS[scale(fraction, BLOCKS.len() - 1)]
}

/// Returns a graph of one line, newest on the right.
pub(crate) fn sparkline(samples: &[f32], top: f32, width: usize) -> String {
    resample(samples, width)
        .into_iter()
        .map(|sample| sample.map_or(' ', |sample| block(sample / top)))
        .collect()
}

/// Returns a filled graph of braille patterns, top line first, with two samples in each cell.
pub(crate) fn area_graph(samples: &[f32], top: f32, width: usize, height: usize) -> Vec<String> {
    let level = |sample: Option<f32>| sample.map_or(0, |sample| scale(sample / top, height * 4).max(1));
    let levels: Vec<usize> = resample(samples, width * 2).into_iter().map(level).collect();
    let cell = |pair: &[usize], line: usize| {
        let dots =
            pair.iter().zip(BRAILLE_DOTS).map(|(level, dots)| dots[level.saturating_sub(line * 4).min(4)]);
        char::from_u32(0x2800 + dots.sum::<u32>()).filter(|&pattern| pattern != '\u{2800}').unwrap_or(' ')
    };
    (0..height).rev().map(|line| levels.chunks(2).map(|pair| cell(pair, line)).collect()).collect()
}

/// Returns the highest sample, or `at_least`.
pub(crate) fn peak(samples: &[f32], at_least: f32) -> f32 {
    samples.iter().copied().fold(at_least, f32::max)
}

/// Returns `count` values: the samples, averaged if there are more, or after `None`s if there are fewer.
fn resample(samples: &[f32], count: usize) -> Vec<Option<f32>> {
    if samples.len() <= count {
        return std::iter::repeat_n(None, count - samples.len())
            .chain(samples.iter().copied().map(Some))
            .collect();
    }
    let mean = |index: usize| {
        let part = &samples[index * samples.len() / count..(index + 1) * samples.len() / count];
        part.iter().sum::<f32>() / part.len() as f32
    };
    (0..count).map(mean).map(Some).collect()
}

/// Converts a fraction to a number from 0 to `steps`; NaN counts as 0.
#[expect(clippy::cast_possible_truncation, reason = "the value is rounded and at most `steps`")]
fn scale(fraction: f32, steps: usize) -> usize {
    (fraction.clamp(0.0, 1.0) * steps as f32).round() as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &Text) -> String {
        text.pieces().iter().map(|(piece, _)| piece.as_str()).collect()
    }

    #[test]
    fn bars_have_the_requested_width() {
        let bars = [0.0, 0.375, f32::NAN, 9.0].map(|fraction| shown(&progress_bar(fraction, 4)));
        assert_eq!(bars, ["····", "█▌··", "····", "████"]);
    }

    #[test]
    fn one_failure_in_ten_thousand_is_visible() {
        let parts = [(9_999.0, "#", Tone::Good), (1.0, "!", Tone::Bad), (0.0, ">", Tone::Accent)];
        assert_eq!(shown(&stacked_bar(&parts, 10_000.0, 1.0, 6)), "#####!");
    }

    #[test]
    fn graphs_end_with_the_newest_sample() {
        assert_eq!(sparkline(&[0.0, 45.0, 100.0], 100.0, 4), " ▁▄█");
        assert_eq!(sparkline(&[0.0, 0.0, 100.0, 100.0], 100.0, 2), "▁█");
        assert_eq!(area_graph(&[0.0, 0.0, 50.0, 100.0], 100.0, 2, 2), [" ⢸", "⣀⣿"]);
    }
}
