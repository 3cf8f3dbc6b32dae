//! The key table: one row per action. The keys, the help page and the line of hints all derive from it.

use crate::event::Key;
use crate::scroll::Step;
use crate::tables::Tab;

/// The action of a key while no dialog is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Goes this many tables forward.
    NextPane(isize),
    /// Goes this many views forward.
    NextTab(isize),
    ShowTab(Tab),
    Open,
    Back,
    ShowDetails,
    ShowLog,
    ShowFlows,
    NextFailure,
    DismissFailures,
    Change(Change),
    Move,
    Why,
    Signal,
    ToggleTree,
    ToggleWarnings,
    ToggleMine,
    NextMatrixFigure,
    EditFilter,
    Search,
    NextMatch {
        is_forward: bool,
    },
    NextSortColumn,
    ReverseSort,
    TogglePause,
    /// Chooses the refresh rate this many steps higher.
    ChangeRate(isize),
    NextTheme,
    ShowHelp,
    Quit,
}

impl Action {
    /// Returns whether the action depends on which row is selected.
    pub(crate) fn needs_row(self) -> bool {
        matches!(
            self,
            Action::Open
                | Action::ShowDetails
                | Action::ShowLog
                | Action::ShowFlows
                | Action::NextFailure
                | Action::Change(_)
                | Action::Move
                | Action::Why
                | Action::Signal
        )
    }
}

/// An action that needs nothing but the selected row and a confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Home,
    JoinPeer,
    Pin,
    Drain,
    Block,
    Cancel,
    Hold,
    Rerun,
}

/// Binds a key to an action.
#[derive(Debug)]
pub(crate) struct KeyBinding {
    pub(crate) key: Key,
    pub(crate) action: Action,
    /// Description on the help page; empty if [`NAVIGATION_HELP`] covers the key.
    pub(crate) help: &'static str,
}

/// The keys that move around, for the help page.
pub(crate) const NAVIGATION_HELP: [(&str, &str); 3] = [
    ("1-5", "switch the view; also Left and Right, or a click on its name"),
    ("Up Down", "select a row; also k j, PgUp PgDn, Home End, g G, a click, the wheel"),
    ("+ -", "refresh more or less often"),
];

/// All key bindings, in the order of the hints. A key has the first action that applies to the selected row.
pub(crate) const KEY_BINDINGS: &[KeyBinding] = &[
    bind(Key::Enter, Action::Open, "open the row; also a second click"),
    bind(Key::Esc, Action::Back, "end a search, go back, or else clear the filter"),
    letter('n', Action::NextFailure, "go to the next failed job or task"),
    letter('n', Action::NextMatch { is_forward: true }, "go to the next line with a match"),
    letter('N', Action::NextMatch { is_forward: false }, "go to the previous line with a match"),
    letter('a', Action::DismissFailures, "dismiss the alarm about your failed jobs"),
    letter('c', Action::Change(Change::Cancel), "cancel the job or task"),
    letter('H', Action::Change(Change::Hold), "hold or resume the job"),
    letter('R', Action::Change(Change::Rerun), "run the failed tasks again"),
    letter('d', Action::Change(Change::Drain), "drain or undrain the node"),
    letter('b', Action::Change(Change::Block), "block or unblock guest processes on this node"),
    letter('m', Action::Move, "move the process or the whole task to another node"),
    letter('T', Action::Change(Change::JoinPeer), "move the row's first program next to its peer"),
    letter('b', Action::NextMatrixFigure, "show another figure in the matrix"),
    bind(Key::Tab, Action::NextPane(1), "go to the next table; Shift-Tab goes back"),
    letter('l', Action::ShowLog, "show the log on the whole screen"),
    letter('h', Action::Change(Change::Home), "bring the process or the whole task home"),
    letter('w', Action::Why, "explain where the process can move"),
    letter('w', Action::ToggleWarnings, "show only warnings and errors, or everything"),
    letter('/', Action::EditFilter, "filter by a word, or as in user=ana at=n2,n3"),
    letter('/', Action::Search, "search; a text without capitals ignores case"),
    letter('u', Action::ToggleMine, "show only your own rows, or everyone's"),
    letter('s', Action::NextSortColumn, "sort by the next column; also a click on its title"),
    letter('r', Action::ReverseSort, "reverse the order"),
    letter('p', Action::Change(Change::Pin), "pin or unpin the process or the whole task"),
    letter('x', Action::Signal, "send the process a signal"),
    letter('f', Action::ShowFlows, "show the flows of the process"),
    letter('t', Action::ToggleTree, "show a tree, or a flat list with the busiest first"),
    letter('i', Action::ShowDetails, "show all details of the row"),
    letter(' ', Action::TogglePause, "pause or resume the display"),
    letter('C', Action::NextTheme, "next colours: default, dark, light, mono"),
    letter('?', Action::ShowHelp, "show this help"),
    letter('q', Action::Quit, "quit"),
    bind(Key::Interrupt, Action::Quit, ""),
    bind(Key::BackTab, Action::NextPane(-1), ""),
    bind(Key::Right, Action::NextTab(1), ""),
    bind(Key::Left, Action::NextTab(-1), ""),
    letter('1', Action::ShowTab(Tab::Cluster), ""),
    letter('2', Action::ShowTab(Tab::Jobs), ""),
    letter('3', Action::ShowTab(Tab::Processes), ""),
    letter('4', Action::ShowTab(Tab::Flows), ""),
    letter('5', Action::ShowTab(Tab::Events), ""),
    letter('+', Action::ChangeRate(1), ""),
    letter('-', Action::ChangeRate(-1), ""),
];

/// Returns the movement of a key, which is the same in tables, menus and texts.
pub(crate) fn step_for_key(key: Key) -> Option<Step> {
    match key {
        Key::Up | Key::Char('k') => Some(Step::Rows(-1)),
        Key::Down | Key::Char('j') => Some(Step::Rows(1)),
        Key::PageUp => Some(Step::Pages(-1)),
        Key::PageDown => Some(Step::Pages(1)),
        Key::Home | Key::Char('g') => Some(Step::First),
        Key::End | Key::Char('G') => Some(Step::Last),
        _ => None,
    }
}

const fn bind(key: Key, action: Action, help: &'static str) -> KeyBinding {
    KeyBinding { key, action, help }
}

const fn letter(letter: char, action: Action, help: &'static str) -> KeyBinding {
    bind(Key::Char(letter), action, help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keys_of_different_views_are_bound_twice() {
        let keys: Vec<Key> = KEY_BINDINGS.iter().map(|binding| binding.key).collect();
        let repeated = keys.iter().enumerate().filter(|(index, key)| keys[..*index].contains(key));
        assert_eq!(repeated.map(|(_, key)| *key).collect::<Vec<_>>(), ['n', 'b', 'w', '/'].map(Key::Char));
        assert!(keys.iter().all(|key| step_for_key(*key).is_none()));
    }
}
