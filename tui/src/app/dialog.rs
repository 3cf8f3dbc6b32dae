//! Modal dialogs: an open dialog receives all keys. A confirmation ignores keys typed before the user could read it.

use std::time::Duration;

use protocol::view::ProcessRef;

use super::App;
use super::log_page::LogPage;
use super::navigate::Page;
use crate::event::Key;
use crate::keys::step_for_key;
use crate::request::Request;
use crate::scroll::Scroll;
use crate::table::filter::Filter;
use crate::text::Text;

/// How long a new confirmation ignores keys, because the user typed them before seeing it.
const CONFIRM_IGNORES_KEYS_FOR: Duration = Duration::from_millis(300);

/// Maximum length of a filter or a search, in characters.
const TYPED_CHARACTERS_MAX: usize = 200;

/// Number of rows that PageUp and PageDown move in a menu.
const MENU_PAGE_ROWS: usize = 10;

/// The open dialog and its state.
#[derive(Debug)]
pub(crate) enum Dialog {
    /// The keys and columns of the current view.
    Help {
        scroll: Scroll,
    },
    /// The reply to a request, or a placeholder until it arrives.
    Reply {
        request: Request,
        text: String,
        scroll: Scroll,
    },
    Menu(Menu),
    /// Replaces a dialog whose process is gone, and takes the keys that were meant for it.
    Withdrawn {
        text: String,
    },
    /// Shows what a request will do. `yes` is the choice that Enter takes.
    Confirm {
        request: Request,
        question: String,
        effect: String,
        yes: bool,
        opened: Duration,
    },
    /// The filter of the focused table, which applies while it is typed. Esc restores `previous`.
    Filter {
        text: String,
        previous: Filter,
        error: Option<String>,
    },
    /// The search in a log, which applies while it is typed. Esc restores `previous`.
    Search {
        text: String,
        previous: LogPage,
    },
}

/// A choice between requests.
#[derive(Debug, Default)]
pub(crate) struct Menu {
    pub(crate) title: String,
    pub(crate) intro: String,
    /// The hint for Enter.
    pub(crate) verb: &'static str,
    pub(crate) items: Vec<MenuItem>,
    pub(crate) selected: usize,
    /// The process whose ranking of nodes will fill the menu.
    pub(crate) awaits: Option<ProcessRef>,
    /// The job or task that moves as a whole, instead of only that process.
    pub(crate) job: Option<String>,
}

#[derive(Debug)]
pub(crate) struct MenuItem {
    pub(crate) label: Text,
    /// The request, or why the item cannot be chosen.
    pub(crate) request: Result<Request, String>,
}

/// Returns the letter that selects the menu row with this index, or `None` if the letters have run out.
pub(crate) fn menu_letter(index: usize) -> Option<char> {
    ('a'..='z').filter(|&letter| letter != 'q' && step_for_key(Key::Char(letter)).is_none()).nth(index)
}

impl App {
    /// Handles a key in a dialog that has been taken out of the state, and puts it back unless it closes.
    pub(super) fn handle_dialog_key(&mut self, mut dialog: Dialog, key: Key) -> Option<Request> {
        match (&mut dialog, key) {
            (Dialog::Filter { previous, .. }, Key::Esc | Key::Interrupt) => {
                self.focused_table().change().filter = std::mem::take(previous);
                return None;
            }
            (Dialog::Filter { error: None, .. }, Key::Enter) => return None,
            (Dialog::Filter { text, error, .. }, _) => *error = self.edit_filter(text, key),
            (Dialog::Search { previous, .. }, Key::Esc | Key::Interrupt) => {
                self.page = Some(Page::Log(previous.clone()));
                return None;
            }
            (Dialog::Search { .. }, Key::Enter) => return None,
            (Dialog::Search { text, previous }, _) => {
                edit(text, key);
                self.page = Some(Page::Log(previous.searched_for(text, &self.data.log)));
            }
            (_, Key::Esc | Key::Interrupt | Key::Char('q')) => return None,
            (Dialog::Help { .. } | Dialog::Reply { .. }, Key::Enter | Key::Char('?' | 'w')) => return None,
            (Dialog::Help { scroll } | Dialog::Reply { scroll, .. }, _) => {
                if let Some(step) = step_for_key(if key == Key::Char(' ') { Key::PageDown } else { key }) {
                    scroll.step(step);
                }
            }
            (Dialog::Withdrawn { .. }, Key::Enter) => return None,
            (Dialog::Withdrawn { .. }, _) => {}
            (Dialog::Menu(menu), Key::Enter) => {
                match menu.items.get(menu.selected).map(|item| item.request.clone()) {
                    Some(Ok(request @ Request::Signal { .. })) => {
                        self.ask_to_confirm(request);
                        return None;
                    }
                    Some(Ok(request)) => return self.submit(request),
                    Some(Err(_)) | None => {}
                }
            }
            (Dialog::Menu(menu), _) => menu.select_by_key(key),
            (Dialog::Confirm { opened, .. }, _) if self.since_start < *opened + CONFIRM_IGNORES_KEYS_FOR => {}
            (Dialog::Confirm { request, yes, .. }, _) => match key {
                Key::Char('y') => return self.submit(request.clone()),
                Key::Enter if *yes => return self.submit(request.clone()),
                Key::Enter | Key::Char('n') => return None,
                Key::Tab | Key::BackTab | Key::Left | Key::Right => *yes = !*yes,
                _ => {}
            },
        }
        self.dialog = Some(dialog);
        None
    }

    /// Applies a key to the text of a filter and the result to the table. Returns the error if it is invalid.
    fn edit_filter(&mut self, text: &mut String, key: Key) -> Option<String> {
        edit(text, key);
        let table = self.focused_table();
        match Filter::parse(text, table.spec.columns) {
            Ok(filter) => {
                table.change().filter = filter;
                None
            }
            Err(error) => Some(error.to_string()),
        }
    }

    fn submit(&mut self, request: Request) -> Option<Request> {
        if self.agent_error.is_some() && request.process().is_some() {
            self.show_error(format!(
                "cannot {request}: without the agent, it is unknown whose PID that is now"
            ));
            return None;
        }
        self.show_notice(format!("requested: {request}"));
        Some(request)
    }
}

fn edit(text: &mut String, key: Key) {
    match key {
        Key::Backspace => _ = text.pop(),
        Key::Char(character) if text.chars().count() < TYPED_CHARACTERS_MAX => text.push(character),
        _ => {}
    }
}

impl Menu {
    fn select_by_key(&mut self, key: Key) {
        self.selected = match step_for_key(key) {
            Some(step) => step.apply(self.selected, self.items.len().saturating_sub(1), MENU_PAGE_ROWS),
            None => (0..self.items.len())
                .find(|&row| menu_letter(row).map(Key::Char) == Some(key))
                .unwrap_or(self.selected),
        };
    }
}
