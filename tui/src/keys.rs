//! The key table: one row per action. The keys, the help page and the hint line all derive from it.

use crate::app::Pane;
use crate::event::Key;

/// The action of a key while no dialog is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Up,
    Down,
    PageUp,
    PageDown,
    First,
    Last,
    NextPane,
    PreviousPane,
    Focus(Pane),
    Back,
    Details,
    Move,
    Home,
    Why,
    Signal,
    Filter,
    Sort,
    Reverse,
    Pause,
    Faster,
    Slower,
    Theme,
    Help,
    Quit,
}

/// One key binding.
#[derive(Debug)]
pub(crate) struct Binding {
    /// The keys that trigger the action.
    pub(crate) keys: &'static [Key],
    /// The action to run.
    pub(crate) action: Action,
    /// Description on the help page.
    pub(crate) help: &'static str,
    /// One-word label for the hint line; bindings without one appear only on the help page.
    pub(crate) hint: Option<&'static str>,
}

/// Returns the action bound to a key, if any.
pub(crate) fn action(key: Key) -> Option<Action> {
    BINDINGS.iter().find(|binding| binding.keys.contains(&key)).map(|binding| binding.action)
}

/// All key bindings, in the order of the help page.
pub(crate) const BINDINGS: &[Binding] = &[
    bind(&[Key::Up, Key::Char('k')], Action::Up, "one row up", None),
    bind(&[Key::Down, Key::Char('j')], Action::Down, "one row down", None),
    bind(&[Key::PageUp], Action::PageUp, "one page up", None),
    bind(&[Key::PageDown], Action::PageDown, "one page down", None),
    bind(&[Key::Home, Key::Char('g')], Action::First, "first row", None),
    bind(&[Key::End, Key::Char('G')], Action::Last, "last row", None),
    bind(&[Key::Tab], Action::NextPane, "next pane", Some("pane")),
    bind(&[Key::BackTab], Action::PreviousPane, "previous pane", None),
    bind(&[Key::Char('1')], Action::Focus(Pane::Nodes), "focus nodes; press again to zoom", None),
    bind(&[Key::Char('2')], Action::Focus(Pane::Processes), "focus processes; press again to zoom", None),
    bind(&[Key::Char('3')], Action::Focus(Pane::Flows), "focus flows; press again to zoom", None),
    bind(&[Key::Char('4')], Action::Focus(Pane::Events), "focus events; press again to zoom", None),
    bind(&[Key::Esc], Action::Back, "leave zoom, or else clear the filter", None),
    bind(&[Key::Enter], Action::Details, "details of the node or process", None),
    bind(&[Key::Char('m')], Action::Move, "move the process to another node", Some("move")),
    bind(&[Key::Char('h')], Action::Home, "bring the process home", Some("home")),
    bind(&[Key::Char('w')], Action::Why, "explain where the process can move", Some("why")),
    bind(&[Key::Char('x')], Action::Signal, "send the process a signal (asks first)", Some("signal")),
    bind(&[Key::Char('/')], Action::Filter, "filter: user=ana at=n2 state=away, or a word", Some("filter")),
    bind(&[Key::Char('s')], Action::Sort, "sort by the next column", Some("sort")),
    bind(&[Key::Char('r')], Action::Reverse, "reverse the sort order", None),
    bind(&[Key::Char(' ')], Action::Pause, "pause or resume the display", Some("pause")),
    bind(&[Key::Char('+')], Action::Faster, "refresh more often", None),
    bind(&[Key::Char('-')], Action::Slower, "refresh less often", None),
    bind(&[Key::Char('t')], Action::Theme, "next theme", None),
    bind(&[Key::Char('?')], Action::Help, "show this help", Some("help")),
    bind(&[Key::Char('q'), Key::Interrupt], Action::Quit, "quit", Some("quit")),
];

const fn bind(
    keys: &'static [Key],
    action: Action,
    help: &'static str,
    hint: Option<&'static str>,
) -> Binding {
    Binding { keys, action, help, hint }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_bound_twice() {
        let all: Vec<Key> = BINDINGS.iter().flat_map(|binding| binding.keys).copied().collect();
        for (index, key) in all.iter().enumerate() {
            assert!(!all[..index].contains(key), "{key} is bound twice");
        }
    }
}
