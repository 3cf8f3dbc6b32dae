//! Builds the offers, status reports and failure messages for the agent.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use ipc_home::confinement::ConfinementPolicy;
use ipc_home::deputy::Deputy;
use machine::procfs;
use migration::cpu::{CpuFeatures, Level};
use migration::leave::obstacles;
use migration::leave::sharers::Sharers;
use migration::travel::layout::{self, Side};
use rustix::process::{Pid, getpriority_process};
use transport::text::first_reasons;

use super::claims;
use super::footprint::Footprint;
use super::leave::common_level;
use super::{HomeWarden, mapped_files};
use crate::bulk::TransferStats;
use crate::common::describe;
use crate::confined;
use crate::control::{FromWarden, MoveReport, Needs, Offer, ProcessStatus, WardenRole, WardenStatus};

impl HomeWarden {
    pub(super) async fn offer(&mut self) -> FromWarden {
        let deadline = Instant::now() + VFORK_TIMEOUT;
        let mut needs = self.needs().await;
        while needs
            .as_ref()
            .is_err_and(|reasons| reasons.iter().all(|reason| obstacles::is_transient(reason)))
            && Instant::now() < deadline
        {
            tokio::time::sleep(VFORK_POLL_INTERVAL).await;
            needs = self.needs().await;
        }
        self.user = needs.as_ref().ok().map(|needs| needs.uid).or(self.user);
        match needs.and_then(|needs| self.timer_obstacle().map_or(Ok(needs), |reason| Err(vec![reason]))) {
            Ok(needs) => FromWarden::Offer(Offer {
                process: self.process,
                home_name: self.settings.node_name.clone(),
                command: procfs::command(self.pid).unwrap_or_default(),
                epoch: self.placement().highest_issued().next(),
                home_key: self.key.hash(),
                needs,
            }),
            Err(reasons) => FromWarden::Refused(first_reasons(reasons)),
        }
    }

    /// Returns the family's resource needs, or the reasons why it cannot migrate. No process is stopped for this.
    async fn needs(&mut self) -> Result<Needs, Vec<String>> {
        let unreadable = |error: std::io::Error| vec![explain(self.representative_pid(), describe(error))];
        let pid = self.representative_pid();
        let uid = procfs::user_of(pid).map_err(unreadable)?;
        let mut needs = Needs {
            memory_bytes: Footprint::read(pid).map_err(unreadable)?.total_bytes,
            processes: 1,
            threads: u32::try_from(procfs::threads(pid).map_err(unreadable)?.len()).unwrap_or(u32::MAX),
            uid,
            nice: nice(pid),
            cpu: self.cpu(),
        };
        needs.cpu.flags.push(transport::version::FAMILY_PROTOCOL_FLAG.to_owned());
        if let Some(deputy) = &self.deputy {
            needs.processes = u32::try_from(deputy.pids().count()).unwrap_or(u32::MAX);
            return Ok(needs);
        }
        let sharers = Sharers::for_process(pid).map_err(unreadable)?;
        claims::check(&sharers.pids).map_err(|busy| vec![busy.to_string()])?;
        let mut reasons = self.process_obstacles(pid).await.map_err(unreadable)?;
        reasons.extend(self.cooldown_reason());
        for other in sharers.pids.iter().copied().filter(|other| *other != pid) {
            let obstacles_found = match self.process_obstacles(other).await {
                Ok(obstacles_found) => obstacles_found,
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(unreadable(error)),
                // A process that has exited no longer shares anything.
                Err(_) => continue,
            };
            if !obstacles_found.is_empty() && self.is_exiting_sharer(other) {
                continue;
            }
            reasons.extend(obstacles_found.iter().map(|reason| self.sharer_reason(other, reason)));
            needs.processes += 1;
            needs.threads +=
                procfs::threads(other).map_or(0, |threads| u32::try_from(threads.len()).unwrap_or(0));
            needs.memory_bytes += Footprint::read(other).unwrap_or_default().total_bytes;
        }
        if sharers.shares_memory() {
            reasons.extend(sharers.obstacles());
            // Each process's footprint includes the shared pages that it touched, so count those only once.
            let counted: u64 =
                sharers.pids.iter().map(|pid| Footprint::read(*pid).unwrap_or_default().shared_bytes).sum();
            needs.memory_bytes = needs.memory_bytes.saturating_sub(counted) + sharers.shared_bytes();
        }
        if !reasons.is_empty() {
            // The tracer or userfaultfd that was found may belong to a migration that has started in the meantime.
            claims::check(&sharers.pids).map_err(|busy| vec![busy.to_string()])?;
        }
        self.sharers = sharers;
        if reasons.is_empty() { Ok(needs) } else { Err(reasons) }
    }

    /// Returns the reasons why one process cannot leave home.
    async fn process_obstacles(&self, pid: u32) -> io::Result<Vec<String>> {
        // Inspect on another thread, so that progress reports to the agent continue for a large family.
        let inspection = tokio::task::spawn_blocking(move || inspect_obstacles(pid));
        let mut reasons = tokio::time::timeout(INSPECTION_TIMEOUT, inspection).await???;
        if let Some(bounds) = self.bounds_at_home()? {
            reasons.extend(bounds.migration_blockers(pid)?);
            reasons.extend(super::shared_opens::confined_obstacle(pid)?);
        }
        reasons.extend(self.differences(pid)?);
        Ok(reasons)
    }

    /// Returns the reasons why a process cannot be in the same family as the first process.
    pub(super) fn differences(&self, pid: u32) -> io::Result<Vec<String>> {
        let (mut reasons, wardens_dir) =
            (Vec::new(), self.settings.control.parent().unwrap_or(Path::new("/")));
        if pid != self.pid {
            if procfs::user_of(pid)? != procfs::user_of(self.pid)? {
                reasons.push("it belongs to another user".to_owned());
            }
            if confined::bounds(wardens_dir, pid)? != self.bounds_at_home()? {
                reasons.push("it has different confinement settings".to_owned());
            }
        }
        Ok(reasons)
    }

    /// Formats a reason why a process cannot leave, naming the process if it is not the first.
    pub(super) fn sharer_reason(&self, pid: u32, reason: &str) -> String {
        if pid == self.pid {
            return reason.to_owned();
        }
        let name = procfs::command(pid).unwrap_or_default();
        format!("it shares memory with process {pid} ({name}), which cannot leave: {reason}")
    }

    /// Returns the process that represents the family: the first one, or another if the first has exited.
    fn representative_pid(&self) -> u32 {
        let pids = || self.deputy.iter().flat_map(Deputy::pids);
        pids().find(|pid| *pid == self.pid).or_else(|| pids().next()).unwrap_or(self.pid)
    }

    /// Returns all processes of the family. At home, these are the processes that would leave together.
    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.deputy {
            Some(deputy) => deputy.pids().collect(),
            None if self.sharers.pids.is_empty() => vec![self.pid],
            None => self.sharers.pids.clone(),
        }
    }

    /// Returns the number of calls with lasting side effects since the last migration.
    fn side_effect_count(&self) -> u64 {
        self.deputy
            .as_ref()
            .map_or(0, |deputy| deputy.side_effect_calls().saturating_sub(self.effects_before))
    }

    /// Returns the CPU features that the family needs: those of its CPU level, or else all that home has.
    fn cpu(&self) -> CpuFeatures {
        let all = migration::cpu::CpuFeatures::detect().only_listed_in_cpuinfo();
        if let Some(level) = self.level() { level.restrict(all) } else { all }
    }

    /// Returns the CPU level that the program was started with.
    fn level(&self) -> Option<Level> {
        // If the level is unknown, the program needs all of home's features.
        if self.deputy.is_some() { self.level } else { common_level(&self.pids()).unwrap_or_default() }
    }

    /// Returns the restrictions that the program was started with, if it is confined.
    pub(super) fn bounds_at_home(&self) -> io::Result<Option<ConfinementPolicy>> {
        confined::bounds(self.settings.control.parent().unwrap_or(Path::new("/")), self.pid)
    }

    /// Builds the reply for a failed request.
    pub(super) fn failure(&self, reason: String) -> FromWarden {
        // If the body is lost, the deputies at home are about to exit.
        let still_runs = describe_exit(self.representative_pid()).is_none() && !self.placement().is_lost();
        FromWarden::Failed { still_runs, reason: explain(self.representative_pid(), reason).into() }
    }

    pub(super) fn report(
        &self,
        at: &str,
        started: Instant,
        pause: Duration,
        sent: TransferStats,
    ) -> MoveReport {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        MoveReport {
            epoch: self.placement().epoch(),
            at: at.to_owned(),
            bytes_sent: sent.wire_bytes,
            bytes_resident: sent.raw_bytes,
            rounds: sent.rounds,
            dirty_rate: sent.dirty_rate,
            pause_us: micros(pause),
            total_us: micros(started.elapsed()),
        }
    }

    pub(super) fn status(&self) -> WardenStatus {
        let pids = self.pids();
        WardenStatus {
            pid: std::process::id(),
            key: self.key.hash(),
            role: WardenRole::Home,
            process: self.process,
            home_name: self.settings.node_name.clone(),
            at: self
                .current_guest()
                .map_or_else(|| self.settings.node_name.clone(), |guest| guest.node.clone()),
            epoch: self.placement().epoch(),
            moving: self.current_move.is_some(),
            processes: pids
                .into_iter()
                .map(|pid| ProcessStatus {
                    pid,
                    local_pid: pid,
                    command: procfs::command(pid).unwrap_or_default(),
                    threads: procfs::threads(pid)
                        .map_or(0, |threads| u32::try_from(threads.len()).unwrap_or(u32::MAX)),
                })
                .collect(),
            calls: self.deputy.as_ref().map_or(0, Deputy::calls),
            call_bytes: self.call_bytes,
            effects: self.side_effect_count(),
            refused_calls: self.refused_calls(),
        }
    }
}

impl HomeWarden {
    /// Returns the calls refused by guests as unsupported, and those refused at home because the family is confined.
    fn refused_calls(&self) -> Vec<(String, u64)> {
        let here = self.deputy.iter().flat_map(Deputy::refused);
        self.refused.total().into_iter().chain(here.map(|(name, count)| (name.to_owned(), count))).collect()
    }
}

/// Returns the reason to report for a failed step. If the program has exited, that is the likely cause.
fn explain(pid: u32, reason: String) -> String {
    describe_exit(pid).map_or(reason, |how| format!("process {pid} {how} while it was being moved"))
}

/// Describes how a process exited, or returns `None` if it is still alive.
pub(super) fn describe_exit(pid: u32) -> Option<String> {
    let Ok(state) = procfs::state(&pid.to_string()) else { return Some("ended".to_owned()) };
    if !matches!(state, 'Z' | 'X') {
        return None;
    }
    let status = procfs::stat_field(pid, EXIT_STATUS_FIELD).unwrap_or(0);
    Some(match status & 0x7f {
        0 => format!("ended (exit {})", status >> 8 & 0xff),
        signal => format!("ended (signal {signal})"),
    })
}

/// `exit_code` in proc(5)'s list for `stat`.
const EXIT_STATUS_FIELD: usize = 52;

pub(super) fn inspect_obstacles(pid: u32) -> std::io::Result<Vec<String>> {
    let mut reasons = obstacles::find(pid)?;
    reasons.extend(layout::read(pid, &Side::Home)?.1.iter().map(ToString::to_string));
    // A file with a writable shared mapping has already been reported above.
    if reasons.is_empty() {
        reasons.extend(mapped_files::obstacle(pid)?);
    }
    Ok(reasons)
}

/// How long to wait for a vfork(2) child to call `execve`. One that takes longer may never do so.
const VFORK_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for inspecting one process, whose mapped files may be on an unresponsive file system.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between checks of a vfork child.
const VFORK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the nice value of a program's first thread, clamped so that a guest never raises its priority.
fn nice(pid: u32) -> u8 {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let nice = process.and_then(|process| getpriority_process(Some(process)).ok());
    nice.and_then(|nice| u8::try_from(nice).ok()).unwrap_or(0).min(NICE_MAX)
}

/// Highest nice value for a guest process. Nice 19 is reserved for when the node's owner wants the machine back.
const NICE_MAX: u8 = 18;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_the_program_replaces_the_error_that_it_causes() {
        // No process has this number.
        let gone = u32::MAX;
        assert_eq!(explain(gone, "ENOENT".into()), format!("process {gone} ended while it was being moved"));
        assert_eq!(explain(std::process::id(), "ENOENT".into()), "ENOENT");
    }
}
