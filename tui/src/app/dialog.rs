//! Modal dialogs: an open dialog receives all keys. A dialog that confirms a destructive action ignores keys typed
//! before the user could read it, and defaults to "no".

use std::time::Duration;

use protocol::view::ProcessRef;
use strum::VariantArray;

use crate::event::{Key, Request, Signal};

/// How long a new confirmation dialog ignores keys, because the user typed them before seeing it.
pub(crate) const CONFIRM_IGNORES_KEYS_FOR: Duration = Duration::from_millis(300);

/// Maximum length of a filter, in characters.
const FILTER_CHARACTERS_MAX: usize = 200;

/// Number of rows that PageUp and PageDown scroll a text dialog by.
const SCROLL_PAGE_ROWS: usize = 10;

/// The open dialog and its state.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Dialog {
    /// List of key bindings.
    Help { scroll: usize },
    /// Full details of the selected row.
    Details { scroll: usize },
    /// Menu of target nodes for a migration.
    PickNode { process: ProcessRef, nodes: Vec<String>, selected: usize },
    /// Menu of signals to send.
    PickSignal { process: ProcessRef, selected: usize },
    /// Yes/no confirmation of a request; the default is no.
    Confirm { request: Request, yes: bool, opened: Duration },
    /// Input field for the process filter.
    Filter { text: String },
    /// The agent's explanation of where the process can migrate; `reply` is `None` until it arrives.
    ExplainMigration { process: ProcessRef, reply: Option<String>, scroll: usize },
}

/// Result of passing a key to a dialog.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DialogOutcome {
    /// The dialog stays open, or is replaced by this one.
    StaysOpen(Dialog),
    /// The dialog closed without effect.
    Closed,
    /// The dialog closed and produced this request.
    Submit(Request),
    /// The dialog closed and set the process filter to this text.
    SetFilter(String),
}

impl Dialog {
    /// Handles a key that was pressed in this dialog; `now` is the time since the dashboard started.
    pub(crate) fn handle_key(mut self, key: Key, now: Duration) -> DialogOutcome {
        match (&mut self, key) {
            (_, Key::Esc | Key::Interrupt) => return DialogOutcome::Closed,
            (
                Dialog::Help { scroll }
                | Dialog::Details { scroll }
                | Dialog::ExplainMigration { scroll, .. },
                _,
            ) => match key {
                Key::Up | Key::Char('k') => *scroll = scroll.saturating_sub(1),
                Key::Down | Key::Char('j') => *scroll = scroll.saturating_add(1),
                Key::PageUp => *scroll = scroll.saturating_sub(SCROLL_PAGE_ROWS),
                Key::PageDown | Key::Char(' ') => *scroll = scroll.saturating_add(SCROLL_PAGE_ROWS),
                Key::Home | Key::Char('g') => *scroll = 0,
                Key::Enter | Key::Char('q' | '?' | 'w') => return DialogOutcome::Closed,
                _ => {}
            },
            (Dialog::PickNode { .. } | Dialog::PickSignal { .. }, Key::Char('q')) => {
                return DialogOutcome::Closed;
            }
            (Dialog::PickNode { process, nodes, selected }, Key::Enter) => {
                let Some(node) = nodes.get(*selected).cloned() else { return DialogOutcome::Closed };
                return DialogOutcome::Submit(Request::Move { process: process.clone(), node });
            }
            (Dialog::PickNode { nodes, selected, .. }, _) => move_in_menu(key, selected, nodes.len()),
            (Dialog::PickSignal { process, selected }, Key::Enter) => {
                let Some(&signal) = Signal::VARIANTS.get(*selected) else { return DialogOutcome::Closed };
                let request = Request::Signal { process: process.clone(), signal };
                self = Dialog::Confirm { request, yes: false, opened: now };
            }
            (Dialog::PickSignal { selected, .. }, _) => move_in_menu(key, selected, Signal::VARIANTS.len()),
            (Dialog::Confirm { opened, .. }, _) if now.saturating_sub(*opened) < CONFIRM_IGNORES_KEYS_FOR => {
            }
            (Dialog::Confirm { request, yes, .. }, _) => match key {
                Key::Char('y') => return DialogOutcome::Submit(request.clone()),
                Key::Enter if *yes => return DialogOutcome::Submit(request.clone()),
                Key::Enter | Key::Char('n' | 'q') => return DialogOutcome::Closed,
                Key::Tab | Key::BackTab | Key::Up | Key::Down => *yes = !*yes,
                _ => {}
            },
            (Dialog::Filter { text }, _) => match key {
                Key::Enter => return DialogOutcome::SetFilter(text.clone()),
                Key::Backspace => _ = text.pop(),
                Key::Char(character) if text.chars().count() < FILTER_CHARACTERS_MAX => text.push(character),
                _ => {}
            },
        }
        DialogOutcome::StaysOpen(self)
    }
}

/// Returns the letter that selects the menu row with this index, or `None` if the letters have run out.
pub(crate) fn menu_letter(index: usize) -> Option<char> {
    ('a'..='z').filter(|letter| !matches!(letter, 'j' | 'k' | 'q')).nth(index)
}

/// Updates the selected row of a menu after a key: arrow keys move the selection, letters jump to a row.
fn move_in_menu(key: Key, selected: &mut usize, rows: usize) {
    let last = rows.saturating_sub(1);
    *selected = match key {
        Key::Up | Key::Char('k') | Key::BackTab => selected.saturating_sub(1),
        Key::Down | Key::Char('j') | Key::Tab => (*selected + 1).min(last),
        Key::Home | Key::PageUp => 0,
        Key::End | Key::PageDown => last,
        Key::Char(typed) => (0..rows).find(|&row| menu_letter(row) == Some(typed)).unwrap_or(*selected),
        _ => *selected,
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process() -> ProcessRef {
        ProcessRef { home: "n1".into(), pid: 7 }
    }

    fn kill() -> Request {
        Request::Signal { process: process(), signal: Signal::Kill }
    }

    #[test]
    fn a_confirmation_defaults_to_no_and_ignores_type_ahead() {
        let late = CONFIRM_IGNORES_KEYS_FOR;
        let early = CONFIRM_IGNORES_KEYS_FOR - Duration::from_millis(1);
        let open = |yes| Dialog::Confirm { request: kill(), yes, opened: Duration::ZERO };
        for (key, yes, now, expected) in [
            (Key::Enter, false, late, DialogOutcome::Closed),
            (Key::Enter, true, late, DialogOutcome::Submit(kill())),
            (Key::Char('y'), false, late, DialogOutcome::Submit(kill())),
            (Key::Char('n'), true, late, DialogOutcome::Closed),
            (Key::Esc, true, late, DialogOutcome::Closed),
            (Key::Tab, false, late, DialogOutcome::StaysOpen(open(true))),
            (Key::Char('y'), false, early, DialogOutcome::StaysOpen(open(false))),
            (Key::Enter, true, early, DialogOutcome::StaysOpen(open(true))),
            (Key::Esc, true, early, DialogOutcome::Closed),
        ] {
            assert_eq!(open(yes).handle_key(key, now), expected, "{key} at {now:?}, yes {yes}");
        }
    }

    #[test]
    fn letters_pick_a_node_and_enter_moves() {
        let dialog =
            Dialog::PickNode { process: process(), nodes: vec!["n2".into(), "n3".into()], selected: 0 };
        let DialogOutcome::StaysOpen(dialog) = dialog.handle_key(Key::Char('b'), Duration::ZERO) else {
            panic!("a letter must select a row without closing the dialog")
        };
        let expected = Request::Move { process: process(), node: "n3".into() };
        assert_eq!(dialog.handle_key(Key::Enter, Duration::ZERO), DialogOutcome::Submit(expected));
    }

    #[test]
    fn a_signal_needs_confirmation() {
        let dialog = Dialog::PickSignal { process: process(), selected: 0 };
        let outcome = dialog.handle_key(Key::Enter, Duration::from_secs(5));
        let request = Request::Signal { process: process(), signal: Signal::Term };
        let expected = Dialog::Confirm { request, yes: false, opened: Duration::from_secs(5) };
        assert_eq!(outcome, DialogOutcome::StaysOpen(expected));
    }

    #[test]
    fn filter_input_is_limited_in_length() {
        let mut dialog = Dialog::Filter { text: String::new() };
        for _ in 0..FILTER_CHARACTERS_MAX + 5 {
            let DialogOutcome::StaysOpen(next) = dialog.handle_key(Key::Char('ä'), Duration::ZERO) else {
                panic!("typing must keep the dialog open")
            };
            dialog = next;
        }
        let DialogOutcome::SetFilter(text) = dialog.handle_key(Key::Enter, Duration::ZERO) else {
            panic!("Enter must apply the filter")
        };
        assert_eq!(text.chars().count(), FILTER_CHARACTERS_MAX);
    }
}
