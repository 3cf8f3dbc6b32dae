//! Reports refused calls and kills by the guest machine to home.

use std::time::{Duration, Instant};

use ipc_home::guest::GuestFamily;
use migration::arrive::cgroups::FamilyCgroups;

use super::home_link::HomeLink;
use crate::messages::{GuestKill, ToHome};

/// The refused system calls and the kill that have been reported to home so far.
#[derive(Default)]
pub(super) struct CountsSentHome {
    refused_calls: u64,
    refused_calls_sent_at: Option<Instant>,
    has_sent_kill: bool,
}

impl CountsSentHome {
    /// Reports refused calls, rate-limited. Returns the time until the next report if one is pending.
    pub(super) fn send_refused_calls(&mut self, guest: &GuestFamily, home: &HomeLink) -> Option<Duration> {
        let total = guest.bodies.uplink.refused_calls().values().sum();
        if total == self.refused_calls {
            return None;
        }
        let remaining =
            self.refused_calls_sent_at.map(|at| REFUSED_CALLS_INTERVAL.saturating_sub(at.elapsed()));
        if remaining.is_some_and(|remaining| !remaining.is_zero()) {
            return remaining;
        }
        (self.refused_calls, self.refused_calls_sent_at) = (total, Some(Instant::now()));
        home.send(ToHome::Refused(refused_calls(guest)));
        None
    }

    /// Reports once that the guest machine has ended the family, if it has.
    pub(super) fn send_kill(&mut self, guest: &GuestFamily, cgroups: &FamilyCgroups, home: &HomeLink) {
        let Some(signal) = guest.signals.fatal_foreign_signal().filter(|_| !self.has_sent_kill) else {
            return;
        };
        self.has_sent_kill = true;
        let kill = if cgroups.oom_kills() > 0 { GuestKill::OutOfMemory } else { GuestKill::Signal(signal) };
        tracing::warn!(?kill, "this machine has ended the family");
        home.send(ToHome::Killed(kill));
    }
}

/// Returns the name and count of each system call that has been refused.
pub(super) fn refused_calls(guest: &GuestFamily) -> Vec<(String, u64)> {
    guest.bodies.uplink.refused_calls().iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
}

/// Minimum interval between reports of refused calls.
const REFUSED_CALLS_INTERVAL: Duration = Duration::from_millis(500);
