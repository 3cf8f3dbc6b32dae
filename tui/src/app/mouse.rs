//! Clicks and the wheel. They act on what the last frame has shown at the pointer.

use ratatui::layout::Position;

use super::App;
use super::dialog::Dialog;
use crate::event::{Key, MouseAction};
use crate::request::Request;
use crate::scroll::Step;
use crate::tables::Pane;

/// Number of rows that one notch of the wheel moves.
const WHEEL_ROWS: isize = 3;

/// A part of the screen that reacts to the mouse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Hit {
    /// A hint, a button or the name of a view, which acts like this key.
    Key(Key),
    Pane(Pane),
    /// The title of the column with this index.
    Title(Pane, usize),
    /// The row with this key.
    Row(Pane, u64),
    MenuItem(usize),
}

impl App {
    pub(super) fn handle_mouse(&mut self, action: MouseAction, column: u16, row: u16) -> Option<Request> {
        let hit = self
            .hits
            .iter()
            .rfind(|(area, _)| area.contains(Position::new(column, row)))
            .map(|(_, hit)| *hit);
        let rows = match action {
            MouseAction::Click => return self.click(hit?),
            MouseAction::ScrollUp => -WHEEL_ROWS,
            MouseAction::ScrollDown => WHEEL_ROWS,
        };
        if self.dialog.is_some() {
            return self.handle_key(if rows < 0 { Key::Up } else { Key::Down });
        }
        if let Some(Hit::Pane(pane) | Hit::Title(pane, _) | Hit::Row(pane, _)) = hit {
            self.focus_on(pane);
        }
        self.step(Step::Rows(rows));
        None
    }

    fn click(&mut self, hit: Hit) -> Option<Request> {
        match hit {
            Hit::Key(key) => return self.handle_key(key),
            Hit::MenuItem(index) => {
                if let Some(Dialog::Menu(menu)) = &mut self.dialog
                    && index < menu.items.len()
                {
                    menu.selected = index;
                }
            }
            // The frame may be older than the dialog.
            _ if self.dialog.is_some() => {}
            Hit::Pane(pane) => self.focus_on(pane),
            Hit::Title(pane, column) => {
                self.focus_on(pane);
                let settings = self.focused_table().change();
                settings.is_reversed = settings.sort_column == Some(column) && !settings.is_reversed;
                settings.sort_column = Some(column);
            }
            Hit::Row(pane, key) => {
                let was_selected =
                    pane == self.focus && self.table(pane).selected().is_some_and(|row| row.key == key);
                self.pending_steps.clear();
                self.focus_on(pane);
                if self.focused_table().select(key) && was_selected {
                    self.open_selected();
                }
            }
        }
        None
    }
}
