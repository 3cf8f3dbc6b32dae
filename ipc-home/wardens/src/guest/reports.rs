//! Reports refused calls and OOM kills to home.

use std::time::{Duration, Instant};

use ipc_home::guest::Guest;
use migration::arrive::cgroups::FamilyCgroups;

use super::home_link::HomeLink;
use crate::messages::ToHome;

/// The counts of refused system calls and OOM kills that have been reported to home so far.
#[derive(Default)]
pub(super) struct CountsSentHome {
    refused_calls: u64,
    refused_calls_sent_at: Option<Instant>,
    oom_kills: u64,
}

impl CountsSentHome {
    /// Reports refused calls, rate-limited. Returns the time until the next report if one is pending.
    pub(super) fn send_refused_calls(&mut self, guest: &Guest, home: &HomeLink) -> Option<Duration> {
        let total = guest.refused_calls().values().sum();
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

    /// Returns whether there are OOM kills that have not been reported, and counts them as reported.
    pub(super) fn take_oom_kills(&mut self, cgroups: &FamilyCgroups) -> bool {
        let kills = cgroups.oom_kills();
        kills > std::mem::replace(&mut self.oom_kills, kills)
    }
}

/// Returns the name and count of each system call that has been refused.
pub(super) fn refused_calls(guest: &Guest) -> Vec<(String, u64)> {
    guest.refused_calls().iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
}

/// Minimum interval between reports of refused calls.
const REFUSED_CALLS_INTERVAL: Duration = Duration::from_millis(500);
