//! Colours by role, and the fallback to ASCII. Every state also has a word or a marker, so a theme only adds emphasis.

use ratatui::style::{Color, Modifier, Style};

/// The role of a piece of text, which the theme turns into a style.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Dim,
    /// The title of a column. Its underline shows where one column ends and the next begins.
    Title,
    Strong,
    Heading,
    Accent,
    Good,
    Warning,
    Bad,
    /// The text that a search has found.
    Found,
}

/// A colour scheme of the dashboard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Theme {
    /// The terminal's own palette, without the colours that are hard to read on a dark or on a light background.
    #[default]
    Default,
    /// For a dark background, from the 256-colour palette.
    Dark,
    /// For a light background, from the 256-colour palette.
    Light,
    /// No colour: bold and reverse only.
    Mono,
}

impl Theme {
    /// Returns `Mono` if `NO_COLOR` is set, otherwise the theme for the background that `COLORFGBG` names, if any.
    #[must_use]
    pub fn from_environment() -> Theme {
        if variable("NO_COLOR").is_some() {
            return Theme::Mono;
        }
        variable("COLORFGBG").map_or(Theme::Default, |colours| Theme::for_colours(&colours))
    }

    fn for_colours(foreground_and_background: &str) -> Theme {
        match foreground_and_background.rsplit(';').next().and_then(|colour| colour.parse::<u8>().ok()) {
            Some(0..=6 | 8) => Theme::Dark,
            Some(7 | 9..=15) => Theme::Light,
            _ => Theme::Default,
        }
    }

    /// Returns the style of a tone.
    pub(crate) fn style(self, tone: Tone) -> Style {
        let is_bold = matches!(tone, Tone::Strong | Tone::Heading | Tone::Bad);
        let style = Style::new().add_modifier(if is_bold { Modifier::BOLD } else { Modifier::empty() });
        let (own, dark, light) = match tone {
            Tone::Plain | Tone::Strong => return style,
            Tone::Title => return self.style(Tone::Dim).add_modifier(Modifier::UNDERLINED),
            Tone::Found => return style.add_modifier(Modifier::REVERSED),
            // Bright black is the background of some palettes.
            Tone::Dim if self == Theme::Default => return style.add_modifier(Modifier::DIM),
            Tone::Dim => (Color::Reset, 245, 242),
            Tone::Heading | Tone::Accent => (Color::Cyan, 75, 25),
            Tone::Good => (Color::Green, 114, 28),
            Tone::Warning => (Color::Magenta, 215, 130),
            Tone::Bad => (Color::Red, 203, 160),
        };
        match self {
            Theme::Default => style.fg(own),
            Theme::Dark => style.fg(Color::Indexed(dark)),
            Theme::Light => style.fg(Color::Indexed(light)),
            Theme::Mono => style,
        }
    }

    /// Returns the style that is laid over the selected row.
    pub(crate) fn selection(self) -> Style {
        match self {
            Theme::Dark => Style::new().bg(Color::Indexed(237)),
            Theme::Light => Style::new().bg(Color::Indexed(253)),
            Theme::Default | Theme::Mono => {
                Style::new().fg(Color::Reset).remove_modifier(Modifier::DIM).add_modifier(Modifier::REVERSED)
            }
        }
    }
}

/// The characters that the terminal can show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Charset {
    /// All of Unicode, including blocks and braille patterns.
    #[default]
    Unicode,
    /// ASCII only.
    Ascii,
}

impl Charset {
    /// Returns `Unicode` if the locale's encoding is UTF-8.
    #[must_use]
    pub fn from_environment() -> Charset {
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(variable).unwrap_or_default();
        let is_utf8 = locale.to_ascii_lowercase().replace('-', "").contains("utf8");
        if is_utf8 { Charset::Unicode } else { Charset::Ascii }
    }
}

/// Returns the ASCII character that stands for a character of a graph or a frame, and `?` for any other outside ASCII.
pub(crate) fn ascii_fallback(character: char) -> char {
    match character {
        '\0'..='\x7f' => character,
        '─' => '-',
        '░' => 'o',
        '│' | '├' | '▇' => '|',
        '└' => '`',
        '╭' | '╮' | '╰' | '╯' => '+',
        '…' => '~',
        '▲' => '^',
        '▼' => 'v',
        '▸' => '>',
        '▒' => '%',
        '▁' | '▂' => '_',
        '▃' | '▄' | '·' => '.',
        '▅' | '▆' => ':',
        '█'..='▏' => '#',
        '\u{2800}'..='\u{28ff}' => match (u32::from(character) & 0xff).count_ones() {
            0 => ' ',
            1..=2 => '_',
            3..=4 => '.',
            5..=6 => ':',
            _ => '|',
        },
        _ => '?',
    }
}

/// Returns the value of an environment variable, unless it is empty.
fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(|value| value.to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_background_colour_chooses_the_theme() {
        let themes = ["15;0", "0;15", "0;default;7", "default;default"].map(Theme::for_colours);
        assert_eq!(themes, [Theme::Dark, Theme::Light, Theme::Light, Theme::Default]);
    }
}
