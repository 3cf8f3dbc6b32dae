//! A program that is away needs home for what nobody else can do for it: its family is brought home, and stays for a while.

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

/// Why a confined family does not come home.
pub(super) const CONFINED: &str = "it is confined, and at home nothing would hold what comes back";

/// Why a family has to come home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Only home can do or provide this.
    Need(Text),
    /// The family splits, and this process is about to fork a pool of workers.
    Fork(u32),
}

/// What the family wants to come home for, and how that went before.
#[derive(Debug, Default)]
pub(super) struct Summons {
    /// A thread may wait for it.
    cause: Option<Cause>,
    /// The epoch that began with the last return of this kind.
    returned_in: Option<Epoch>,
    /// It is being brought home for that.
    pub(super) is_followed: bool,
    /// After a return that failed: when to try again, and how long that is from then.
    again: Option<(Instant, Duration)>,
}

impl Summons {
    /// Whether it waits to be followed.
    pub(super) fn is_there(&self) -> bool {
        self.cause.is_some()
    }

    /// Whether the last attempt to follow one has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.again.is_some()
    }

    /// Records a cause, unless a failed return is not yet due again. A fork does not replace a need, which must be reported.
    fn add(&mut self, cause: Cause, now: Instant) {
        let is_due = self.again.is_none_or(|(due, _)| due <= now);
        if is_due && (self.cause.is_none() || matches!(cause, Cause::Need(_))) {
            self.cause = Some(cause);
        }
    }

    /// When to try again.
    fn failed(&mut self, now: Instant) -> Instant {
        let pause = self.again.map_or(AGAIN_AFTER, |(_, pause)| (pause * 2).min(AGAIN_AFTER_MAX));
        self.again = Some((now + pause, pause));
        now + pause
    }
}

impl HomeWarden {
    /// Whether the family comes home when it asks for that. At home nothing would hold one that is confined.
    pub(super) fn takes_back(&self) -> bool {
        match &self.deputy {
            Some(deputy) => !Deputy::is_confined(deputy),
            None => matches!(self.bounds_at_home(), Ok(None)),
        }
    }

    /// The guest warden of this number says that the family needs home.
    pub(super) fn summoned(&mut self, number: u64, what: Text) {
        if self.present().is_some_and(|guest| guest.number == number) {
            self.summon(what);
        }
    }

    /// The family is to be brought home for this. After a return that failed it says so again at once, but that has its time.
    pub(super) fn summon(&mut self, what: Text) {
        self.summon_for(Cause::Need(what));
    }

    /// The same for any cause. A confined family stays where it is.
    pub(super) fn summon_for(&mut self, cause: Cause) {
        if self.takes_back() {
            self.summons.add(cause, Instant::now());
        }
    }

    /// Brings the family home, where its thread makes the call.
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
                tracing::warn!(%what, reason, "the family needs home, and cannot come yet");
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
            tracing::warn!(%error, "nobody will know why the program came home");
        }
    }

    /// Why a program stays that came home by itself a while ago.
    pub(super) fn stays(&self) -> Option<String> {
        stays::reason(self.wardens(), self.pid)
    }

    /// Whether the family's last return was not requested by an agent.
    pub(super) fn has_come_by_itself(&self) -> bool {
        self.summons.returned_in == Some(self.residence().epoch()) || self.stays().is_some()
    }

    /// The directory with the files of this node's wardens.
    fn wardens(&self) -> &Path {
        self.settings.control.parent().unwrap_or(Path::new("/"))
    }
}

/// After the first return that failed; each time twice as long.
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
