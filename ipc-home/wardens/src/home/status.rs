//! Builds the status reports and failure messages for the agent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use ipc_home::deputy::{Deputy, RemoteAccessCount};
use machine::pid::LocalPid;
use machine::procfs;

use super::HomeWarden;
use super::error::MoveError;
use crate::bulk::TransferStats;
use crate::control::{FromWarden, HomeSharedUsage, MoveReport, ProcessStatus, WardenRole, WardenStatus};
use crate::describe;

impl HomeWarden {
    /// Builds the reply for a failed request.
    pub(super) fn failure_reply(&self, error: MoveError) -> FromWarden {
        let pid = self.family.representative_pid();
        // If the body is lost, the deputies at home are about to exit.
        let still_runs = describe_exit(pid).is_none() && !self.handoff_state.placement().is_lost();
        FromWarden::Failed {
            still_runs,
            is_obstacle: still_runs && error.is_lasting_obstacle(),
            reason: explain_failure(pid, describe(error)).into(),
        }
    }

    pub(super) fn status(&self) -> WardenStatus {
        let home_name = &self.context.settings.node_name;
        let pids: BTreeSet<_> =
            self.family.pids().into_iter().chain(self.execs.members_in_flight()).collect();
        WardenStatus {
            pid: std::process::id(),
            key: self.context.key.hash(),
            role: WardenRole::Home,
            process: self.context.first_process,
            home_name: home_name.clone(),
            at: self.current_guest().map_or(home_name, |guest| &guest.node).clone(),
            epoch: self.handoff_state.epoch_of_stay(),
            moving: self.is_migrating(),
            recovery: self.recovery.status(),
            processes: pids.into_iter().map(process_status).collect(),
            calls: self.family.deputy.as_ref().map_or(0, |deputy| deputy.counts.executed),
            call_bytes: self.calls.forwarded_bytes,
            effects: self.family.effectful_calls_since_move(),
            refused_calls: self.refused_calls(),
            remote_access_percent: self.latest_trips.percent(),
            cached_calls: self.calls.cached_calls,
            file_cache_off: self
                .current_guest()
                .and_then(|guest| guest.file_promises.why_off(self.family.deputy.as_ref()))
                .map(|reason| reason.as_str().into()),
            is_in_contact: self.current_guest().map(|guest| guest.link.is_in_contact()),
            guest_silence: self.guest_silence(),
            home_shared: self
                .family
                .deputy
                .iter()
                .flat_map(Deputy::remote_access_counts)
                .map(home_shared_usage)
                .collect(),
        }
    }

    /// Returns the calls refused by guests as unsupported, and those refused at home because the family is confined.
    fn refused_calls(&self) -> Vec<(String, u64)> {
        let at_home = self.family.deputy.iter().flat_map(|deputy| deputy.policy.denied_calls());
        let mut counts = self.guests.refused_calls.total();
        counts.extend(at_home.map(|(name, count)| (name.to_owned(), count)));
        counts
    }

    /// Builds the report of a completed migration to the node `guest`, or home if that is `None`.
    pub(super) fn move_report(
        &self,
        guest: Option<&str>,
        started: Instant,
        pause: Duration,
        sent: TransferStats,
    ) -> MoveReport {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        MoveReport {
            epoch: self.handoff_state.placement().epoch(),
            at: guest.unwrap_or(&self.context.settings.node_name).to_owned(),
            bytes_sent: sent.wire_bytes,
            bytes_resident: sent.raw_bytes,
            rounds: sent.rounds,
            dirty_rate: sent.dirty_rate,
            pause_us: micros(pause),
            total_us: micros(started.elapsed()),
            ..MoveReport::default()
        }
    }
}

fn home_shared_usage(
    RemoteAccessCount { pid, memory, accesses, bytes }: RemoteAccessCount,
) -> HomeSharedUsage {
    HomeSharedUsage { pid: pid.get(), memory, accesses, bytes }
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
