//! Styles by role. Plain text keeps the terminal's own colours, no background is ever set, and every state also has a
//! label or marker, so a theme only adds emphasis.

use protocol::view::{EventLevel, NodeState, ProcessState};
use ratatui::style::{Color, Modifier, Style};

/// A colour scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    /// The terminal's own colours and the six plain ANSI ones.
    Default,
    /// No colour: bold and reverse only.
    Mono,
}

impl Theme {
    /// Returns `Mono` if `NO_COLOR` is set to a non-empty value, otherwise `Default`.
    #[must_use]
    pub fn from_environment() -> Theme {
        match std::env::var_os("NO_COLOR") {
            Some(value) if !value.is_empty() => Theme::Mono,
            _ => Theme::Default,
        }
    }

    /// Returns the next theme in the cycle.
    #[must_use]
    pub fn next(self) -> Theme {
        match self {
            Theme::Default => Theme::Mono,
            Theme::Mono => Theme::Default,
        }
    }

    /// Returns the theme's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Theme::Default => "default",
            Theme::Mono => "mono",
        }
    }

    /// Style of text that needs no emphasis.
    pub(crate) fn plain(self) -> Style {
        Style::new()
    }

    /// Style of column titles and field names.
    pub(crate) fn heading(self) -> Style {
        self.tinted(Color::Cyan).add_modifier(Modifier::BOLD)
    }

    /// Style of a pane's title.
    pub(crate) fn title(self, focused: bool) -> Style {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        if focused { bold.add_modifier(Modifier::REVERSED) } else { bold }
    }

    /// Style of a pane's border.
    pub(crate) fn frame(self, focused: bool) -> Style {
        if focused { self.tinted(Color::Cyan) } else { self.plain() }
    }

    /// Style of the selected row in the focused pane.
    pub(crate) fn selected(self) -> Style {
        Style::new().add_modifier(Modifier::REVERSED)
    }

    /// Style of errors and other alerts.
    pub(crate) fn alarm(self) -> Style {
        self.tinted(Color::Red).add_modifier(Modifier::BOLD)
    }

    /// Style of graphs.
    pub(crate) fn graph(self) -> Style {
        self.tinted(Color::Blue)
    }

    /// Style of a key in the hint line.
    pub(crate) fn key(self) -> Style {
        self.tinted(Color::Cyan).add_modifier(Modifier::BOLD)
    }

    /// Style of a node's state.
    pub(crate) fn node(self, state: NodeState) -> Style {
        match state {
            NodeState::Ok => self.tinted(Color::Green),
            NodeState::Suspect | NodeState::Unreached => {
                self.tinted(Color::Magenta).add_modifier(Modifier::BOLD)
            }
            NodeState::Lost => self.alarm(),
        }
    }

    /// Style of a process's state.
    pub(crate) fn process(self, state: ProcessState) -> Style {
        match state {
            ProcessState::Home => self.plain(),
            ProcessState::Away => self.tinted(Color::Cyan),
            ProcessState::Moving => self.tinted(Color::Magenta).add_modifier(Modifier::BOLD),
            ProcessState::Frozen => self.alarm(),
        }
    }

    /// Style of an event of the given level.
    pub(crate) fn event(self, level: EventLevel) -> Style {
        match level {
            EventLevel::Info => self.plain(),
            EventLevel::Warning => self.tinted(Color::Magenta),
            EventLevel::Error => self.alarm(),
        }
    }

    fn tinted(self, color: Color) -> Style {
        match self {
            Theme::Default => Style::new().fg(color),
            Theme::Mono => Style::new(),
        }
    }
}
