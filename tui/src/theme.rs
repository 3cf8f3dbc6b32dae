//! Styles by role. Plain text keeps the terminal's own colours, no background is ever set, and every state also has a
//! label or marker, so a theme only adds emphasis.

use protocol::view::{EventLevel, NodeState, ProcessState};
use ratatui::style::{Color, Modifier, Style};

/// Style of text that needs no emphasis.
pub(crate) const PLAIN: Style = Style::new();

/// Style of the selected row in the focused pane.
pub(crate) const SELECTED_STYLE: Style = PLAIN.add_modifier(Modifier::REVERSED);

/// A colour scheme of the dashboard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum Theme {
    /// The terminal's own colours and the six plain ANSI ones.
    #[default]
    Default,
    /// No colour: bold and reverse only.
    Mono,
}

impl Theme {
    /// Returns `Mono` if `NO_COLOR` is set to a non-empty value, otherwise `Default`.
    #[must_use]
    pub fn from_environment() -> Theme {
        let has_no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        if has_no_color { Theme::Mono } else { Theme::Default }
    }

    /// Style of column titles, field names and the keys in hints.
    pub(crate) fn heading(self) -> Style {
        self.coloured(Color::Cyan).bold()
    }

    /// Style of a pane's border.
    pub(crate) fn border_style(self, focused: bool) -> Style {
        if focused { self.coloured(Color::Cyan) } else { PLAIN }
    }

    /// Style of errors and other alerts.
    pub(crate) fn alarm(self) -> Style {
        self.coloured(Color::Red).bold()
    }

    /// Style of graphs.
    pub(crate) fn graph_style(self) -> Style {
        self.coloured(Color::Blue)
    }

    /// Style of a node's state.
    pub(crate) fn node_style(self, state: NodeState) -> Style {
        match state {
            NodeState::Ok => self.coloured(Color::Green),
            NodeState::Suspect | NodeState::Unreached => self.coloured(Color::Magenta).bold(),
            NodeState::Lost => self.alarm(),
        }
    }

    /// Style of a process's state.
    pub(crate) fn process_style(self, state: ProcessState) -> Style {
        match state {
            ProcessState::Home => PLAIN,
            ProcessState::Away => self.coloured(Color::Cyan),
            ProcessState::Moving => self.coloured(Color::Magenta).bold(),
            ProcessState::Frozen => self.alarm(),
        }
    }

    /// Style of an event of the given level.
    pub(crate) fn event_style(self, level: EventLevel) -> Style {
        match level {
            EventLevel::Info => PLAIN,
            EventLevel::Warning => self.coloured(Color::Magenta),
            EventLevel::Error => self.alarm(),
        }
    }

    /// Returns a style with this foreground colour, if the theme uses colours.
    fn coloured(self, color: Color) -> Style {
        match self {
            Theme::Default => Style::new().fg(color),
            Theme::Mono => Style::new(),
        }
    }
}
