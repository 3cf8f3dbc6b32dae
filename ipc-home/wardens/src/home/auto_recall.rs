//! Automatic recall: when a migrated program needs something that only works at home, its family is brought home and
//! stays for a cooldown.

use std::path::Path;
use std::time::Duration;

use ipc_home::deputy::Deputy;
use machine::config::CAME_HOME_FILE;
use machine::procfs;
use tokio::time::{Instant, sleep_until};
use transport::Epoch;
use transport::text::Text;

use super::events::Event;
use super::{HomeWarden, cooldown};
use crate::common::write_atomically;
use crate::control::Homecoming;
pub(super) use crate::control::RecallCause;

/// Error for an attempt to bring a confined family home.
pub(super) const CONFINED: &str =
    "it is confined, and code returning from the guest would run unconfined on the home node";

/// The state of automatic recalls: the pending cause and the outcome of earlier attempts.
#[derive(Debug, Default)]
pub(super) struct AutoRecall {
    /// The cause of the pending recall. A thread may be blocked on it.
    cause: Option<RecallCause>,
    /// The epoch that began with the last automatic recall.
    returned_in: Option<Epoch>,
    /// Whether an automatic recall is in progress.
    pub(super) is_in_progress: bool,
    /// After a failed recall, the time of the next attempt and the current backoff.
    retry: Option<(Instant, Duration)>,
}

impl AutoRecall {
    /// Returns whether a recall is pending.
    pub(super) fn is_pending(&self) -> bool {
        self.cause.is_some()
    }

    /// Returns whether the last recall attempt failed.
    pub(super) fn has_failed(&self) -> bool {
        self.retry.is_some()
    }

    /// Records a cause, unless a failed recall is still backing off. A fork does not replace a need, which must be
    /// reported.
    fn add(&mut self, cause: RecallCause, now: Instant) {
        let is_due = self.retry.is_none_or(|(due, _)| due <= now);
        if is_due && (self.cause.is_none() || matches!(cause, RecallCause::Need(_))) {
            self.cause = Some(cause);
        }
    }

    /// Records a failed attempt and returns the time of the next one.
    fn record_failure(&mut self, now: Instant) -> Instant {
        let backoff =
            self.retry.map_or(RETRY_BACKOFF_MIN, |(_, backoff)| (backoff * 2).min(RETRY_BACKOFF_MAX));
        self.retry = Some((now + backoff, backoff));
        now + backoff
    }
}

impl HomeWarden {
    /// Returns whether the family may come home on its own request. A confined family may not, because nothing would
    /// confine it at home.
    pub(super) fn accepts_recall(&self) -> bool {
        match &self.deputy {
            Some(deputy) => !Deputy::is_confined(deputy),
            None => matches!(self.bounds_at_home(), Ok(None)),
        }
    }

    /// Handles a recall request from the guest warden with this number.
    pub(super) fn on_recall_request(&mut self, number: u64, what: Text) {
        if self.current_guest().is_some_and(|guest| guest.number == number) {
            self.request_recall(what);
        }
    }

    /// Requests a recall for this reason. After a failed recall the guest repeats its request at once, which the
    /// backoff ignores.
    pub(super) fn request_recall(&mut self, what: Text) {
        self.request_recall_for(RecallCause::Need(what));
    }

    /// Requests a recall for any cause. A confined family stays where it is.
    pub(super) fn request_recall_for(&mut self, cause: RecallCause) {
        if self.accepts_recall() {
            self.auto_recall.add(cause, Instant::now());
        }
    }

    /// Performs the pending recall, so that the blocked thread can make its call at home.
    pub(super) async fn perform_recall(&mut self) {
        let Some(cause) = self.auto_recall.cause.take() else { return };
        let (what, cooldown_pid) = match &cause {
            RecallCause::Need(what) => (what.to_string(), self.pid),
            RecallCause::Fork(parent) => (cause.to_string(), *parent),
        };
        if self.is_away() {
            self.auto_recall.is_in_progress = true;
            let returned = self.relocate(None).await;
            self.auto_recall.is_in_progress = false;
            if let Err(reason) = returned {
                tracing::warn!(%what, reason, "the family needs to return home, but the migration failed; will retry");
                let (due, events) = (self.auto_recall.record_failure(Instant::now()), self.events.clone());
                tokio::task::spawn_local(async move {
                    sleep_until(due).await;
                    drop(events.send(Event::RetryRecall(cause)));
                });
                return;
            }
        }
        self.auto_recall =
            AutoRecall { returned_in: Some(self.placement().epoch()), ..AutoRecall::default() };
        let command = procfs::command(self.pid).unwrap_or_default();
        let report = self.settings.control.with_extension(CAME_HOME_FILE);
        let written = write_atomically(&report, Homecoming { command, cause }.encode())
            .and_then(|()| cooldown::begin(self.wardens_dir(), cooldown_pid, &what));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot record why the program came home");
        }
    }

    /// Returns why the program cannot leave yet, if it recently came home by itself.
    pub(super) fn cooldown_reason(&self) -> Option<String> {
        cooldown::reason(self.wardens_dir(), self.pid)
    }

    /// Returns whether the family's last return was automatic rather than requested by an agent.
    pub(super) fn was_auto_recalled(&self) -> bool {
        self.auto_recall.returned_in == Some(self.placement().epoch()) || self.cooldown_reason().is_some()
    }

    /// Returns the directory with the files of this node's wardens.
    fn wardens_dir(&self) -> &Path {
        self.settings.control.parent().unwrap_or(Path::new("/"))
    }
}

/// Initial backoff after a failed recall. It doubles with each failure.
const RETRY_BACKOFF_MIN: Duration = Duration::from_secs(1);
const RETRY_BACKOFF_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_need_takes_precedence_over_a_fork() {
        let (need, now) = (RecallCause::Need("shmget".into()), Instant::now());
        for causes in [[need.clone(), RecallCause::Fork(7)], [RecallCause::Fork(7), need.clone()]] {
            let mut recall = AutoRecall::default();
            causes.into_iter().for_each(|cause| recall.add(cause, now));
            assert_eq!(recall.cause.as_ref(), Some(&need));
        }
    }
}
