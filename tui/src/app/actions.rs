//! Executes the actions that keys are bound to.

use protocol::view::{NodeState, Process, ProcessRef, ProcessState};
use strum::VariantArray;

use crate::app::dialog::{Dialog, DialogOutcome};
use crate::app::filter::Filter;
use crate::app::sort::SortKey;
use crate::app::{App, CursorStep, Pane, REFRESH_RATES_HZ};
use crate::event::{Key, Request};
use crate::keys::{Action, action_for_key};
use crate::theme::Theme;

impl App {
    /// Passes a key to the open dialog, or else runs its action from the key table.
    pub(super) fn handle_key(&mut self, key: Key) -> Option<Request> {
        let Some(dialog) = self.dialog.take() else { return self.run_action(action_for_key(key)?) };
        match dialog.handle_key(key, self.since_start) {
            DialogOutcome::StaysOpen(dialog) => self.dialog = Some(dialog),
            DialogOutcome::Closed => {}
            DialogOutcome::Submit(request) => return Some(self.show_request_notice(request)),
            DialogOutcome::SetFilter(text) => match Filter::parse(&text) {
                Ok(filter) => {
                    self.filter = filter;
                    self.process_cursor.remember_position(&self.process_ids());
                }
                Err(error) => self.show_error(error.to_string()),
            },
        }
        None
    }

    fn run_action(&mut self, action: Action) -> Option<Request> {
        match action {
            Action::MoveSelection(step) => self.move_selection(step),
            Action::PageUp => self.move_selection(CursorStep::Rows(-self.rows_per_page)),
            Action::PageDown => self.move_selection(CursorStep::Rows(self.rows_per_page)),
            Action::NextPane => self.focus(next_in_cycle(Pane::VARIANTS.iter(), self.focused_pane)),
            Action::PreviousPane => self.focus(next_in_cycle(Pane::VARIANTS.iter().rev(), self.focused_pane)),
            Action::Focus(pane) if pane == self.focused_pane => self.zoomed = !self.zoomed,
            Action::Focus(pane) => self.focus(pane),
            Action::LeaveZoomOrClearFilter if self.zoomed => self.zoomed = false,
            Action::LeaveZoomOrClearFilter => self.filter = Filter::default(),
            Action::ShowDetails => self.dialog = Some(Dialog::Details { scroll: 0 }),
            Action::MoveProcess => self.open_node_menu(),
            Action::BringProcessHome => return self.request_recall(),
            Action::ExplainMigration => return self.request_explanation(),
            Action::SignalProcess => {
                let process = self.require_selected_process()?;
                self.dialog = Some(Dialog::PickSignal { process, selected: 0 });
            }
            Action::EditFilter => self.dialog = Some(Dialog::Filter { text: self.filter.text.clone() }),
            Action::NextSortColumn => self.sort.by = next_in_cycle(SortKey::VARIANTS.iter(), self.sort.by),
            Action::ReverseSort => self.sort.reversed = !self.sort.reversed,
            Action::TogglePause => self.toggle_pause(),
            Action::RefreshFaster => self.rate_index = (self.rate_index + 1).min(REFRESH_RATES_HZ.len() - 1),
            Action::RefreshSlower => self.rate_index = self.rate_index.saturating_sub(1),
            Action::NextTheme => {
                self.theme = next_in_cycle(Theme::VARIANTS.iter(), self.theme);
                self.show_notice(format!("theme {}", self.theme));
            }
            Action::ShowHelp => self.dialog = Some(Dialog::Help { scroll: 0 }),
            Action::Quit => return Some(Request::Quit),
        }
        None
    }

    fn move_selection(&mut self, step: CursorStep) {
        match self.focused_pane {
            Pane::Nodes => self.node_cursor.move_selection(&self.node_names(), step),
            Pane::Processes => self.process_cursor.move_selection(&self.process_ids(), step),
            Pane::Flows => self.flow_scroll = step.target_index(self.flow_scroll, self.flows().len()),
            Pane::Events => self.event_scroll = step.target_index(self.event_scroll, self.events().len()),
        }
    }

    fn focus(&mut self, pane: Pane) {
        self.focused_pane = pane;
        if matches!(pane, Pane::Flows | Pane::Events) {
            self.lower_pane = pane;
        }
    }

    fn toggle_pause(&mut self) {
        self.paused = !self.paused;
        if let Some(view) = self.view_while_paused.take() {
            self.show_view(view);
        }
    }

    /// Returns the selected process, or shows an error if there is none.
    fn require_selected_process(&mut self) -> Option<ProcessRef> {
        let target = self.selected_process().map(Process::id);
        if target.is_none() {
            self.show_error("no process is selected".to_owned());
        }
        target
    }

    /// Opens the menu of nodes that the selected process can move to.
    fn open_node_menu(&mut self) {
        let Some(process) = self.require_selected_process() else { return };
        let at = self.selected_process().map(|process| &process.at);
        let targets =
            self.nodes().iter().filter(|node| node.state != NodeState::Lost && Some(&node.name) != at);
        let nodes: Vec<String> = targets.map(|node| node.name.clone()).collect();
        if nodes.is_empty() {
            self.show_error(format!("cannot move {}: no other node is reachable", process.pid));
        } else {
            self.dialog = Some(Dialog::PickNode { process, nodes, selected: 0 });
        }
    }

    fn request_recall(&mut self) -> Option<Request> {
        let process = self.require_selected_process()?;
        if self.selected_process().is_some_and(|selected| selected.state == ProcessState::Home) {
            self.show_notice(format!("{} is already at its home node {}", process.pid, process.home));
            return None;
        }
        Some(self.show_request_notice(Request::Home { process }))
    }

    fn request_explanation(&mut self) -> Option<Request> {
        let process = self.require_selected_process()?;
        self.dialog = Some(Dialog::ExplainMigration { process: process.clone(), reply: None, scroll: 0 });
        Some(Request::Why { process })
    }

    fn show_request_notice(&mut self, request: Request) -> Request {
        self.show_notice(format!("requested: {request}"));
        request
    }
}

/// Returns the value that follows `current` in `values`, wrapping around at the end.
fn next_in_cycle<'a, T: Copy + Eq + 'a>(values: impl Iterator<Item = &'a T> + Clone, current: T) -> T {
    values.copied().cycle().skip_while(|&value| value != current).nth(1).unwrap_or(current)
}
