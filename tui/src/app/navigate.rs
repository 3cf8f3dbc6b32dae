//! Drilling down with Enter and going back with Esc.

use protocol::view::{EventKind, LoggedEvent};
use strum::VariantArray;

use super::log_page::LogPage;
use super::{App, cycle};
use crate::data::jobs::has_failures;
use crate::data::{Subject, process_key};
use crate::scroll::{Scroll, Step};
use crate::table::filter::Filter;
use crate::table::spec::row_key;
use crate::tables::Pane;

/// Maximum number of places that Esc can return to.
const TRAIL_MAX: usize = 32;

/// Maximum number of movements that wait for the tasks of an array.
const PENDING_STEPS_MAX: usize = 256;

/// A text that fills the screen in place of a view.
#[derive(Debug)]
pub(crate) enum Page {
    /// The details of the selected row, which has this key.
    Details {
        key: u64,
        scroll: Scroll,
    },
    Log(LogPage),
}

/// Where the user was before a jump to another table.
#[derive(Debug)]
pub(super) struct Place {
    from: Pane,
    to: Pane,
    /// The filter that the jump has replaced.
    filter: Filter,
}

impl App {
    /// Moves the selection, or scrolls the page.
    pub(super) fn step(&mut self, step: Step) {
        if self.awaits_tasks() {
            if self.pending_steps.len() < PENDING_STEPS_MAX {
                self.pending_steps.push(step);
            }
            return;
        }
        match &mut self.page {
            Some(Page::Details { scroll, .. }) => scroll.step(step),
            Some(Page::Log(page)) => {
                page.scroll.step(step);
                page.forget_match();
            }
            None => self.focused_table().step(step),
        }
    }

    /// Returns whether an array is unfolded whose tasks have not arrived. Keys are then meant for rows that are missing.
    pub(super) fn awaits_tasks(&self) -> bool {
        self.unfolded_array().is_some_and(|key| key != row_key(&self.data.jobs.tasks_of))
    }

    /// Moves the selection as the user has typed ahead once the tasks are there, unless the user has left them.
    pub(super) fn apply_pending_steps(&mut self) {
        if self.unfolded_array().is_none() {
            self.pending_steps.clear();
        } else if !self.awaits_tasks() {
            for step in std::mem::take(&mut self.pending_steps) {
                self.focused_table().step(step);
            }
        }
    }

    /// Returns the key of the unfolded array, if the keys go to its table.
    fn unfolded_array(&self) -> Option<u64> {
        self.table(Pane::Jobs).settings().unfolded.filter(|_| self.focus == Pane::Jobs && self.page.is_none())
    }

    /// Gives a table the focus. Leaving the view forgets the way back, and the filters that jumps have set.
    pub(super) fn focus_on(&mut self, pane: Pane) {
        if pane.tab() != self.focus.tab() {
            while self.return_to_last_place() {}
        }
        (self.focus, self.page) = (pane, None);
        self.refresh();
    }

    pub(super) fn focus_next_pane(&mut self, steps: isize) {
        let mut next = cycle(Pane::VARIANTS, self.focus, steps);
        while next.is_optional() && self.table(next).total == 0 {
            next = cycle(Pane::VARIANTS, next, steps);
        }
        self.focus_on(next);
    }

    pub(super) fn open_selected(&mut self) {
        match self.subject() {
            Subject::Nothing => {}
            Subject::Node(index) => {
                let filter = format!("at={}", self.data.view.nodes[index].name);
                self.jump(Pane::Programs, &filter);
            }
            Subject::User(user) => {
                let filter = format!("user={user}");
                self.jump(Pane::Jobs, &filter);
            }
            Subject::Job(job) if self.focus == Pane::ActiveJobs => {
                let key = row_key(&job.id);
                self.jump(Pane::Jobs, "");
                self.focused_table().select(key);
            }
            Subject::Job(job) if job.array.is_some() => self.focused_table().unfold(),
            Subject::FoldedEvents => self.focused_table().unfold(),
            Subject::Job(_) if self.readable_log().is_some() => self.open_log(),
            _ => match self.destination() {
                Some((pane, key)) => {
                    self.jump(pane, "");
                    if !self.focused_table().select(key) {
                        self.show_notice("it belongs to another user; `u` shows all rows".to_owned());
                    }
                }
                None => self.open_details(),
            },
        }
    }

    /// Returns the table and the key of the row that the selected flow or event is about, if it is still listed.
    pub(super) fn destination(&self) -> Option<(Pane, u64)> {
        let program =
            |home: &str, pid| self.data.process(home, pid).map(|_| (Pane::Programs, process_key(home, pid)));
        match self.subject() {
            Subject::Flow(flow) => flow.program.as_ref().and_then(|end| program(&end.home, end.pid)),
            Subject::Event(LoggedEvent {
                kind: EventKind::JobStarted { job } | EventKind::JobEnded { job, .. },
                ..
            }) => {
                let id = job.to_string();
                self.data.jobs.list.rows.iter().any(|job| job.id == id).then(|| (Pane::Jobs, row_key(&id)))
            }
            Subject::Event(LoggedEvent { process: Some(process), .. }) => program(&process.home, process.pid),
            Subject::Event(LoggedEvent { node: Some(name), .. }) => self
                .data
                .view
                .nodes
                .iter()
                .any(|node| node.name == *name)
                .then(|| (Pane::Nodes, row_key(name))),
            _ => None,
        }
    }

    pub(super) fn open_details(&mut self) {
        let Some(row) = self.table(self.focus).selected() else { return };
        self.focused_table().select(row.key);
        self.page = Some(Page::Details { key: row.key, scroll: Scroll::default() });
    }

    pub(super) fn open_log(&mut self) {
        let Some(task) = self.readable_log() else { return };
        self.page = Some(Page::Log(LogPage::new(task)));
    }

    pub(super) fn open_flows(&mut self) {
        let Some(process) = self.selected_process() else { return };
        let filter = format!("process={}/{}", process.home, process.pid);
        self.jump(Pane::Flows, &filter);
    }

    /// Selects the next failed job or task. An array with failed tasks is unfolded, and lists those first.
    pub(super) fn select_next_failure(&mut self) {
        let table = self.table(Pane::Jobs);
        let (rows, position) = (table.rows(), table.position());
        let target = (0..rows.len()).find_map(|distance| {
            let row = rows[(position + distance) % rows.len()];
            let job = self.data.jobs.row(row.index);
            let is_array = job.array.is_some();
            let is_new = if is_array { table.settings().unfolded != Some(row.key) } else { distance > 0 };
            (is_new && has_failures(job)).then_some((row.key, is_array))
        });
        let Some((key, is_array)) = target else {
            self.show_notice("no other failure is listed".to_owned());
            return;
        };
        self.focused_table().select(key);
        if is_array {
            self.focused_table().unfold();
        }
    }

    pub(super) fn can_go_back(&self) -> bool {
        self.page.is_some() || self.table(self.focus).settings().unfolded.is_some() || !self.trail.is_empty()
    }

    pub(super) fn go_back(&mut self) {
        if let Some(Page::Log(page)) = &mut self.page
            && !std::mem::take(&mut page.pattern).is_empty()
        {
            return;
        }
        if self.page.take().is_some() {
            return;
        }
        if self.table(self.focus).settings().unfolded.is_some() {
            self.focused_table().fold();
        } else if !self.return_to_last_place() {
            self.focused_table().change().filter = Filter::default();
        }
    }

    /// Goes to a table with this filter, in a way that Esc undoes.
    fn jump(&mut self, to: Pane, filter: &str) {
        let table = &mut self.tables[to as usize];
        let filter = Filter::parse(filter, table.spec.columns).unwrap_or_default();
        let filter = std::mem::replace(&mut table.change().filter, filter);
        if self.trail.len() == TRAIL_MAX {
            self.trail.remove(0);
        }
        self.trail.push(Place { from: self.focus, to, filter });
        (self.focus, self.page) = (to, None);
        self.refresh();
    }

    fn return_to_last_place(&mut self) -> bool {
        let Some(place) = self.trail.pop() else { return false };
        self.tables[place.to as usize].change().filter = place.filter;
        self.focus = place.from;
        true
    }
}
