//! The key table: one row per action. The keys, the help page and the hint line all derive from it.

use crate::app::{CursorStep, Pane};
use crate::event::Key;

/// The action of a key while no dialog is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    MoveSelection(CursorStep),
    PageUp,
    PageDown,
    NextPane,
    PreviousPane,
    Focus(Pane),
    LeaveZoomOrClearFilter,
    ShowDetails,
    MoveProcess,
    BringProcessHome,
    ExplainMigration,
    SignalProcess,
    EditFilter,
    NextSortColumn,
    ReverseSort,
    TogglePause,
    RefreshFaster,
    RefreshSlower,
    NextTheme,
    ShowHelp,
    Quit,
}

/// Binds keys to an action of the dashboard.
#[derive(Debug)]
pub(crate) struct KeyBinding {
    /// The keys that trigger the action.
    pub(crate) keys: &'static [Key],
    /// The action to run.
    pub(crate) action: Action,
    /// Description on the help page.
    pub(crate) help: &'static str,
    /// One-word label for the line of key hints, or empty if the binding appears only on the help page.
    pub(crate) hint_label: &'static str,
}

/// Returns the action bound to a key, if any.
pub(crate) fn action_for_key(key: Key) -> Option<Action> {
    KEY_BINDINGS.iter().find(|binding| binding.keys.contains(&key)).map(|binding| binding.action)
}

/// All key bindings, in the order of the help page.
pub(crate) const KEY_BINDINGS: &[KeyBinding] = &[
    bind(&[Key::Up, Key::Char('k')], Action::MoveSelection(CursorStep::Rows(-1)), "one row up", ""),
    bind(&[Key::Down, Key::Char('j')], Action::MoveSelection(CursorStep::Rows(1)), "one row down", ""),
    bind(&[Key::PageUp], Action::PageUp, "one page up", ""),
    bind(&[Key::PageDown], Action::PageDown, "one page down", ""),
    bind(&[Key::Home, Key::Char('g')], Action::MoveSelection(CursorStep::First), "first row", ""),
    bind(&[Key::End, Key::Char('G')], Action::MoveSelection(CursorStep::Last), "last row", ""),
    bind(&[Key::Tab], Action::NextPane, "next pane", "pane"),
    bind(&[Key::BackTab], Action::PreviousPane, "previous pane", ""),
    bind(&[Key::Char('1')], Action::Focus(Pane::Nodes), "focus nodes; press again to zoom", ""),
    bind(&[Key::Char('2')], Action::Focus(Pane::Processes), "focus processes; press again to zoom", ""),
    bind(&[Key::Char('3')], Action::Focus(Pane::Flows), "focus flows; press again to zoom", ""),
    bind(&[Key::Char('4')], Action::Focus(Pane::Events), "focus events; press again to zoom", ""),
    bind(&[Key::Esc], Action::LeaveZoomOrClearFilter, "leave zoom, or else clear the filter", ""),
    bind(&[Key::Enter], Action::ShowDetails, "details of the node or process", ""),
    bind(&[Key::Char('m')], Action::MoveProcess, "move the process to another node", "move"),
    bind(&[Key::Char('h')], Action::BringProcessHome, "bring the process home", "home"),
    bind(&[Key::Char('w')], Action::ExplainMigration, "explain where the process can move", "why"),
    bind(&[Key::Char('x')], Action::SignalProcess, "send the process a signal (asks first)", "signal"),
    bind(&[Key::Char('/')], Action::EditFilter, "filter: user=ana at=n2 state=away, or a word", "filter"),
    bind(&[Key::Char('s')], Action::NextSortColumn, "sort by the next column", "sort"),
    bind(&[Key::Char('r')], Action::ReverseSort, "reverse the sort order", ""),
    bind(&[Key::Char(' ')], Action::TogglePause, "pause or resume the display", "pause"),
    bind(&[Key::Char('+')], Action::RefreshFaster, "refresh more often", ""),
    bind(&[Key::Char('-')], Action::RefreshSlower, "refresh less often", ""),
    bind(&[Key::Char('t')], Action::NextTheme, "next theme", ""),
    bind(&[Key::Char('?')], Action::ShowHelp, "show this help", "help"),
    bind(&[Key::Char('q'), Key::Interrupt], Action::Quit, "quit", "quit"),
];

const fn bind(keys: &'static [Key], action: Action, help: &'static str, hint: &'static str) -> KeyBinding {
    KeyBinding { keys, action, help, hint_label: hint }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_bound_twice() {
        let all: Vec<Key> = KEY_BINDINGS.iter().flat_map(|binding| binding.keys).copied().collect();
        for (index, key) in all.iter().enumerate() {
            assert!(!all[..index].contains(key), "{key} is bound twice");
        }
    }
}
