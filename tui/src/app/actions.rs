//! Runs the action of a key.

use strum::VariantArray;

use super::dialog::Dialog;
use super::navigate::Page;
use super::{App, REFRESH_RATES_HZ, cycle};
use crate::data::alarms::dismiss_failures;
use crate::event::Key;
use crate::keys::{Action, KEY_BINDINGS, step_for_key};
use crate::request::Request;
use crate::scroll::{Scroll, Step};
use crate::table::filter::Filter;
use crate::tables::Tab;
use crate::tables::events::WARNINGS_FILTER;
use crate::theme::Theme;

impl App {
    /// Passes a key to the open dialog, or else runs the first of its actions that applies.
    pub(super) fn handle_key(&mut self, key: Key) -> Option<Request> {
        if let Some(dialog) = self.dialog.take() {
            return self.handle_dialog_key(dialog, key);
        }
        if let Some(step) = step_for_key(key) {
            self.step(step);
            return None;
        }
        let bound = || KEY_BINDINGS.iter().filter(move |binding| binding.key == key);
        if self.awaits_tasks() && bound().any(|binding| binding.action.needs_row()) {
            self.show_notice(format!("`{key}` was ignored, because the tasks are still loading"));
            return None;
        }
        if let Some(binding) = bound().find(|binding| self.offer(binding.action).is_some()) {
            return self.run_action(binding.action);
        }
        if let Some(binding) = bound().next() {
            self.show_notice(self.refusal(key, binding.action));
        }
        None
    }

    fn run_action(&mut self, action: Action) -> Option<Request> {
        match action {
            Action::Change(_) | Action::Move | Action::Signal if self.paused.is_some() => {
                self.show_notice("the paused rows may be out of date; Space resumes the display".to_owned());
            }
            Action::NextPane(steps) => self.focus_next_pane(steps),
            Action::NextTab(steps) => {
                self.focus_on(cycle(Tab::VARIANTS, self.focus.tab(), steps).main_pane())
            }
            Action::ShowTab(tab) => self.focus_on(tab.main_pane()),
            Action::Open => self.open_selected(),
            Action::Back => self.go_back(),
            Action::ShowDetails => self.open_details(),
            Action::ShowLog => self.open_log(),
            Action::ShowFlows => self.open_flows(),
            Action::DismissFailures => dismiss_failures(&mut self.data),
            Action::NextFailure => self.select_next_failure(),
            Action::Change(change) => {
                let (request, _) = self.request_for(change)?;
                self.ask_to_confirm(request);
            }
            Action::Move => return self.open_move_menu(),
            Action::Signal => self.open_signal_menu(),
            Action::Why => {
                let request = Request::Why { process: self.movable_process()?.id() };
                let text = "querying the nodes…".to_owned();
                self.dialog =
                    Some(Dialog::Reply { request: request.clone(), text, scroll: Scroll::default() });
                return Some(request);
            }
            Action::ToggleTree => self.focused_table().change().is_flat ^= true,
            Action::ToggleWarnings => {
                let table = self.focused_table();
                let text = if table.settings().filter.text == WARNINGS_FILTER { "" } else { WARNINGS_FILTER };
                let filter = Filter::parse(text, table.spec.columns).unwrap_or_default();
                table.change().filter = filter;
            }
            Action::ToggleMine => self.tables.iter_mut().for_each(|table| table.change().only_mine ^= true),
            Action::NextMatrixFigure => self.matrix_presses += 1,
            Action::EditFilter => {
                let previous = self.table(self.focus).settings().filter.clone();
                self.dialog = Some(Dialog::Filter { text: previous.text.clone(), previous, error: None });
            }
            Action::Search | Action::NextMatch { .. } => {
                let Some(Page::Log(page)) = &mut self.page else { return None };
                match action {
                    Action::NextMatch { is_forward } => page.show_next_match(&self.data.log, is_forward),
                    _ => self.dialog = Some(Dialog::Search { text: String::new(), previous: page.clone() }),
                }
            }
            Action::NextSortColumn => self.focused_table().sort_by_next_column(),
            Action::ReverseSort => self.focused_table().change().is_reversed ^= true,
            Action::TogglePause => match self.paused.take() {
                Some(held) => {
                    for event in held {
                        self.apply(event);
                    }
                }
                None => self.paused = Some(Vec::new()),
            },
            Action::ChangeRate(steps) => {
                self.rate_index = Step::Rows(steps).apply(self.rate_index, REFRESH_RATES_HZ.len() - 1, 1);
                self.show_notice(format!("refreshing at up to {} Hz", self.refresh_rate_hz()));
            }
            Action::NextTheme => {
                self.theme = cycle(Theme::VARIANTS, self.theme, 1);
                self.show_notice(format!("colours: {}", self.theme));
            }
            Action::ShowHelp => self.dialog = Some(Dialog::Help { scroll: Scroll::default() }),
            Action::Quit => return Some(Request::Quit),
        }
        None
    }
}
