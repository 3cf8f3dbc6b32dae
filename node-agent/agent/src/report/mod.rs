//! Builds the status report that this node sends to its peers once a second.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use machine::accounts::user_name;
use machine::sys::clock;
use protocol::peer::{BodySample, NodeLoadSample, Report};
use protocol::view::{
    ClosedReason, Coverage, Flow, FlowKind, LoggedEvent, Process, ProcessRef, ProcessState,
};

use crate::bounds::VIEW_PROCESSES_MAX;
use crate::moves::ActiveMoves;
use crate::peers::Peers;
use crate::peers::load_history::LoadHistory;
use crate::programs::ProcessRegistry;
use crate::programs::families::Family;
use crate::programs::managed::exec_lock;
use sample::LoadSampler;
use send::SentRows;

pub(super) mod accounting;
mod sample;
pub(super) mod send;

/// Builds this node's status reports.
#[derive(Debug)]
pub(super) struct NodeStatusReporter {
    pub(super) sampler: LoadSampler,
    /// The most recent status report of this node.
    pub(super) report: Report,
    pub(super) load_history: LoadHistory,
    sent_rows: SentRows,
}

impl NodeStatusReporter {
    /// Creates a reporter for an agent whose start time is `incarnation`.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub(super) fn new(incarnation: u64) -> Result<NodeStatusReporter, sysinfo::Error> {
        let report = Report { incarnation, ..Report::default() };
        Ok(NodeStatusReporter {
            sampler: LoadSampler::new()?,
            report,
            load_history: LoadHistory::default(),
            sent_rows: SentRows::default(),
        })
    }

    /// Builds a new report from the current state of the node.
    pub(super) fn build_report(
        &mut self,
        programs: &mut ProcessRegistry,
        moves: &ActiveMoves,
        closed: Option<ClosedReason>,
        disk_fails: bool,
        events: Vec<(u64, LoggedEvent)>,
    ) -> Report {
        let now = Instant::now();
        let recoveries = programs.recovery_count;
        let sample = NodeLoadSample { closed, disk_fails, recoveries, ..self.sampler.sample_node() };
        let pids = pids_to_report(programs).into_iter();
        let processes = pids.filter_map(|pid| self.home_process_row(programs, moves, pid, now)).collect();
        let flows = programs.families.running_away();
        let flows = sum_flows(flows.map(|family| forwarded_call_flow(programs, family)));
        Report {
            incarnation: self.report.incarnation,
            sample,
            processes,
            bodies: self.sample_guest_processes(programs, now),
            flows,
            moves: moves.progress(),
            events,
            accounting: None,
            repeats_rows: false,
        }
    }

    /// Returns the last report, updated with new and exited processes, locations and migrations, so that a query right
    /// after a change shows its result.
    pub(super) fn updated_report(
        &mut self,
        programs: &mut ProcessRegistry,
        moves: &ActiveMoves,
        closed: Option<ClosedReason>,
    ) -> Report {
        let mut report = self.report.clone();
        report.sample.closed = closed;
        report.moves = moves.progress();
        for process in &mut report.processes {
            set_location(process, programs, moves);
        }
        let (now, old) =
            (Instant::now(), report.processes.iter().map(|process| process.pid).collect::<HashSet<_>>());
        let new = pids_to_report(programs).into_iter().filter(|pid| !old.contains(pid));
        report.processes.extend(new.filter_map(|pid| self.home_process_row(programs, moves, pid, now)));
        // Reading a CPU clock is the cheapest check that a process exists, and needs no permission.
        report
            .processes
            .retain(|process| clock::cpu_time_ns(process.pid).is_ok() && !programs.is_frozen(process.pid));
        report.processes.truncate(VIEW_PROCESSES_MAX);
        report
    }

    /// Builds the row for a process whose home is this node.
    fn home_process_row(
        &mut self,
        programs: &mut ProcessRegistry,
        moves: &ActiveMoves,
        pid: u32,
        now: Instant,
    ) -> Option<Process> {
        let reading = programs.managed.last_reading(pid);
        let reading = reading.map(|last| (last.process.clone(), last.read_at, last.has_changed()));
        let start_ticks = programs.managed.get(pid).map_or(0, |managed| managed.start_ticks);
        let (process, read_at, has_changed) =
            reading.or_else(|| Some((exec_lock::known_process(pid, start_ticks)?, now, true)))?;
        let mut row = Process { pid, ..Process::default() };
        set_location(&mut row, programs, moves);
        let family = programs.families.by_home_pid(pid).filter(|family| family.status.process.pid == pid);
        let calls = family.map(|family| (family.calls_per_s, family.call_bytes_per_s));
        let is_at_home = row.at == programs.supervisor.node_name;
        if row.state == ProcessState::Home && has_changed {
            programs.managed.refresh_user(&process);
        }
        let managed = programs.managed.get(pid);
        Some(Process {
            command: process.comm.clone(),
            user: user_name(process.uids[0]),
            home: programs.supervisor.node_name.clone(),
            cpu_percent: is_at_home.then(|| self.sampler.cpu_percent(&process, read_at)),
            threads: process.thread_count,
            rss_bytes: is_at_home.then_some(process.rss_bytes),
            calls_per_s: calls.map_or(0.0, |(calls, _)| calls),
            call_bytes_per_s: calls.map_or(0.0, |(_, bytes)| bytes),
            effects: family.map_or(0, |family| family.status.effects),
            cached_calls: family.map_or(0, |family| family.status.cached_calls),
            last_pause_us: managed.and_then(|managed| managed.last_pause_us),
            moves: managed.map_or(0, |managed| managed.moves),
            ..row
        })
    }

    fn sample_guest_processes(&mut self, programs: &ProcessRegistry, now: Instant) -> Vec<BodySample> {
        let mut samples = Vec::new();
        for Family { status, bodies, .. } in programs.families.hosted() {
            for (pid, process) in &bodies.snapshots {
                let cpu_percent = self.sampler.cpu_percent(process, now);
                let (family, rss_bytes, threads) = (status.process, process.rss_bytes, process.thread_count);
                samples.push(BodySample { family, pid: *pid, cpu_percent, rss_bytes, threads });
            }
        }
        samples
    }

    /// Returns the user of a process that is managed here, or that is in the last report of its home.
    pub(crate) fn user_of(
        &self,
        ProcessRef { home, pid }: &ProcessRef,
        programs: &ProcessRegistry,
        peers: &Peers,
    ) -> Option<String> {
        let rows = if *home != programs.supervisor.node_name {
            &peers.report(peers.id_of(home).ok()?)?.processes
        } else if let Some(managed) = programs.managed.get(*pid) {
            return Some(user_name(managed.uid));
        } else {
            &self.report.processes
        };
        rows.iter().find(|row| row.pid == *pid).map(|row| row.user.clone())
    }
}

/// Estimates the share of its time that each process of this home waits for its forwarded calls.
pub(super) fn estimate_call_waits(processes: &mut [Process], peers: &Peers) {
    for process in processes.iter_mut().filter(|process| process.calls_per_s > 0.0) {
        let guest = peers.members.by_name(&process.at).and_then(|member| peers.get(member.id));
        let wait_ms_per_s = guest.and_then(|guest| guest.rtt_ms()).map(|rtt_ms| rtt_ms * process.calls_per_s);
        process.call_wait_percent = wait_ms_per_s.map(|ms| (ms / 10.0).min(100.0));
    }
}

/// Returns the PIDs of the managed processes, and of the children in families that are away, which count as managed
/// while their warden lists them. Returns at most [`VIEW_PROCESSES_MAX`].
fn pids_to_report(programs: &ProcessRegistry) -> Vec<u32> {
    let members = programs.families.away_or_moving().flat_map(Family::pids);
    let others = members.filter(|pid| programs.managed.get(*pid).is_none());
    let managed = programs.managed.pids().into_iter().filter(|pid| !programs.is_frozen(*pid));
    let mut pids: Vec<u32> = managed.chain(others).collect();
    if pids.len() > VIEW_PROCESSES_MAX {
        // The list will be truncated, so interleave the users to give each a fair share.
        let mut counts = HashMap::new();
        let mut next_rank = |pid| {
            let user = programs.managed.get(pid).map(|managed| managed.uid);
            *counts.entry(user).and_modify(|count| *count += 1).or_insert(0_u32)
        };
        let mut ranked: Vec<(u32, u32)> = pids.iter().map(|pid| (next_rank(*pid), *pid)).collect();
        ranked.sort_unstable();
        pids = ranked.into_iter().take(VIEW_PROCESSES_MAX).map(|(_, pid)| pid).collect();
    }
    pids
}

/// Sets the location and migration state in the row of a process of this node, as last reported by its warden.
fn set_location(row: &mut Process, programs: &ProcessRegistry, moves: &ActiveMoves) {
    let family = programs.families.by_home_pid(row.pid);
    row.at = family.map_or(&programs.supervisor.node_name, |family| &family.status.at).clone();
    let first = family.map_or(row.pid, |family| family.status.process.pid);
    let moving = family.is_some_and(|family| family.status.moving) || moves.is_requested_for_pid(first);
    row.state = match (moving, row.at == programs.supervisor.node_name) {
        (true, _) => ProcessState::Moving,
        (false, true) => ProcessState::Home,
        (false, false) => ProcessState::Away,
    };
    row.epoch = family.map_or(0, |family| family.status.epoch.0);
    row.is_in_contact = family.is_some_and(|family| family.status.is_in_contact == Some(true));
    row.guest_silence = family.and_then(|family| family.status.guest_silence);
    row.coverage = family
        .filter(|_| row.state != ProcessState::Home)
        .and_then(|family| family.status.recovery.as_ref())
        .map(Coverage::from);
}

/// Sums flows of the same kind between the same two nodes.
#[must_use]
pub fn sum_flows(flows: impl IntoIterator<Item = Flow>) -> Vec<Flow> {
    let mut sums: Vec<Flow> = Vec::new();
    for flow in flows {
        let same = |sum: &&mut Flow| sum.from == flow.from && sum.to == flow.to && sum.kind == flow.kind;
        match sums.iter_mut().find(same) {
            Some(sum) => {
                sum.calls_per_s += flow.calls_per_s;
                sum.bytes_per_s += flow.bytes_per_s;
            }
            None => sums.push(flow),
        }
    }
    sums
}

fn forwarded_call_flow(programs: &ProcessRegistry, family: &Family) -> Flow {
    Flow {
        from: family.status.at.clone(),
        to: programs.supervisor.node_name.clone(),
        kind: FlowKind::Calls,
        calls_per_s: family.calls_per_s,
        bytes_per_s: family.call_bytes_per_s,
    }
}
