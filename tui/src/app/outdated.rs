//! Keeps data that is no longer current from being shown as such, and from choosing the target of an action.
//!
//! A request names a process by its PID, which the kernel reuses. So it is sent only while the views keep confirming
//! that the process is the one that the user chose.

use std::collections::HashSet;
use std::time::Duration;

use protocol::view::{ProcessRef, View};

use super::App;
use super::dialog::Dialog;
use crate::data::flows::Flows;
use crate::data::log::Log;
use crate::request::Request;
use crate::tables::Pane;

/// Age at which flows that are no longer subscribed to are dropped.
const FLOWS_AGE_MAX: Duration = Duration::from_secs(10);

impl App {
    /// Replaces the view, and withdraws the open dialog if its process has ended or has another owner.
    pub(super) fn replace_view(&mut self, view: View) {
        let target = self.dialog.as_ref().and_then(Dialog::process).cloned();
        let owner = target.as_ref().and_then(|target| self.owner_of(target));
        if let Some(Dialog::Confirm { request: Request::UnpinJob { processes, .. }, .. }) = &mut self.dialog {
            // Workers come and go, which is no reason to withdraw the question about their job.
            let listed: HashSet<_> =
                view.processes.iter().map(|new| (&new.home, new.pid, &new.user)).collect();
            processes.retain(|process| {
                self.data.find(process).is_some_and(|old| listed.contains(&(&old.home, old.pid, &old.user)))
            });
        }
        self.data.set_view(view);
        if let Some(target) = target
            && (owner.is_none() || self.owner_of(&target) != owner)
        {
            let text =
                format!("Process {}/{} is no longer listed; nothing was done.", target.home, target.pid);
            self.dialog = Some(Dialog::Withdrawn { text });
        }
    }

    /// Drops the log and the flows once nothing refreshes them, so that a return to their screen does not show them.
    pub(super) fn drop_unsubscribed(&mut self) {
        let subscription = self.subscription();
        if subscription.log_of.as_ref() != Some(&self.data.log.tail.task) {
            self.data.log = Log::default();
        }
        let is_old = self.data.revisions.flows > 0 && self.since_start > self.flows_received + FLOWS_AGE_MAX;
        if is_old && !subscription.flows && self.paused.is_none() {
            (self.data.flows, self.data.revisions.flows) = (Flows::default(), 0);
            // The revisions start again, so these tables cannot tell from them that their rows are invalid.
            for pane in [Pane::BusyFlows, Pane::Flows, Pane::Traffic] {
                self.tables[pane as usize].change();
            }
        }
    }

    fn owner_of(&self, process: &ProcessRef) -> Option<String> {
        self.data.find(process).map(|process| process.user.clone())
    }
}

impl Dialog {
    /// Returns the process that the dialog offers to act on.
    fn process(&self) -> Option<&ProcessRef> {
        match self {
            Dialog::Confirm { request, .. } => request.process(),
            Dialog::Menu(menu) => menu
                .awaits
                .as_ref()
                .or_else(|| menu.items.iter().find_map(|item| item.request.as_ref().ok()?.process())),
            _ => None,
        }
    }
}
