//! Builds the status reports and failure messages for the agent.

use std::collections::BTreeSet;

use machine::pid::LocalPid;
use machine::procfs;

use super::{HomeWarden, MoveError};
use crate::control::{FromWarden, ProcessStatus, WardenRole, WardenStatus};
use crate::describe;

impl HomeWarden {
    /// Builds the reply for a failed request.
    pub(super) fn failure_reply(&self, error: MoveError) -> FromWarden {
        if matches!(error, MoveError::WallClockSkew(_) | MoveError::UnsuitableGuest(_)) {
            return FromWarden::Refused(vec![error.into_reason()]);
        }
        let pid = self.family.representative_pid();
        // If the body is lost, the deputies at home are about to exit.
        let still_runs = describe_exit(pid).is_none() && !self.handoff.placement().is_lost();
        FromWarden::Failed {
            still_runs,
            code: error.code(),
            is_obstacle: still_runs && error.is_lasting_obstacle(),
            reason: explain_failure(pid, describe(error)).into(),
        }
    }

    pub(super) fn status(&self) -> FromWarden {
        let home_name = &self.context.settings.node_name;
        let pids: BTreeSet<_> =
            self.family.pids().into_iter().chain(self.execs.members_in_flight()).collect();
        let mut refused_calls = self.guests.refused_calls.total();
        let denied_at_home = self.family.deputy.iter().flat_map(|deputy| deputy.policy.denied_calls());
        refused_calls.extend(denied_at_home.map(|(name, count)| (name.to_owned(), count)));
        let file_cache_off =
            self.current_guest().and_then(|guest| guest.file_promises.why_off(self.family.deputy.as_ref()));
        let awaited_guest = self.current_guest().filter(|_| self.family.replay.is_none());
        FromWarden::Status(WardenStatus {
            pid: std::process::id(),
            key: self.context.key.hash(),
            role: WardenRole::Home,
            process: self.context.first_process,
            home_name: home_name.clone(),
            at: self.current_guest().map_or(home_name, |guest| &guest.node).clone(),
            epoch: self.handoff.epoch_of_stay(),
            moving: self.current_move.is_migrating(),
            recovery: self.recovery.status(),
            processes: pids.into_iter().map(process_status).collect(),
            calls: self.family.executed_calls(),
            call_bytes: self.calls.forwarded_bytes,
            effects: self.family.effectful_calls().saturating_sub(self.family.effectful_calls_at_move),
            refused_calls,
            frequent_calls: self
                .family
                .deputy
                .iter()
                .flat_map(|deputy| deputy.counts.most_frequent())
                .collect(),
            remote_access_percent: self.latest_trips.percent(),
            cached_calls: self.calls.cached_calls,
            file_cache_off_code: file_cache_off.as_ref().map(|reason| reason.code),
            file_cache_off: file_cache_off.map(|reason| String::from(reason).into()),
            is_in_contact: self.current_guest().map(|guest| guest.link.is_in_contact()),
            guest_silence: awaited_guest.and_then(|guest| guest.silence(&self.recovery)),
            home_shared: self
                .family
                .deputy
                .iter()
                .flat_map(|deputy| deputy.processes.remote_access_counts())
                .collect(),
        })
    }
}

fn process_status(pid: LocalPid) -> ProcessStatus {
    let command = procfs::command(pid).unwrap_or_default();
    let threads = procfs::threads(pid).map_or(0, |threads| u32::try_from(threads.len()).unwrap_or(u32::MAX));
    ProcessStatus { pid: pid.get(), local_pid: pid.get(), command, threads }
}

/// Returns the reason to report for a failed step. If the program has exited, that is the likely cause.
pub(super) fn explain_failure(pid: LocalPid, reason: String) -> String {
    describe_exit(pid).map_or(reason, |how| format!("process {pid} {how} while it was being moved"))
}

/// Describes how a process exited, or returns `None` if it is still alive.
pub(super) fn describe_exit(pid: LocalPid) -> Option<String> {
    let Ok(state) = procfs::state_letter(&pid.to_string()) else { return Some("ended".to_owned()) };
    if !matches!(state, 'Z' | 'X') {
        // A process has freed its memory, and fails ptrace requests, well before it is a zombie.
        return procfs::has_exited(pid).then(|| "ended".to_owned());
    }
    let status = procfs::stat_field(pid, EXIT_STATUS_FIELD).unwrap_or(0);
    Some(match status & 0x7f {
        0 => format!("ended (exit {})", status >> 8 & 0xff),
        signal => format!("ended (signal {signal})"),
    })
}

/// Number of the `exit_code` field in `/proc/PID/stat`, as in proc(5).
const EXIT_STATUS_FIELD: usize = 52;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_program_replaces_the_error_that_it_causes() {
        // No process has this number.
        let gone = u32::MAX;
        assert_eq!(
            explain_failure(LocalPid::new(gone), "ENOENT".into()),
            format!("process {gone} ended while it was being moved")
        );
        assert_eq!(explain_failure(LocalPid::own(), "ENOENT".into()), "ENOENT");
    }
}
