//! The position and the search in the log that fills the screen.

use std::ops::Range;

use crate::data::log::Log;
use crate::format::counted;
use crate::scroll::Scroll;

#[derive(Clone, Debug, Default)]
pub(crate) struct LogPage {
    pub(crate) task: String,
    pub(crate) scroll: Scroll,
    /// The text to search for; empty if there is no search.
    pub(crate) pattern: String,
    /// The line of the match that was shown last.
    found_line: Option<usize>,
}

impl LogPage {
    /// Creates a page that follows the end of a task's log.
    pub(crate) fn new(task: &str) -> LogPage {
        LogPage { task: task.to_owned(), scroll: Scroll::following(), ..LogPage::default() }
    }

    /// Returns the page after a new search, which begins at its first visible line.
    pub(super) fn searched_for(&self, pattern: &str, log: &Log) -> LogPage {
        let mut page = LogPage { pattern: pattern.to_owned(), found_line: None, ..self.clone() };
        page.show_next_match(log, true);
        page
    }

    /// Scrolls to the next or the previous line with a match. The search wraps around at both ends.
    pub(super) fn show_next_match(&mut self, log: &Log, is_forward: bool) {
        let lines = self.matching_lines(log);
        let top = self.scroll.last_top_line();
        let next = match is_forward {
            true => {
                let first = self.found_line.map_or(top, |line| line + 1);
                lines.iter().find(|line| **line >= first).or(lines.first())
            }
            false => lines.iter().rfind(|line| **line < self.found_line.unwrap_or(top)).or(lines.last()),
        };
        self.found_line = next.copied();
        if let Some(line) = self.found_line {
            self.scroll.jump_to(line);
        }
    }

    /// Starts the next search for the pattern from the visible lines, because the user has scrolled.
    pub(super) fn forget_match(&mut self) {
        self.found_line = None;
    }

    /// Returns the first match in a text. A pattern without capitals also matches ASCII capitals.
    pub(crate) fn find_in(&self, text: &str) -> Option<Range<usize>> {
        let start = match self.pattern.chars().any(char::is_uppercase) {
            _ if self.pattern.is_empty() => None,
            true => text.find(&self.pattern),
            false => text.to_ascii_lowercase().find(&self.pattern),
        }?;
        Some(start..start + self.pattern.len())
    }

    /// Returns a summary such as `/error, match 2 of 5`.
    pub(crate) fn search_status(&self, log: &Log) -> String {
        let lines = self.matching_lines(log);
        let count = lines.len();
        let result = match lines.iter().position(|line| Some(*line) == self.found_line) {
            Some(index) => format!("match {} of {count}", index + 1),
            None if lines.is_empty() => "not found".to_owned(),
            None => format!("found in {}", counted(count as u64, "line")),
        };
        let scope = if log.tail.is_truncated { " in the end of the log" } else { "" };
        format!("/{}, {result}{scope}", self.pattern)
    }

    fn matching_lines(&self, log: &Log) -> Vec<usize> {
        let lines = log.lines.iter().enumerate().filter(|_| log.tail.task == self.task);
        lines.filter(|(_, (line, _))| self.find_in(line).is_some()).map(|(index, _)| index).collect()
    }
}
