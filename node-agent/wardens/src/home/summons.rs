//! Automatic recall: when a migrated program needs something that only works at home, its family is brought home and
//! stays for a cooldown.

use std::path::Path;
use std::time::Duration;

use ipc_home::deputy::Deputy;
use machine::config::CAME_HOME_FILE;
use migration::procfs;
use tokio::time::{Instant, sleep_until};
use transport::Epoch;
use transport::text::Text;

use super::events::Event;
use super::{HomeWarden, stays};
use crate::common::write_whole;
use crate::control::fork_reason;

/// Error for an attempt to bring a confined family home.
pub(super) const CONFINED: &str = "it is confined, and code returning from the guest would run unconfined on the home node";

/// The reason why a family must come home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The family needs this operation or resource, which is only available at home.
    Need(Text),
    /// The family splits, and this process is about to fork a pool of workers.
    Fork(u32),
}

/// The state of automatic recalls: the pending cause and the outcome of earlier attempts.
#[derive(Debug, Default)]
pub(super) struct Summons {
    /// The cause of the pending recall. A thread may be blocked on it.
    cause: Option<Cause>,
    /// The epoch that began with the last automatic recall.
    returned_in: Option<Epoch>,
    /// Whether an automatic recall is in progress.
    pub(super) is_followed: bool,
    /// After a failed recall, the time of the next attempt and the current backoff.
    again: Option<(Instant, Duration)>,
}

impl Summons {
    /// Returns whether a recall is pending.
    pub(super) fn is_there(&self) -> bool {
        self.cause.is_some()
    }

    /// Returns whether the last recall attempt failed.
    pub(super) fn has_failed(&self) -> bool {
        self.again.is_some()
    }

    /// Records a cause, unless a failed recall is still backing off. A fork does not replace a need, which must be
    /// reported.
    fn add(&mut self, cause: Cause, now: Instant) {
        let is_due = self.again.is_none_or(|(due, _)| due <= now);
        if is_due && (self.cause.is_none() || matches!(cause, Cause::Need(_))) {
            self.cause = Some(cause);
        }
    }

    /// Records a failed attempt and returns the time of the next one.
    fn failed(&mut self, now: Instant) -> Instant {
        let pause = self.again.map_or(AGAIN_AFTER, |(_, pause)| (pause * 2).min(AGAIN_AFTER_MAX));
        self.again = Some((now + pause, pause));
        now + pause
    }
}

impl HomeWarden {
    /// Returns whether the family may come home on its own request. A confined family may not, because nothing would
    /// confine it at home.
    pub(super) fn takes_back(&self) -> bool {
        match &self.deputy {
            Some(deputy) => !Deputy::is_confined(deputy),
            None => matches!(self.bounds_at_home(), Ok(None)),
        }
    }

    /// Handles a recall request from the guest warden with this number.
    pub(super) fn summoned(&mut self, number: u64, what: Text) {
        if self.present().is_some_and(|guest| guest.number == number) {
            self.summon(what);
        }
    }

    /// Requests a recall for this reason. After a failed recall the guest repeats its request at once, which the
    /// backoff ignores.
    pub(super) fn summon(&mut self, what: Text) {
        self.summon_for(Cause::Need(what));
    }

    /// Requests a recall for any cause. A confined family stays where it is.
    pub(super) fn summon_for(&mut self, cause: Cause) {
        if self.takes_back() {
            self.summons.add(cause, Instant::now());
        }
    }

    /// Performs the pending recall, so that the blocked thread can make its call at home.
    pub(super) async fn follow_summons(&mut self) {
        let Some(cause) = self.summons.cause.take() else { return };
        let (what, staying) = match &cause {
            Cause::Need(what) => (what.to_string(), self.pid),
            Cause::Fork(parent) => (fork_reason(*parent), *parent),
        };
        if self.is_away() {
            self.summons.is_followed = true;
            let returned = self.relocate(None).await;
            self.summons.is_followed = false;
            if let Err(reason) = returned {
                tracing::warn!(%what, reason, "the family needs to return home, but the migration failed; will retry");
                let (due, events) = (self.summons.failed(Instant::now()), self.events.clone());
                tokio::task::spawn_local(async move {
                    sleep_until(due).await;
                    drop(events.send(Event::Summons(cause)));
                });
                return;
            }
        }
        self.summons = Summons { returned_in: Some(self.residence().epoch()), ..Summons::default() };
        let command = procfs::command(self.pid).unwrap_or_default();
        let report = self.settings.control.with_extension(CAME_HOME_FILE);
        let written = write_whole(&report, format!("{command}\n{what}"))
            .and_then(|()| stays::begin(self.wardens(), staying, &what));
        if let Err(error) = written {
            tracing::warn!(%error, "cannot record why the program came home");
        }
    }

    /// Returns why the program cannot leave yet, if it recently came home by itself.
    pub(super) fn stays(&self) -> Option<String> {
        stays::reason(self.wardens(), self.pid)
    }

    /// Returns whether the family's last return was automatic rather than requested by an agent.
    pub(super) fn has_come_by_itself(&self) -> bool {
        self.summons.returned_in == Some(self.residence().epoch()) || self.stays().is_some()
    }

    /// Returns the directory with the files of this node's wardens.
    fn wardens(&self) -> &Path {
        self.settings.control.parent().unwrap_or(Path::new("/"))
    }
}

/// Initial backoff after a failed recall. It doubles with each failure.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
const AGAIN_AFTER_MAX: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_need_takes_precedence_over_a_fork() {
        let (need, now) = (Cause::Need("shmget".into()), Instant::now());
        for causes in [[need.clone(), Cause::Fork(7)], [Cause::Fork(7), need.clone()]] {
            let mut summons = Summons::default();
            causes.into_iter().for_each(|cause| summons.add(cause, now));
            assert_eq!(summons.cause.as_ref(), Some(&need));
        }
    }
}
