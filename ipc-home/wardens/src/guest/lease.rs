//! Enforces the lease when home is unreachable. The family keeps running for 80 % of its lease, is then paused, and
//! resumes when home responds. When the lease expires, the family is killed. While one of its threads waits for home in
//! a call that cannot be continued on another node, such as fork, the other threads are not paused.
//!
//! A family that has never run here is discarded sooner, because its valid body is still elsewhere. (The exception is
//! when its previous guest also died, between home's commit and a start request that was lost on the broken link.)
//!
//! The lease does not decide which body is valid: home executes only the calls that reach it, and never runs a second
//! body. It only saves the guest from useless computation.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use handoff::decide::{ExitReason, GuestEvent};
use machine::config::HOME_UNREACHABLE_FILE;

use super::{GuestWarden, Stage};
use crate::common::follow_address;
use crate::messages::ToHome;

impl GuestWarden {
    /// Handles loss and recovery of the link to home.
    pub(super) fn on_contact(&mut self) {
        if let Some(link) = &self.link {
            self.decide(GuestEvent::Silent(link.silence(), link.lease), None);
        }
    }

    /// Pings home, after rebinding the sockets if this node's address has changed.
    pub(super) fn ping_home(&mut self) {
        if follow_address(&self.endpoint)
            && let Stage::Building(family) | Stage::Active(family) = &self.stage
        {
            family.bulk.follow_address();
        }
        self.control.send(ToHome::Ping, Bytes::new());
    }

    /// Resumes a family that was paused because home was unreachable.
    pub(super) fn unpause(&mut self) {
        tracing::info!("the home node is reachable again; resuming the family");
        if let Stage::Active(family) = &mut self.stage {
            family.guest.thaw();
        }
    }

    /// Pauses the family if home is unreachable and the family can be frozen now.
    pub(super) fn pause_if_due(&mut self) {
        let Stage::Active(family) = &self.stage else { return };
        if !self.decisions.is_pause_due() || family.guest.is_freezing() || family.guest.is_busy() {
            return;
        }
        match self.freeze(false) {
            Ok(()) => self.decide(GuestEvent::Paused, None),
            Err(reason) => {
                tracing::warn!(%reason, "cannot pause the family");
                self.resume();
            }
        }
    }
}

/// Writes a marker file that tells the agent that the lease expired. Otherwise the leftover socket would look like a
/// killed warden.
pub(super) fn write_lease_expired_marker(control: &Path) {
    let marker = control.with_extension(HOME_UNREACHABLE_FILE);
    if let Err(error) = std::fs::write(&marker, "") {
        tracing::warn!(path = %marker.display(), %error, "cannot write the lease expiry marker; the agent will report a wrong cause for this family's exit");
    }
}

/// Returns the exit reason for the log and the agent, or `None` if home requested the exit.
pub(super) fn exit_message(end: ExitReason) -> Option<&'static str> {
    match end {
        ExitReason::Discarded => None,
        ExitReason::LeaseExpired => Some(LEASE_EXPIRED),
        ExitReason::Abandoned => {
            Some("the home node is unreachable, and the family had not started on this guest yet")
        }
        ExitReason::Orphaned => Some("the connection to the home warden was closed"),
    }
}

pub(super) const LEASE_EXPIRED: &str = "the lease expired: the home node has not responded";

/// An upper bound that is longer than any lease.
pub(super) const LEASE_MAX: Duration = Duration::from_secs(7 * 86_400);
