//! The lines of the log that is being shown.

use crate::event::{LOG_BYTES_MAX, LogTail};
use crate::theme::Tone;

/// Maximum number of lines that are kept of each stream, counted from the end.
const LINES_MAX: usize = 5_000;

/// The start of a control sequence.
const CSI: &str = "\x1b[";

/// The end of one task's log.
#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) tail: LogTail,
    /// The lines, not yet escaped, with the dashboard's own remarks among them.
    pub(crate) lines: Vec<(String, Tone)>,
}

impl Log {
    pub(crate) fn set(&mut self, mut tail: LogTail) {
        for stream in [&mut tail.stdout, &mut tail.stderr] {
            let by_lines = stream.rmatch_indices('\n').nth(LINES_MAX).map_or(0, |(newline, _)| newline + 1);
            let start = stream.ceil_char_boundary(stream.len().saturating_sub(LOG_BYTES_MAX)).max(by_lines);
            stream.replace_range(..start, "");
            tail.is_truncated |= start > 0;
        }
        if tail == self.tail {
            return;
        }
        self.lines.clear();
        if tail.is_truncated {
            self.lines.push((format!("(earlier output: homing logs {})", tail.task), Tone::Dim));
        }
        self.lines.extend(tail.stdout.lines().map(|line| (as_displayed(line), Tone::Plain)));
        if !tail.stderr.is_empty() {
            self.lines.push(("(standard error)".to_owned(), Tone::Strong));
        }
        self.lines.extend(tail.stderr.lines().map(|line| (as_displayed(line), Tone::Plain)));
        self.lines
            .extend(tail.note.iter().flat_map(|note| note.lines()).map(|line| (line.to_owned(), Tone::Dim)));
        if self.lines.is_empty() {
            self.lines.push(("(no output)".to_owned(), Tone::Dim));
        }
        self.tail = tail;
    }
}

/// Returns what a terminal would leave of a line: a progress meter overwrites itself after each carriage return.
fn as_displayed(line: &str) -> String {
    let line = without_colours(line);
    line.rsplit('\r').find(|part| !part.is_empty()).unwrap_or_default().replace('\t', "    ")
}

/// Removes complete SGR sequences. Any other control sequence stays, and is escaped when it is drawn.
fn without_colours(line: &str) -> String {
    let mut parts = line.split(CSI);
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let after_parameters =
            part.trim_start_matches(|character: char| matches!(character, '0'..='9' | ';' | ':'));
        match after_parameters.strip_prefix('m') {
            Some(text) => plain.push_str(text),
            None => plain.extend([CSI, part]),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_colour_sequences_are_removed() {
        assert_eq!(as_displayed("\x1b[1;31mred\x1b[m \x1b[2Jm \x1b[3"), "red \x1b[2Jm \x1b[3");
    }

    #[test]
    fn only_the_end_of_a_long_log_is_kept() {
        let mut log = Log::default();
        log.set(LogTail {
            task: "7".into(),
            stdout: "é\n".repeat(200_000) + "10%\r99%\r",
            ..LogTail::default()
        });
        assert_eq!(log.lines.len(), LINES_MAX + 2);
        assert_eq!(log.lines[0].0, "(earlier output: homing logs 7)");
        assert_eq!(log.lines[LINES_MAX + 1].0, "99%");
    }
}
