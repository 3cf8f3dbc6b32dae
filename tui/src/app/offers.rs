//! Decides which actions apply to the selected row, given the viewer's rights.

use protocol::api::jobs::JobRow;
use protocol::view::{ClosedReason, Node, Process, Viewer};

use super::App;
use super::navigate::Page;
use crate::data::alarms::new_failures;
use crate::data::jobs::{has_ended, has_failed, has_failures, has_started, is_held, job_number};
use crate::data::{Subject, job_of};
use crate::event::Key;
use crate::keys::{Action, Change};
use crate::request::Request;
use crate::tables::{Pane, Tab};

impl App {
    /// Returns the hint for an action, which may be empty, or `None` if the action does not apply now.
    pub(crate) fn offer(&self, action: Action) -> Option<&'static str> {
        let tab = self.focus.tab();
        let table = self.table(self.focus);
        let shows_table = self.page.is_none();
        let is_searching = matches!(&self.page, Some(Page::Log(page)) if !page.pattern.is_empty());
        let (applies, hint) = match action {
            Action::NextTab(_)
            | Action::ShowTab(_)
            | Action::TogglePause
            | Action::ChangeRate(_)
            | Action::NextTheme
            | Action::ShowHelp
            | Action::Quit => (true, ""),
            Action::DismissFailures => (new_failures(&self.data).next().is_some(), ""),
            Action::Search => (matches!(self.page, Some(Page::Log(_))), "search"),
            Action::NextMatch { is_forward } => (is_searching, if is_forward { "next" } else { "previous" }),
            Action::Back if is_searching => (true, "end search"),
            Action::Back if self.can_go_back() => (true, "back"),
            Action::Back => (true, if table.settings().filter.is_empty() { "" } else { "clear filter" }),
            // The log stays on the screen whatever happens to the selection behind it.
            _ if matches!(self.page, Some(Page::Log(_))) => (false, ""),
            Action::NextPane(steps) => {
                (shows_table, if steps > 0 && tab.panes().count() > 1 { "next table" } else { "" })
            }
            Action::Open => return self.open_hint().filter(|_| shows_table),
            Action::ShowDetails => (
                shows_table
                    && !matches!(self.subject(), Subject::Nothing | Subject::User(_) | Subject::FoldedEvents),
                "info",
            ),
            Action::ShowLog => (self.readable_log().is_some(), "log"),
            Action::ShowFlows => (tab != Tab::Flows && self.selected_process().is_some(), "flows"),
            Action::NextFailure => (
                shows_table && tab == Tab::Jobs && self.data.jobs.list.rows.iter().any(has_failures),
                "next failed",
            ),
            Action::Change(change) => return self.request_for(change).map(|(_, hint)| hint),
            Action::Move => (self.movable_process().is_some(), "move"),
            Action::Why => (self.movable_process().is_some(), "why"),
            Action::Signal => {
                (self.selected_process().is_some_and(|process| self.may_control(&process.user)), "signal")
            }
            Action::ToggleTree => (
                shows_table && self.focus == Pane::Programs,
                if table.settings().is_flat { "tree" } else { "flat" },
            ),
            Action::ToggleWarnings => (shows_table && tab == Tab::Events, "warnings"),
            Action::ToggleMine => (
                shows_table && self.data.view.viewer.is_some(),
                if table.settings().only_mine { "all" } else { "mine" },
            ),
            Action::NextMatrixFigure => (shows_table && tab == Tab::Flows, "matrix"),
            Action::EditFilter => (shows_table, "filter"),
            Action::NextSortColumn => (shows_table, "sort"),
            Action::ReverseSort => (shows_table, ""),
        };
        applies.then_some(hint)
    }

    /// Returns the job or task whose log belongs to the selected row, if there is one that the viewer may read.
    pub(crate) fn readable_log(&self) -> Option<&str> {
        match self.subject() {
            Subject::Job(job) if self.may_control(&job.user) => {
                self.data.jobs.leading_task(job).filter(|task| has_started(task)).map(|task| task.id.as_str())
            }
            Subject::Process(process) if self.may_control(&process.user) => job_of(process),
            _ => None,
        }
    }

    /// Returns whether the viewer may signal a user's processes, control their jobs and read their logs.
    pub(crate) fn may_control(&self, owner: &str) -> bool {
        self.data.viewer_may(|viewer| viewer.may_control(owner))
    }

    /// Returns the process of the selected row: that of a running task, or the first program of a flow.
    pub(super) fn selected_process(&self) -> Option<&Process> {
        match self.subject() {
            Subject::Process(process) => Some(process),
            // The list of jobs can be older than the view, in which another process may have the PID.
            Subject::Job(job) if !has_ended(job) => {
                self.data.process(job.home.as_deref()?, job.pid?).filter(|process| process.user == job.user)
            }
            Subject::Flow(flow) => {
                flow.program.as_ref().and_then(|end| self.data.process(&end.home, end.pid))
            }
            _ => None,
        }
    }

    /// Returns the process to rank the nodes for. Of a job it is the busiest one, because the first is often an idle
    /// shell.
    pub(super) fn movable_process(&self) -> Option<&Process> {
        let first = self.selected_process()?;
        let cpu_percent = |process: &Process| process.cpu_percent.unwrap_or(0.0);
        let busiest = self.job_processes().into_iter().fold(first, |busiest, process| {
            if cpu_percent(process) > cpu_percent(busiest) { process } else { busiest }
        });
        self.may_migrate(&busiest.user).then_some(busiest)
    }

    /// Returns the ID of the selected row, if that is a job or task.
    pub(super) fn selected_job(&self) -> Option<String> {
        let Subject::Job(job) = self.subject() else { return None };
        Some(job.id.clone())
    }

    /// Returns the processes of the selected row, if that is a job or task.
    pub(super) fn job_processes(&self) -> Vec<&Process> {
        let Subject::Job(job) = self.subject() else { return Vec::new() };
        self.data.processes_of(job).collect()
    }

    fn may_migrate(&self, owner: &str) -> bool {
        self.data.viewer_may(|viewer| viewer.may_migrate(owner))
    }

    /// Explains why an action is not offered.
    pub(super) fn refusal(&self, key: Key, action: Action) -> String {
        let subject = self.subject();
        let owner = match subject {
            Subject::Job(job) => Some(job.user.as_str()),
            _ => self.selected_process().map(|process| process.user.as_str()),
        };
        let other_owner = match (action, subject) {
            (Action::Change(Change::Drain | Change::Block), Subject::Node(_))
                if !self.data.viewer_may(Viewer::is_root) =>
            {
                return format!("`{key}` is not yours to use: it needs root");
            }
            (Action::Change(Change::Rerun), Subject::Job(_)) => {
                owner.filter(|owner| !self.data.viewer_may(|viewer| viewer.owns(owner)))
            }
            (Action::Change(Change::Cancel | Change::Hold), Subject::Job(_))
            | (Action::Signal | Action::ShowLog, _) => owner.filter(|owner| !self.may_control(owner)),
            (
                Action::Move | Action::Why | Action::Change(Change::Home | Change::JoinPeer | Change::Pin),
                _,
            ) => owner.filter(|owner| !self.may_migrate(owner)),
            _ => None,
        };
        match other_owner {
            Some(owner) => format!("`{key}` is not yours to use: this row belongs to {owner}"),
            None => format!("`{key}` does not apply here; `?` lists the keys that do"),
        }
    }

    /// Returns the request that makes a change to the selected row, and its hint.
    pub(super) fn request_for(&self, change: Change) -> Option<(Request, &'static str)> {
        Some(match change {
            Change::Home => {
                let process = self.movable_process()?;
                let mut processes = self.job_processes().into_iter().chain([process]);
                let request = match self.selected_job() {
                    Some(job) => Request::MoveJob { job, node: "home".to_owned() },
                    None => Request::Home { process: process.id() },
                };
                processes.any(|process| process.at != process.home).then_some((request, "home"))?
            }
            Change::JoinPeer => {
                let Subject::Flow(flow) = self.subject() else { return None };
                let (process, peer) = (self.movable_process()?, flow.peer.as_ref()?);
                // The peer may have migrated since the flows were sampled.
                let at = self.data.process(&peer.home, peer.pid).map_or(&peer.at, |peer| &peer.at);
                let node = Some(at.clone()).filter(|node| *node != process.at)?;
                (Request::Move { process: process.id(), node }, "move next to peer")
            }
            Change::Pin => {
                let process = self.movable_process().and(self.selected_process())?;
                let is_pinned =
                    |process: &Process| process.lineage.as_ref().is_some_and(|details| details.pinned);
                let of_job = self.job_processes();
                match self.selected_job().filter(|_| of_job.iter().copied().any(is_pinned)) {
                    Some(job) => {
                        let processes = of_job.into_iter().map(Process::id).collect();
                        (Request::UnpinJob { job, processes }, "unpin")
                    }
                    // A pin applies to the whole run or job of the process.
                    None => {
                        let pins = !is_pinned(process);
                        (Request::Pin { process: process.id(), pins }, if pins { "pin" } else { "unpin" })
                    }
                }
            }
            Change::Drain => {
                let node = self.administrable_node()?;
                let drains = node.closed != Some(ClosedReason::Drained);
                (Request::Drain { node: node.name.clone(), drains }, if drains { "drain" } else { "undrain" })
            }
            Change::Block => {
                let node = self.administrable_node().filter(|node| node.name == self.data.view.node)?;
                let blocks = node.closed != Some(ClosedReason::Blocked);
                (Request::Block { node: node.name.clone(), blocks }, if blocks { "block" } else { "unblock" })
            }
            Change::Cancel => {
                let job = self.controllable_job().filter(|job| !has_ended(job))?;
                (Request::Cancel { job: job.id.clone() }, "cancel")
            }
            Change::Hold => {
                let job =
                    self.controllable_job().filter(|job| job_number(&job.id) == job.id && job.waiting > 0)?;
                if is_held(job) {
                    (Request::Resume { job: job.id.clone() }, "resume")
                } else {
                    (Request::Hold { job: job.id.clone() }, "hold")
                }
            }
            Change::Rerun => {
                let job =
                    self.controllable_job().filter(|job| has_failed(job) || job.state == "cancelled")?;
                // Not even root may run another user's job again.
                let is_own = self.data.viewer_may(|viewer| viewer.owns(&job.user));
                is_own.then(|| (Request::RerunFailed { job: job.id.clone() }, "rerun"))?
            }
        })
    }

    fn administrable_node(&self) -> Option<&Node> {
        let Subject::Node(index) = self.subject() else { return None };
        self.data.view.nodes.get(index).filter(|_| self.data.viewer_may(Viewer::is_root))
    }

    fn controllable_job(&self) -> Option<&JobRow> {
        let Subject::Job(job) = self.subject() else { return None };
        self.may_control(&job.user).then_some(job)
    }

    fn open_hint(&self) -> Option<&'static str> {
        Some(match self.subject() {
            Subject::Nothing => return None,
            Subject::Node(_) => "its processes",
            Subject::User(_) => "their jobs",
            Subject::Job(_) if self.focus == Pane::ActiveJobs => "go to it",
            Subject::Job(job) if job.array.is_some() => "tasks",
            Subject::Job(_) if self.readable_log().is_some() => "whole log",
            Subject::Job(_) | Subject::Process(_) => "details",
            Subject::Flow(_) | Subject::Event(_) if self.destination().is_some() => "go to it",
            Subject::Flow(_) | Subject::Event(_) => "details",
            Subject::FoldedEvents => "unfold",
        })
    }
}
