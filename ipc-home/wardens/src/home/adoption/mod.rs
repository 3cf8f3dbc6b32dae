//! Keeps a family's wardens for a while after its last process, and decides whether it adopts further ones.
//!
//! An adopted process travels like a [newly executed program](super::exec).

mod meter;
mod request;

use std::time::Duration;

use handoff::adoption::AdoptionGate;
use ipc_home::deputy::Deputy;
use tokio::time::Instant;

use self::meter::AdoptionMeter;
pub(super) use self::request::AdoptionRequest;
use super::HomeWarden;
use super::schedule::NextAction;
use crate::control::{AdoptionOutcome, FromWarden};

/// The family's readiness to adopt, and the processes that it has adopted.
#[derive(Default)]
pub(super) struct Adoptions {
    pub(super) gate: AdoptionGate,
    pub(super) meter: AdoptionMeter,
    /// When the agent first asked the family to linger at this guest, unless it has withdrawn that.
    warm_since: Option<Instant>,
    /// When the last process exited, while the family waits for another.
    pub(super) vacant_since: Option<Instant>,
}

impl Adoptions {
    /// Ends the lingering and the measurements, because the family is about to leave its guest.
    pub(super) fn on_migration(&mut self, is_recall: bool) {
        self.warm_since = None;
        self.meter.end_all(if is_recall { AdoptionOutcome::Recalled } else { AdoptionOutcome::Inconclusive });
    }
}

impl HomeWarden {
    /// Serves [`ToWarden::Linger`](crate::control::ToWarden::Linger).
    pub(super) fn set_lingering(&mut self, lingers: bool) -> FromWarden {
        self.adoptions.warm_since = lingers.then(|| self.adoptions.warm_since.unwrap_or_else(Instant::now));
        if lingers && !self.is_warm() {
            return FromWarden::Refused(vec!["the family adopts no processes".into()]);
        }
        FromWarden::Status(self.status())
    }

    /// Returns whether the family runs at a guest and can adopt processes there.
    pub(super) fn is_warm(&mut self) -> bool {
        self.adoptions.warm_since.is_some_and(|since| since.elapsed() < WARM_TIME_MAX)
            && self.adoptions.gate.is_open()
            && !self.is_migrating()
            && !self.handoff_state.placement().is_lost()
            && !self.auto_recall.is_pending()
            && !self.auto_recall.has_failed()
            && !self.last_exit.has_begun
            && self.lost_sharer.is_none()
            && self.family.may_adopt()
    }

    /// Starts to linger if a warm family has no process left. From then on its loss concerns no run or job.
    pub(super) fn check_vacancy(&mut self) {
        let is_empty = self.family.deputy.as_ref().is_some_and(Deputy::is_empty)
            && self.execs.members_in_flight().next().is_none();
        if is_empty && self.adoptions.vacant_since.is_none() && self.is_warm() {
            self.adoptions.vacant_since = Some(Instant::now());
            self.family.record_sharers(&[]);
        }
    }

    /// Returns until when an empty family waits for another process, or `None` if the warden must exit.
    pub(super) fn linger_deadline(&mut self) -> Option<Instant> {
        let deadline = self.adoptions.vacant_since? + LINGER_TIME;
        (Instant::now() < deadline && self.agents.queued_requests.is_empty() && self.is_warm())
            .then_some(deadline)
    }

    /// Waits until an empty family is asked to adopt a process, or must end.
    pub(super) async fn linger(&mut self, deadline: Instant) {
        let is_over = |home: &mut HomeWarden| {
            home.next_action() != Some(NextAction::Exit) || home.linger_deadline().is_none()
        };
        self.run_until_deadline(deadline, |home| is_over(home).then_some(())).await;
    }
}

/// How long an empty family waits. Meanwhile it occupies UDP ports, and its held files keep their file systems busy.
const LINGER_TIME: Duration = Duration::from_secs(3);

/// How long a family adopts at one guest. Only a migration compares the nodes' wall clocks and checks the guest's limits.
const WARM_TIME_MAX: Duration = Duration::from_secs(600);
