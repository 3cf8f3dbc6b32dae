//! Modal dialogs: an open dialog receives all keys. A dialog that confirms a destructive action ignores keys typed
//! before the user could read it, and defaults to "no".

use std::time::Duration;

use crate::event::{Key, Request, Signal};
use crate::model::ProcessRef;

/// Time after a confirmation opens during which keys are ignored as type-ahead.
pub(crate) const TYPE_AHEAD: Duration = Duration::from_millis(300);

/// Maximum length of a filter, in characters.
const FILTER_CHARACTERS_MAX: usize = 200;

/// Number of rows that PageUp and PageDown scroll a text dialog by.
const SCROLL_PAGE: usize = 10;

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
    Why { process: ProcessRef, answer: Option<Result<String, String>>, scroll: usize },
}

/// Result of passing a key to a dialog.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Outcome {
    /// The dialog stays open, or is replaced by this one.
    Open(Dialog),
    /// The dialog closed without effect.
    Closed,
    /// The dialog closed and produced this request.
    Ask(Request),
    /// The dialog closed and set the process filter to this text.
    Filter(String),
}

impl Dialog {
    /// Handles a key; `now` is the time since the dashboard started.
    pub(crate) fn key(self, key: Key, now: Duration) -> Outcome {
        if matches!(key, Key::Esc | Key::Interrupt) {
            return Outcome::Closed;
        }
        match self {
            Dialog::Help { scroll } => text_key(key, scroll, |scroll| Dialog::Help { scroll }),
            Dialog::Details { scroll } => text_key(key, scroll, |scroll| Dialog::Details { scroll }),
            Dialog::Why { process, answer, scroll } => {
                text_key(key, scroll, |scroll| Dialog::Why { process, answer, scroll })
            }
            Dialog::PickNode { process, nodes, selected } => pick_node_key(key, process, nodes, selected),
            Dialog::PickSignal { process, selected } => pick_signal_key(key, process, selected, now),
            Dialog::Confirm { request, yes, opened } => confirm_key(key, request, yes, opened, now),
            Dialog::Filter { text } => filter_key(key, text),
        }
    }
}

/// Returns the shortcut letter for a menu row, or `None` if the letters have run out.
pub(crate) fn letter(index: usize) -> Option<char> {
    ('a'..='z').filter(|letter| !matches!(letter, 'j' | 'k' | 'q')).nth(index)
}

fn text_key(key: Key, scroll: usize, reopen: impl FnOnce(usize) -> Dialog) -> Outcome {
    let scroll = match key {
        Key::Up | Key::Char('k') => scroll.saturating_sub(1),
        Key::Down | Key::Char('j') => scroll.saturating_add(1),
        Key::PageUp => scroll.saturating_sub(SCROLL_PAGE),
        Key::PageDown | Key::Char(' ') => scroll.saturating_add(SCROLL_PAGE),
        Key::Home | Key::Char('g') => 0,
        Key::Enter | Key::Char('q' | '?' | 'w') => return Outcome::Closed,
        _ => scroll,
    };
    Outcome::Open(reopen(scroll))
}

fn pick_node_key(key: Key, process: ProcessRef, nodes: Vec<String>, selected: usize) -> Outcome {
    let selected = match key {
        Key::Enter => {
            return match nodes.into_iter().nth(selected) {
                Some(node) => Outcome::Ask(Request::Move { process, node }),
                None => Outcome::Closed,
            };
        }
        Key::Char('q') => return Outcome::Closed,
        key => stepped(key, selected, nodes.len()),
    };
    Outcome::Open(Dialog::PickNode { process, nodes, selected })
}

fn pick_signal_key(key: Key, process: ProcessRef, selected: usize, now: Duration) -> Outcome {
    let selected = match key {
        Key::Enter => {
            let Some(&signal) = Signal::ALL.get(selected) else { return Outcome::Closed };
            let request = Request::Signal { process, signal };
            return Outcome::Open(Dialog::Confirm { request, yes: false, opened: now });
        }
        Key::Char('q') => return Outcome::Closed,
        key => stepped(key, selected, Signal::ALL.len()),
    };
    Outcome::Open(Dialog::PickSignal { process, selected })
}

fn confirm_key(key: Key, request: Request, yes: bool, opened: Duration, now: Duration) -> Outcome {
    if now.saturating_sub(opened) < TYPE_AHEAD {
        return Outcome::Open(Dialog::Confirm { request, yes, opened });
    }
    match key {
        Key::Char('y') => Outcome::Ask(request),
        Key::Enter if yes => Outcome::Ask(request),
        Key::Enter | Key::Char('n' | 'q') => Outcome::Closed,
        Key::Tab | Key::BackTab | Key::Up | Key::Down => {
            Outcome::Open(Dialog::Confirm { request, yes: !yes, opened })
        }
        _ => Outcome::Open(Dialog::Confirm { request, yes, opened }),
    }
}

fn filter_key(key: Key, mut text: String) -> Outcome {
    match key {
        Key::Enter => return Outcome::Filter(text),
        Key::Backspace => {
            text.pop();
        }
        Key::Char(character) if text.chars().count() < FILTER_CHARACTERS_MAX => text.push(character),
        _ => {}
    }
    Outcome::Open(Dialog::Filter { text })
}

/// Returns the selected menu row after a key: arrow keys move the selection, letters jump to a row.
fn stepped(key: Key, selected: usize, rows: usize) -> usize {
    let last = rows.saturating_sub(1);
    match key {
        Key::Up | Key::Char('k') | Key::BackTab => selected.saturating_sub(1),
        Key::Down | Key::Char('j') | Key::Tab => (selected + 1).min(last),
        Key::Home | Key::PageUp => 0,
        Key::End | Key::PageDown => last,
        Key::Char(character) => (0..rows).find(|&row| letter(row) == Some(character)).unwrap_or(selected),
        _ => selected,
    }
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
    fn a_confirmation_says_no_unless_told_and_ignores_keys_typed_ahead() {
        let late = TYPE_AHEAD;
        let early = TYPE_AHEAD - Duration::from_millis(1);
        let open = |yes| Dialog::Confirm { request: kill(), yes, opened: Duration::ZERO };
        for (key, yes, now, expected) in [
            (Key::Enter, false, late, Outcome::Closed),
            (Key::Enter, true, late, Outcome::Ask(kill())),
            (Key::Char('y'), false, late, Outcome::Ask(kill())),
            (Key::Char('n'), true, late, Outcome::Closed),
            (Key::Esc, true, late, Outcome::Closed),
            (Key::Tab, false, late, Outcome::Open(open(true))),
            (Key::Char('y'), false, early, Outcome::Open(open(false))),
            (Key::Enter, true, early, Outcome::Open(open(true))),
            (Key::Esc, true, early, Outcome::Closed),
        ] {
            assert_eq!(open(yes).key(key, now), expected, "{key} at {now:?}, yes {yes}");
        }
    }

    #[test]
    fn letters_pick_a_node_and_enter_moves() {
        let dialog =
            Dialog::PickNode { process: process(), nodes: vec!["n2".into(), "n3".into()], selected: 0 };
        let Outcome::Open(dialog) = dialog.key(Key::Char('b'), Duration::ZERO) else {
            panic!("a letter must select a row without closing the dialog")
        };
        let expected = Request::Move { process: process(), node: "n3".into() };
        assert_eq!(dialog.key(Key::Enter, Duration::ZERO), Outcome::Ask(expected));
    }

    #[test]
    fn a_signal_is_asked_for_before_it_is_sent() {
        let dialog = Dialog::PickSignal { process: process(), selected: 0 };
        let outcome = dialog.key(Key::Enter, Duration::from_secs(5));
        let request = Request::Signal { process: process(), signal: Signal::Term };
        let expected = Dialog::Confirm { request, yes: false, opened: Duration::from_secs(5) };
        assert_eq!(outcome, Outcome::Open(expected));
    }

    #[test]
    fn a_filter_is_typed_within_its_limit() {
        let mut dialog = Dialog::Filter { text: String::new() };
        for _ in 0..FILTER_CHARACTERS_MAX + 5 {
            let Outcome::Open(next) = dialog.key(Key::Char('ä'), Duration::ZERO) else {
                panic!("typing must keep the dialog open")
            };
            dialog = next;
        }
        let Outcome::Filter(text) = dialog.key(Key::Enter, Duration::ZERO) else { panic!("Enter must apply the filter") };
        assert_eq!(text.chars().count(), FILTER_CHARACTERS_MAX);
    }
}
