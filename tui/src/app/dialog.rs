//! Modal dialogs: an open dialog receives all keys. A dialog that confirms a destructive action ignores keys typed
//! before the user could read it, and defaults to "no".

use std::time::Duration;

use protocol::view::ProcessRef;

use crate::event::{Key, Request, Signal};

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
    Why { process: ProcessRef, reply: Option<String>, scroll: usize },
}

/// Result of passing a key to a dialog.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DialogOutcome {
    /// The dialog stays open, or is replaced by this one.
    Open(Dialog),
    /// The dialog closed without effect.
    Closed,
    /// The dialog closed and produced this request.
    Submit(Request),
    /// The dialog closed and set the process filter to this text.
    Filter(String),
}

impl Dialog {
    /// Handles a key; `now` is the time since the dashboard started.
    pub(crate) fn key(self, key: Key, now: Duration) -> DialogOutcome {
        if matches!(key, Key::Esc | Key::Interrupt) {
            return DialogOutcome::Closed;
        }
        match self {
            Dialog::Help { scroll } => handle_text_key(key, scroll, |scroll| Dialog::Help { scroll }),
            Dialog::Details { scroll } => handle_text_key(key, scroll, |scroll| Dialog::Details { scroll }),
            Dialog::Why { process, reply, scroll } => {
                handle_text_key(key, scroll, |scroll| Dialog::Why { process, reply, scroll })
            }
            Dialog::PickNode { process, nodes, selected } => {
                handle_pick_node_key(key, process, nodes, selected)
            }
            Dialog::PickSignal { process, selected } => handle_pick_signal_key(key, process, selected, now),
            Dialog::Confirm { request, yes, opened } => handle_confirm_key(key, request, yes, opened, now),
            Dialog::Filter { text } => handle_filter_key(key, text),
        }
    }
}

/// Returns the shortcut letter for a menu row, or `None` if the letters have run out.
pub(crate) fn letter(index: usize) -> Option<char> {
    ('a'..='z').filter(|letter| !matches!(letter, 'j' | 'k' | 'q')).nth(index)
}

fn handle_text_key(key: Key, scroll: usize, reopen: impl FnOnce(usize) -> Dialog) -> DialogOutcome {
    let scroll = match key {
        Key::Up | Key::Char('k') => scroll.saturating_sub(1),
        Key::Down | Key::Char('j') => scroll.saturating_add(1),
        Key::PageUp => scroll.saturating_sub(SCROLL_PAGE),
        Key::PageDown | Key::Char(' ') => scroll.saturating_add(SCROLL_PAGE),
        Key::Home | Key::Char('g') => 0,
        Key::Enter | Key::Char('q' | '?' | 'w') => return DialogOutcome::Closed,
        _ => scroll,
    };
    DialogOutcome::Open(reopen(scroll))
}

fn handle_pick_node_key(key: Key, process: ProcessRef, nodes: Vec<String>, selected: usize) -> DialogOutcome {
    let selected = match key {
        Key::Enter => {
            return match nodes.into_iter().nth(selected) {
                Some(node) => DialogOutcome::Submit(Request::Move { process, node }),
                None => DialogOutcome::Closed,
            };
        }
        Key::Char('q') => return DialogOutcome::Closed,
        key => selection_after_key(key, selected, nodes.len()),
    };
    DialogOutcome::Open(Dialog::PickNode { process, nodes, selected })
}

fn handle_pick_signal_key(key: Key, process: ProcessRef, selected: usize, now: Duration) -> DialogOutcome {
    let selected = match key {
        Key::Enter => {
            let Some(&signal) = Signal::ALL.get(selected) else { return DialogOutcome::Closed };
            let request = Request::Signal { process, signal };
            return DialogOutcome::Open(Dialog::Confirm { request, yes: false, opened: now });
        }
        Key::Char('q') => return DialogOutcome::Closed,
        key => selection_after_key(key, selected, Signal::ALL.len()),
    };
    DialogOutcome::Open(Dialog::PickSignal { process, selected })
}

fn handle_confirm_key(
    key: Key,
    request: Request,
    yes: bool,
    opened: Duration,
    now: Duration,
) -> DialogOutcome {
    if now.saturating_sub(opened) < TYPE_AHEAD {
        return DialogOutcome::Open(Dialog::Confirm { request, yes, opened });
    }
    match key {
        Key::Char('y') => DialogOutcome::Submit(request),
        Key::Enter if yes => DialogOutcome::Submit(request),
        Key::Enter | Key::Char('n' | 'q') => DialogOutcome::Closed,
        Key::Tab | Key::BackTab | Key::Up | Key::Down => {
            DialogOutcome::Open(Dialog::Confirm { request, yes: !yes, opened })
        }
        _ => DialogOutcome::Open(Dialog::Confirm { request, yes, opened }),
    }
}

fn handle_filter_key(key: Key, mut text: String) -> DialogOutcome {
    match key {
        Key::Enter => return DialogOutcome::Filter(text),
        Key::Backspace => {
            text.pop();
        }
        Key::Char(character) if text.chars().count() < FILTER_CHARACTERS_MAX => text.push(character),
        _ => {}
    }
    DialogOutcome::Open(Dialog::Filter { text })
}

/// Returns the selected menu row after a key: arrow keys move the selection, letters jump to a row.
fn selection_after_key(key: Key, selected: usize, rows: usize) -> usize {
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
    fn a_confirmation_defaults_to_no_and_ignores_type_ahead() {
        let late = TYPE_AHEAD;
        let early = TYPE_AHEAD - Duration::from_millis(1);
        let open = |yes| Dialog::Confirm { request: kill(), yes, opened: Duration::ZERO };
        for (key, yes, now, expected) in [
            (Key::Enter, false, late, DialogOutcome::Closed),
            (Key::Enter, true, late, DialogOutcome::Submit(kill())),
            (Key::Char('y'), false, late, DialogOutcome::Submit(kill())),
            (Key::Char('n'), true, late, DialogOutcome::Closed),
            (Key::Esc, true, late, DialogOutcome::Closed),
            (Key::Tab, false, late, DialogOutcome::Open(open(true))),
            (Key::Char('y'), false, early, DialogOutcome::Open(open(false))),
            (Key::Enter, true, early, DialogOutcome::Open(open(true))),
            (Key::Esc, true, early, DialogOutcome::Closed),
        ] {
            assert_eq!(open(yes).key(key, now), expected, "{key} at {now:?}, yes {yes}");
        }
    }

    #[test]
    fn letters_pick_a_node_and_enter_moves() {
        let dialog =
            Dialog::PickNode { process: process(), nodes: vec!["n2".into(), "n3".into()], selected: 0 };
        let DialogOutcome::Open(dialog) = dialog.key(Key::Char('b'), Duration::ZERO) else {
            panic!("a letter must select a row without closing the dialog")
        };
        let expected = Request::Move { process: process(), node: "n3".into() };
        assert_eq!(dialog.key(Key::Enter, Duration::ZERO), DialogOutcome::Submit(expected));
    }

    #[test]
    fn a_signal_needs_confirmation() {
        let dialog = Dialog::PickSignal { process: process(), selected: 0 };
        let outcome = dialog.key(Key::Enter, Duration::from_secs(5));
        let request = Request::Signal { process: process(), signal: Signal::Term };
        let expected = Dialog::Confirm { request, yes: false, opened: Duration::from_secs(5) };
        assert_eq!(outcome, DialogOutcome::Open(expected));
    }

    #[test]
    fn filter_input_is_limited_in_length() {
        let mut dialog = Dialog::Filter { text: String::new() };
        for _ in 0..FILTER_CHARACTERS_MAX + 5 {
            let DialogOutcome::Open(next) = dialog.key(Key::Char('ä'), Duration::ZERO) else {
                panic!("typing must keep the dialog open")
            };
            dialog = next;
        }
        let DialogOutcome::Filter(text) = dialog.key(Key::Enter, Duration::ZERO) else {
            panic!("Enter must apply the filter")
        };
        assert_eq!(text.chars().count(), FILTER_CHARACTERS_MAX);
    }
}
