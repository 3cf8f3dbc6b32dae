//! Styled text that is safe to draw. The canvas draws nothing else, so no name or log reaches the terminal unescaped.

use ratatui::buffer::CellWidth;
use transport::escape;

use crate::theme::Tone;

/// Maximum number of characters that are kept of one piece of text.
const TEXT_CHARACTERS_MAX: usize = 1_000;

/// One line of [escaped](escape::line) text, in pieces that each have a tone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Text(Vec<(String, Tone)>);

impl Text {
    pub(crate) fn new(text: impl AsRef<str>, tone: Tone) -> Text {
        Text::default().and(text, tone)
    }

    pub(crate) fn plain(text: impl AsRef<str>) -> Text {
        Text::new(text, Tone::Plain)
    }

    /// Appends a piece.
    pub(crate) fn and(mut self, text: impl AsRef<str>, tone: Tone) -> Text {
        self.0.push((sanitize(text.as_ref()), tone));
        self
    }

    /// Appends all pieces of another text.
    pub(crate) fn then(mut self, other: Text) -> Text {
        self.0.extend(other.0);
        self
    }

    /// Returns the width in terminal columns.
    pub(crate) fn width(&self) -> usize {
        self.0.iter().map(|(text, _)| display_width(text)).sum()
    }

    pub(crate) fn pieces(&self) -> &[(String, Tone)] {
        &self.0
    }
}

/// Returns the first `characters_max` characters of a text, the last of them `…` if there were more.
pub(crate) fn clip(text: &str, characters_max: usize) -> String {
    let mut starts = text.char_indices().map(|(start, _)| start).skip(characters_max.saturating_sub(1));
    match (starts.next(), starts.next()) {
        (Some(end), Some(_)) => format!("{}…", &text[..end]),
        _ => text.to_owned(),
    }
}

/// Breaks text into escaped lines of at most `width` columns, at spaces where there are any.
pub(crate) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in text.split('\n') {
        let paragraph = sanitize(paragraph);
        let mut rest = paragraph.as_str();
        while let Some(end) = first_overflow(rest, width) {
            let space = if rest[end..].starts_with(' ') { Some(end) } else { rest[..end].rfind(' ') };
            let space = space.filter(|&space| !rest[..space].trim_start().is_empty());
            lines.push(rest[..space.unwrap_or(end)].to_owned());
            rest = &rest[space.map_or(end, |space| space + 1)..];
        }
        lines.push(rest.to_owned());
    }
    lines
}

/// Returns the offset of the first character that does not fit in `width`. The first one always counts as fitting.
fn first_overflow(text: &str, width: usize) -> Option<usize> {
    let mut used = 0;
    text.char_indices().find_map(|(start, character)| {
        used += display_width(character.encode_utf8(&mut [0; 4]));
        (used > width && start > 0).then_some(start)
    })
}

fn sanitize(text: &str) -> String {
    if text.len() <= TEXT_CHARACTERS_MAX {
        escape::line(text)
    } else {
        escape::line(&clip(text, TEXT_CHARACTERS_MAX))
    }
}

fn display_width(text: &str) -> usize {
    if text.is_ascii() { text.len() } else { usize::from(text.cell_width()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_question_marks() {
        assert_eq!(Text::plain("a\x1b[2J\u{9b}1m\u{202e}b\r\n\t\u{200b}"), Text::plain("a?[2J?1m?b????"));
        assert_eq!(Text::plain("größe 日本").width(), 10);
        assert_eq!(Text::plain("x".repeat(1 << 20)).width(), TEXT_CHARACTERS_MAX);
    }

    #[test]
    fn lines_break_at_spaces_or_else_at_the_edge() {
        assert_eq!(wrap("one two three", 7), ["one two", "three"]);
        assert_eq!(wrap("one\n  two", 20), ["one", "  two"]);
        assert_eq!(wrap("unbreakable x", 5), ["unbre", "akabl", "e x"]);
        assert_eq!(wrap("日本語", 0), ["日", "本", "語"]);
    }
}
