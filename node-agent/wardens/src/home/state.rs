//! What the agent is told: offers and status.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use ipc_home::confinement::Bounds;
use ipc_home::deputy::Deputy;
use migration::cpu::{CpuNeeds, Level};
use migration::leave::obstacles;
use migration::leave::sharers::Sharers;
use migration::procfs;
use migration::travel::layout::{self, Side};
use rustix::process::{Pid, getpriority_process};
use transport::text::few;

use super::claims;
use super::footprint::Footprint;
use super::leave::common_level;
use super::{HomeWarden, readers};
use crate::bulk::Sent;
use crate::common::describe;
use crate::confined;
use crate::control::{FromWarden, MoveReport, Needs, Offer, ProcessStatus, WardenRole, WardenStatus};

impl HomeWarden {
    pub(super) async fn offer(&mut self) -> FromWarden {
        let deadline = Instant::now() + VFORK_PATIENCE;
        let mut needs = self.needs().await;
        while needs.as_ref().is_err_and(|reasons| reasons.iter().all(|reason| obstacles::is_passing(reason)))
            && Instant::now() < deadline
        {
            tokio::time::sleep(VFORK_LOOK).await;
            needs = self.needs().await;
        }
        self.user = needs.as_ref().ok().map(|needs| needs.uid).or(self.user);
        match needs.and_then(|needs| self.timer_obstacle().map_or(Ok(needs), |reason| Err(vec![reason]))) {
            Ok(needs) => FromWarden::Offer(Offer {
                process: self.process,
                home_name: self.settings.node_name.clone(),
                command: procfs::command(self.pid).unwrap_or_default(),
                epoch: self.residence().promised().next(),
                home_key: self.key.hash(),
                needs,
            }),
            Err(reasons) => FromWarden::Refused(few(reasons)),
        }
    }

    /// What the family needs, or why it cannot move. Nothing is stopped for it.
    async fn needs(&mut self) -> Result<Needs, Vec<String>> {
        let unreadable = |error: std::io::Error| vec![explain(self.living(), describe(error))];
        let pid = self.living();
        let uid = procfs::user_of(pid).map_err(unreadable)?;
        let mut needs = Needs {
            memory_bytes: Footprint::of(pid).map_err(unreadable)?.total_bytes,
            processes: 1,
            threads: u32::try_from(procfs::threads(pid).map_err(unreadable)?.len()).unwrap_or(u32::MAX),
            uid,
            nice: nice(pid),
            cpu: self.cpu(),
        };
        if let Some(deputy) = &self.deputy {
            needs.processes = u32::try_from(deputy.pids().count()).unwrap_or(u32::MAX);
            return Ok(needs);
        }
        let sharers = Sharers::of(pid).map_err(unreadable)?;
        claims::check(&sharers.pids).map_err(|busy| vec![busy.to_string()])?;
        let mut reasons = self.ties(pid).await.map_err(unreadable)?;
        reasons.extend(self.stays());
        for other in sharers.pids.iter().copied().filter(|other| *other != pid) {
            let ties = match self.ties(other).await {
                Ok(ties) => ties,
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(unreadable(error)),
                // One that has ended shares nothing any more.
                Err(_) => continue,
            };
            if !ties.is_empty() && self.has_dropped_out(other) {
                continue;
            }
            reasons.extend(ties.iter().map(|reason| self.of_sharer(other, reason)));
            needs.processes += 1;
            needs.threads +=
                procfs::threads(other).map_or(0, |threads| u32::try_from(threads.len()).unwrap_or(0));
            needs.memory_bytes += Footprint::of(other).unwrap_or_default().total_bytes;
        }
        if sharers.shares_memory() {
            reasons.extend(sharers.obstacles());
            // Each of them counts what it has touched of it.
            let counted: u64 =
                sharers.pids.iter().map(|pid| Footprint::of(*pid).unwrap_or_default().shared_bytes).sum();
            needs.memory_bytes = needs.memory_bytes.saturating_sub(counted) + sharers.shared_bytes();
        }
        if !reasons.is_empty() {
            // The tracer or the userfaultfd may be those of a migration that has begun meanwhile.
            claims::check(&sharers.pids).map_err(|busy| vec![busy.to_string()])?;
        }
        self.sharers = sharers;
        if reasons.is_empty() { Ok(needs) } else { Err(reasons) }
    }

    /// What keeps one process from leaving.
    async fn ties(&self, pid: u32) -> io::Result<Vec<String>> {
        // On another thread, so that the agent is sent progress reports while a large family is inspected.
        let inspection = tokio::task::spawn_blocking(move || ties(pid));
        let mut reasons = tokio::time::timeout(INSPECTION_MAX, inspection).await???;
        if let Some(bounds) = self.bounds_at_home()? {
            reasons.extend(bounds.ties(pid)?);
            reasons.extend(super::openings::confined_tie(pid)?);
        }
        reasons.extend(self.differences(pid)?);
        Ok(reasons)
    }

    /// What keeps a process from being of one family with the first.
    pub(super) fn differences(&self, pid: u32) -> io::Result<Vec<String>> {
        let (mut reasons, wardens) = (Vec::new(), self.settings.control.parent().unwrap_or(Path::new("/")));
        if pid != self.pid {
            if procfs::user_of(pid)? != procfs::user_of(self.pid)? {
                reasons.push("it is another user's".to_owned());
            }
            if confined::bounds(wardens, pid)? != self.bounds_at_home()? {
                reasons.push("it is confined in another way".to_owned());
            }
        }
        Ok(reasons)
    }

    /// A reason of a process that others cannot leave behind.
    pub(super) fn of_sharer(&self, pid: u32, reason: &str) -> String {
        if pid == self.pid {
            return reason.to_owned();
        }
        let name = procfs::command(pid).unwrap_or_default();
        format!("it shares memory with process {pid} ({name}), which cannot leave: {reason}")
    }

    /// The process that stands for the family: its first, or another one if that has ended.
    fn living(&self) -> u32 {
        let pids = || self.deputy.iter().flat_map(Deputy::pids);
        pids().find(|pid| *pid == self.pid).or_else(|| pids().next()).unwrap_or(self.pid)
    }

    /// All processes of the family; at home those that would leave together.
    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.deputy {
            Some(deputy) => deputy.pids().collect(),
            None if self.sharers.pids.is_empty() => vec![self.pid],
            None => self.sharers.pids.clone(),
        }
    }

    /// What the family has left behind since it came to where it is.
    fn left_behind(&self) -> u64 {
        self.deputy.as_ref().map_or(0, |deputy| deputy.lasting_calls().saturating_sub(self.effects_before))
    }

    /// All that programs can use here, or what the program was started for.
    fn cpu(&self) -> CpuNeeds {
        let all = machine::proc::cpu().as_listed();
        if let Some(level) = self.level() { level.part_of(all) } else { all }
    }

    /// The level that the program was started with.
    fn level(&self) -> Option<Level> {
        // Without an answer it needs all that home has.
        if self.deputy.is_some() { self.level } else { common_level(&self.pids()).unwrap_or_default() }
    }

    /// How the program was confined when it was started.
    pub(super) fn bounds_at_home(&self) -> io::Result<Option<Bounds>> {
        confined::bounds(self.settings.control.parent().unwrap_or(Path::new("/")), self.pid)
    }

    /// A step has failed.
    pub(super) fn failure(&self, reason: String) -> FromWarden {
        // Without its body what is left at home is about to end.
        let goes_on = how_it_ended(self.living()).is_none() && !self.residence().is_lost();
        FromWarden::Failed { goes_on, reason: explain(self.living(), reason).into() }
    }

    pub(super) fn report(&self, at: &str, started: Instant, pause: Duration, sent: Sent) -> MoveReport {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        MoveReport {
            epoch: self.residence().epoch(),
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
            at: self.present().map_or_else(|| self.settings.node_name.clone(), |guest| guest.node.clone()),
            epoch: self.residence().epoch(),
            moving: self.under_way.is_some(),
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
            effects: self.left_behind(),
            refused_calls: self.refused_calls(),
        }
    }
}

impl HomeWarden {
    /// By guests, which know no such call, and here, because the family is confined.
    fn refused_calls(&self) -> Vec<(String, u64)> {
        let here = self.deputy.iter().flat_map(Deputy::refused);
        self.refused.total().into_iter().chain(here.map(|(name, count)| (name.to_owned(), count))).collect()
    }
}

/// Why a step failed: if the program has ended, then probably for that.
fn explain(pid: u32, reason: String) -> String {
    how_it_ended(pid).map_or(reason, |how| format!("process {pid} {how} while it was being moved"))
}

/// How a process has ended, in words; `None` if it has not.
pub(super) fn how_it_ended(pid: u32) -> Option<String> {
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

pub(super) fn ties(pid: u32) -> std::io::Result<Vec<String>> {
    let mut reasons = obstacles::of(pid)?;
    reasons.extend(layout::read(pid, &Side::Home)?.1.iter().map(ToString::to_string));
    // A file that it writes through its memory is named already.
    if reasons.is_empty() {
        reasons.extend(readers::tie(pid)?);
    }
    Ok(reasons)
}

/// A child of vfork(2) that has not started its program by then may never do so.
const VFORK_PATIENCE: Duration = Duration::from_secs(1);

/// For one process, whose mapped files may be on a file system that does not answer.
const INSPECTION_MAX: Duration = Duration::from_secs(30);

/// Between two looks at it.
const VFORK_LOOK: Duration = Duration::from_millis(5);

/// How much a program gives way to others, by its first thread. No guest has it go before others.
fn nice(pid: u32) -> u8 {
    let of = i32::try_from(pid).ok().and_then(Pid::from_raw);
    let nice = of.and_then(|of| getpriority_process(Some(of)).ok());
    nice.and_then(|nice| u8::try_from(nice).ok()).unwrap_or(0).min(NICE_MAX)
}

/// One more is for the guests of a node whose owner wants it back.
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
