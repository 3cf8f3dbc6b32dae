//! Executes the actions that keys are bound to.

use protocol::view::{NodeState, Process, ProcessRef, ProcessState};

use crate::app::cursor::Step;
use crate::app::dialog::{Dialog, DialogOutcome};
use crate::app::filter::Filter;
use crate::app::{App, Pane, RATES_HZ};
use crate::event::{Key, Request};
use crate::keys::{self, Action};

impl App {
    /// Passes a key to the open dialog, or else runs its action from the key table.
    pub(super) fn key(&mut self, key: Key) -> Option<Request> {
        let Some(dialog) = self.dialog.take() else { return self.run_action(keys::action(key)?) };
        match dialog.key(key, self.now) {
            DialogOutcome::Open(dialog) => self.dialog = Some(dialog),
            DialogOutcome::Closed => {}
            DialogOutcome::Submit(request) => return Some(self.announce_request(request)),
            DialogOutcome::Filter(text) => match Filter::parse(&text) {
                Ok(filter) => {
                    self.filter = filter;
                    self.process.sync(&self.process_rows());
                }
                Err(error) => self.warn(error.to_string()),
            },
        }
        None
    }

    fn run_action(&mut self, action: Action) -> Option<Request> {
        match action {
            Action::Up => self.step(Step::By(-1)),
            Action::Down => self.step(Step::By(1)),
            Action::PageUp => self.step(Step::By(-self.page_size())),
            Action::PageDown => self.step(Step::By(self.page_size())),
            Action::First => self.step(Step::First),
            Action::Last => self.step(Step::Last),
            Action::NextPane => self.focus(self.pane.next()),
            Action::PreviousPane => self.focus(self.pane.previous()),
            Action::Focus(pane) if pane == self.pane => self.zoomed = !self.zoomed,
            Action::Focus(pane) => self.focus(pane),
            Action::Back if self.zoomed => self.zoomed = false,
            Action::Back => self.filter = Filter::default(),
            Action::Details => self.dialog = Some(Dialog::Details { scroll: 0 }),
            Action::Move => self.pick_node(),
            Action::Home => return self.request_home(),
            Action::Why => return self.request_why(),
            Action::Signal => {
                let process = self.require_selected_process()?;
                self.dialog = Some(Dialog::PickSignal { process, selected: 0 });
            }
            Action::Filter => self.dialog = Some(Dialog::Filter { text: self.filter.text().to_owned() }),
            Action::Sort => self.sort.by = self.sort.by.next(),
            Action::Reverse => self.sort.reversed = !self.sort.reversed,
            Action::Pause => self.toggle_pause(),
            Action::Faster => self.rate_index = (self.rate_index + 1).min(RATES_HZ.len() - 1),
            Action::Slower => self.rate_index = self.rate_index.saturating_sub(1),
            Action::Theme => {
                self.theme = self.theme.next();
                self.notify(format!("theme {}", self.theme.name()));
            }
            Action::Help => self.dialog = Some(Dialog::Help { scroll: 0 }),
            Action::Quit => return Some(Request::Quit),
        }
        None
    }

    fn step(&mut self, step: Step) {
        match self.pane {
            Pane::Nodes => self.node.step(&self.node_rows(), step),
            Pane::Processes => self.process.step(&self.process_rows(), step),
            Pane::Flows => {
                let rows = self.view.as_ref().map_or(0, |view| view.flows.len());
                self.flow_scroll = apply_scroll(self.flow_scroll, step, rows);
            }
            Pane::Events => {
                let rows = self.view.as_ref().map_or(0, |view| view.events.len());
                self.event_scroll = apply_scroll(self.event_scroll, step, rows);
            }
        }
    }

    fn page_size(&self) -> isize {
        isize::try_from(self.page_rows).unwrap_or(isize::MAX)
    }

    fn focus(&mut self, pane: Pane) {
        self.pane = pane;
        if matches!(pane, Pane::Flows | Pane::Events) {
            self.lower_pane = pane;
        }
    }

    fn toggle_pause(&mut self) {
        self.paused = !self.paused;
        if let Some(view) = self.pending_view.take() {
            self.show(view);
        }
    }

    /// Returns the selected process, or shows a warning if there is none.
    fn require_selected_process(&mut self) -> Option<ProcessRef> {
        let target = self.selected_process().map(Process::id);
        if target.is_none() {
            self.warn("no process is selected".to_owned());
        }
        target
    }

    fn pick_node(&mut self) {
        let Some(process) = self.require_selected_process() else { return };
        let at = self.selected_process().map(|process| process.at.clone());
        let nodes: Vec<String> = self
            .view
            .iter()
            .flat_map(|view| &view.nodes)
            .filter(|node| node.state != NodeState::Lost && Some(&node.name) != at.as_ref())
            .map(|node| node.name.clone())
            .collect();
        if nodes.is_empty() {
            self.warn(format!("cannot move {}: no other node is reachable", process.pid));
        } else {
            self.dialog = Some(Dialog::PickNode { process, nodes, selected: 0 });
        }
    }

    fn request_home(&mut self) -> Option<Request> {
        let process = self.require_selected_process()?;
        if self.selected_process().is_some_and(|selected| selected.state == ProcessState::Home) {
            self.notify(format!("{} is already at its home node {}", process.pid, process.home));
            return None;
        }
        Some(self.announce_request(Request::Home { process }))
    }

    fn request_why(&mut self) -> Option<Request> {
        let process = self.require_selected_process()?;
        self.dialog = Some(Dialog::Why { process: process.clone(), reply: None, scroll: 0 });
        Some(Request::Why { process })
    }

    fn announce_request(&mut self, request: Request) -> Request {
        self.notify(format!("requested: {request}"));
        request
    }
}

fn apply_scroll(scroll: usize, step: Step, rows: usize) -> usize {
    let last = rows.saturating_sub(1);
    match step {
        Step::By(distance) => scroll.saturating_add_signed(distance).min(last),
        Step::First => 0,
        Step::Last => last,
    }
}
