//! Size limits for the reports that a node sends and accepts. A report always fits in one message, however many
//! programs, guest processes and users there are and however long their names are.

use transport::text::{Text, truncate};
use tui::model::{Flow, LoggedEvent, MoveInProgress, Process, ProcessRef};

use crate::agent::log::OWN_EVENTS_MAX;
use crate::agent::protocol::Report;
use crate::view::PROCESSES_MAX;

/// Truncates all lists and names in the report to their limits.
#[must_use]
pub(in crate::agent) fn bounded_report(mut report: Report) -> Report {
    report.processes.truncate(PROCESSES_MAX);
    report.bodies.truncate(BODIES_MAX);
    report.flows.truncate(FLOWS_MAX);
    report.moves.truncate(MOVES_MAX);
    // The newest events are at the end, so drop from the front.
    let excess_events = report.events.len().saturating_sub(OWN_EVENTS_MAX);
    report.events.drain(..excess_events);
    for Process { command, user, home, at, .. } in &mut report.processes {
        [command, user, home, at].into_iter().for_each(|name| truncate(name, NAME_BYTES_MAX));
    }
    for Flow { from, to, .. } in &mut report.flows {
        [from, to].into_iter().for_each(|name| truncate(name, NAME_BYTES_MAX));
    }
    for MoveInProgress { process, from, to, .. } in &mut report.moves {
        [&mut process.home, from, to].into_iter().for_each(|name| truncate(name, NAME_BYTES_MAX));
    }
    report.events = report.events.into_iter().map(|(number, event)| (number, bounded(event))).collect();
    report
}

/// Truncates the text and the names in an event to their limits.
pub(in crate::agent) fn bounded(event: LoggedEvent) -> LoggedEvent {
    let truncate_name = |mut name: String| {
        truncate(&mut name, NAME_BYTES_MAX);
        name
    };
    let process = event.process.map(|ProcessRef { home, pid }| ProcessRef { home: truncate_name(home), pid });
    LoggedEvent { process, node: event.node.map(truncate_name), text: Text::from(event.text).into(), ..event }
}

/// Maximum length of a name in a report. All node names and most user names are shorter.
const NAME_BYTES_MAX: usize = 64;

/// Maximum number of guest processes in a report.
const BODIES_MAX: usize = 2048;

/// Maximum number of flows to other nodes in a report.
const FLOWS_MAX: usize = 256;

/// Maximum number of migrations in progress in a report.
const MOVES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use transport::{NodeId, ProcessId, wire};
    use tui::model::{EventLevel, FlowKind, ProcessState};

    use super::*;
    use crate::agent::protocol::{BodySample, NodeSample, PeerRequest};

    /// A report that peers could not decode would cost the node its connections.
    #[test]
    fn largest_possible_report_fits_the_wire_limits() {
        let long = || "€".repeat(20_000);
        let first = || ProcessRef { home: long(), pid: u32::MAX };
        let process = Process {
            pid: u32::MAX,
            command: long(),
            user: long(),
            home: long(),
            at: long(),
            state: ProcessState::Frozen,
            cpu_percent: Some(1.0),
            threads: u32::MAX,
            rss_bytes: Some(u64::MAX),
            calls_per_s: 1.0,
            call_bytes_per_s: 1.0,
            effects: u64::MAX,
            epoch: u64::MAX,
            last_pause_us: Some(u64::MAX),
            moves: u32::MAX,
        };
        let family = ProcessId { home: NodeId([255; 32]), pid: u32::MAX, start_ticks: u64::MAX };
        let body =
            BodySample { family, pid: u32::MAX, cpu_percent: 1.0, rss_bytes: u64::MAX, threads: u32::MAX };
        let flow =
            Flow { from: long(), to: long(), kind: FlowKind::Calls, calls_per_s: 1.0, bytes_per_s: 1.0 };
        let moving = MoveInProgress {
            process: first(),
            from: long(),
            to: long(),
            round: u32::MAX,
            bytes_sent: u64::MAX,
            bytes_total: Some(u64::MAX),
            started_unix_ms: u64::MAX,
        };
        let event = |number: u64| {
            let (process, node) = (Some(first()), Some(long()));
            let event =
                LoggedEvent { at_unix_ms: u64::MAX, level: EventLevel::Error, process, node, text: long() };
            (number, event)
        };
        let report = Report {
            incarnation: u64::MAX,
            sample: NodeSample::default(),
            processes: vec![process; PROCESSES_MAX + 1],
            bodies: vec![body; 20_000],
            flows: vec![flow; 1000],
            moves: vec![moving; 1000],
            events: (0..100).map(event).collect(),
        };
        let bounded = bounded_report(report);
        assert_eq!(bounded.events.last().map(|(number, _)| *number), Some(99));
        wire::check(&PeerRequest::Report(Box::new(bounded))).unwrap();
    }
}
