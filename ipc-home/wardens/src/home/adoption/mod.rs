//! Keeps a family's wardens for a while after its last process, and decides whether it adopts further ones.
//!
//! An adopted process travels like a [newly executed program](super::exec).

mod meter;
mod request;

use std::time::Duration;

use handoff::adoption::AdoptionGate;
use tokio::time::Instant;
use transport::Epoch;

use self::meter::AdoptionMeter;
pub(super) use self::request::AdoptionRequest;
use super::Family;
use crate::control::AdoptionOutcome;

/// The family's stay at its guest, as far as adoptions depend on it.
#[derive(Clone, Copy)]
pub(super) struct Stay {
    pub(super) epoch: Epoch,
    pub(super) is_in_contact: bool,
    /// Whether the family is migrating, exiting or lost, or needs to come home.
    pub(super) is_ending: bool,
}

/// The family's readiness to adopt, and the processes that it has adopted.
#[derive(Default)]
pub(super) struct Adoptions {
    pub(super) gate: AdoptionGate,
    pub(super) meter: AdoptionMeter,
    /// When the agent first asked the family to linger at this guest, unless it has withdrawn that.
    warm_since: Option<Instant>,
    /// When the last process exited, while the family waits for another.
    vacant_since: Option<Instant>,
    /// The requests that wait for the end of a recovery point.
    pub(super) deferred: Vec<AdoptionRequest>,
}

impl Adoptions {
    /// Ends the lingering and the measurements, because the family is about to leave its guest.
    pub(super) fn on_migration(&mut self, is_recall: bool) {
        self.warm_since = None;
        self.meter.end_all(if is_recall { AdoptionOutcome::Recalled } else { AdoptionOutcome::Inconclusive });
    }

    /// Serves [`ToWarden::Linger`](crate::control::ToWarden::Linger).
    pub(super) fn set_lingering(&mut self, lingers: bool) {
        self.warm_since = lingers.then(|| self.warm_since.unwrap_or_else(Instant::now));
    }

    /// Returns whether the family runs at a guest and can adopt processes there.
    pub(super) fn is_warm(&self, stay: Stay, family: &mut Family) -> bool {
        self.warm_since.is_some_and(|since| since.elapsed() < WARM_TIME_MAX)
            && self.gate.is_open()
            && !stay.is_ending
            && family.may_adopt()
    }

    /// Starts to linger if the family, which has no process left, is warm. From then on its loss concerns no run or job.
    pub(super) fn on_family_empty(&mut self, stay: Stay, family: &mut Family) {
        if !self.is_vacant() && self.is_warm(stay, family) {
            self.vacant_since = Some(Instant::now());
            family.record_sharers(&[]);
        }
    }

    pub(super) fn is_vacant(&self) -> bool {
        self.vacant_since.is_some()
    }

    pub(super) fn end_vacancy(&mut self) {
        self.vacant_since = None;
    }

    /// Returns until when an empty family waits for another process, or `None` if the warden must exit.
    pub(super) fn linger_deadline(&self, stay: Stay, family: &mut Family) -> Option<Instant> {
        let deadline = self.vacant_since? + LINGER_TIME;
        (Instant::now() < deadline && self.is_warm(stay, family)).then_some(deadline)
    }

    /// Answers a request whose process has been sent. After a failure the family adopts no more.
    pub(super) fn on_settled(&mut self, request: AdoptionRequest, is_adopted: bool, family: &mut Family) {
        if is_adopted {
            family.update_sharer_record();
            self.meter.start(request);
        } else {
            self.gate.close();
            request.end(AdoptionOutcome::FamilyClosed);
        }
    }
}

/// How long an empty family waits. Meanwhile it occupies UDP ports, and its held files keep their file systems busy.
const LINGER_TIME: Duration = Duration::from_secs(3);

/// How long a family adopts at one guest. Only a migration compares the nodes' wall clocks and checks the guest's limits.
const WARM_TIME_MAX: Duration = Duration::from_secs(600);
