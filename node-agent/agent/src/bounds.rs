//! Size limits for the reports that a node sends and accepts. A report always fits in one message, however many
//! programs, guest processes and users there are and however long their names are.

use protocol::exchange::Message;
use protocol::peer::{PeerRequest, Report, UsageReport};
use protocol::view::{EventKind, Flow, LoggedEvent, MoveInProgress, Process, ProcessRef};
use transport::text::{Text, truncate};

/// Returns the request that sends a status report to a peer. Rows are dropped from the report until it fits in one
/// message.
pub(crate) fn bounded_report_request(report: Report) -> PeerRequest {
    let mut request = PeerRequest::Report(Box::new(truncate_report(report)));
    while may_exceed_size_limit(&request) && !request.fits_size_limit() {
        let PeerRequest::Report(report) = &mut request else { break };
        report.processes.truncate(report.processes.len() * 3 / 4);
        report
            .accounting
            .iter_mut()
            .for_each(|UsageReport { tasks, .. }| tasks.truncate(tasks.len() * 3 / 4));
    }
    request
}

/// Returns whether a status report might exceed the message size limit. Ruling that out cheaply saves encoding it
/// twice.
fn may_exceed_size_limit(request: &PeerRequest) -> bool {
    let PeerRequest::Report(report) = request else { return false };
    report.processes.len() + report.accounting.as_ref().map_or(0, |accounting| accounting.tasks.len())
        > REPORT_ROWS_THAT_ALWAYS_FIT
}

/// Truncates all lists and names in the report to their limits.
#[must_use]
pub(crate) fn truncate_report(mut report: Report) -> Report {
    report.processes.truncate(VIEW_PROCESSES_MAX);
    report.bodies.truncate(REPORTED_BODIES_MAX);
    report.flows.truncate(REPORTED_FLOWS_MAX);
    report.moves.truncate(REPORTED_MOVES_MAX);
    // The newest events are at the end, so drop from the front.
    let excess_events = report.events.len().saturating_sub(REPORTED_EVENTS_MAX);
    report.events.drain(..excess_events);
    for Process { command, user, home, at, lineage, confinement, .. } in &mut report.processes {
        *confinement = None;
        if let Some(lineage) = lineage {
            lineage.job.iter_mut().for_each(|job| truncate(job, JOB_LABEL_BYTES_MAX));
            lineage.obstacle = lineage.obstacle.take().map(|_| String::new());
            lineage.obstacle_code = None;
        }
        [command, user, home, at].into_iter().for_each(|name| truncate(name, REPORT_NAME_BYTES_MAX));
    }
    for Flow { from, to, .. } in &mut report.flows {
        [from, to].into_iter().for_each(|name| truncate(name, REPORT_NAME_BYTES_MAX));
    }
    for MoveInProgress { process, from, to, reason, .. } in &mut report.moves {
        reason.iter_mut().for_each(|reason| truncate(reason, MOVE_REASON_BYTES_MAX));
        [&mut process.home, from, to].into_iter().for_each(|name| truncate(name, REPORT_NAME_BYTES_MAX));
    }
    if let Some(UsageReport { tasks, immobile, guest_usage }) = &mut report.accounting {
        tasks.truncate(REPORTED_TASKS_MAX);
        tasks.iter_mut().for_each(|task| task.nodes.truncate(NODES_PER_TASK_MAX));
        immobile.truncate(UNMOVABLE_JOBS_MAX);
        immobile.iter_mut().for_each(|(_, reason)| truncate(reason, UNMOVABLE_REASON_BYTES_MAX));
        guest_usage.truncate(GUEST_USAGES_MAX);
    }
    report.events =
        report.events.into_iter().map(|(number, event)| (number, truncate_event(event))).collect();
    report
}

/// Truncates the text and the names in an event to their limits.
pub(crate) fn truncate_event(mut event: LoggedEvent) -> LoggedEvent {
    if let EventKind::MigrationStarted { from, to }
    | EventKind::Migrated { from, to, .. }
    | EventKind::MigrationFailed { from, to } = &mut event.kind
    {
        [from, to].into_iter().for_each(|name| truncate(name, REPORT_NAME_BYTES_MAX));
    }
    let truncate_name = |mut name: String| {
        truncate(&mut name, REPORT_NAME_BYTES_MAX);
        name
    };
    let process = event.process.map(|ProcessRef { home, pid }| ProcessRef { home: truncate_name(home), pid });
    let (node, user) = (event.node.map(truncate_name), event.user.map(truncate_name));
    LoggedEvent { process, node, user, text: Text::from(event.text).into(), ..event }
}

/// Truncates a command line to `COMMAND_CHARS_MAX` characters, so that it fits in a table or a frame.
pub(crate) fn truncate_command(command: &str) -> String {
    command.chars().take(COMMAND_CHARS_MAX).collect()
}

/// Maximum number of processes in a status report, in the view that `ps` shows, and on one page of the dashboard's.
pub const VIEW_PROCESSES_MAX: usize = 1500;

/// Maximum number of its own events that an agent repeats in each report.
pub(crate) const REPORTED_EVENTS_MAX: usize = 32;

/// Maximum length of a command line in the cluster view that `ps` and the dashboard show, in characters.
const COMMAND_CHARS_MAX: usize = 200;

/// Maximum length of a name in a report. All node names and most user names are shorter.
const REPORT_NAME_BYTES_MAX: usize = 64;

/// Maximum number of guest processes in a report.
const REPORTED_BODIES_MAX: usize = 2048;

/// Maximum number of entries for traffic between nodes in a status report.
const REPORTED_FLOWS_MAX: usize = 256;

/// Maximum number of migrations in progress in a report.
const REPORTED_MOVES_MAX: usize = 256;

/// Maximum length of the reason for a migration in progress.
const MOVE_REASON_BYTES_MAX: usize = 256;

const REPORTED_TASKS_MAX: usize = 2000;

const NODES_PER_TASK_MAX: usize = 32;

const UNMOVABLE_JOBS_MAX: usize = 256;

const GUEST_USAGES_MAX: usize = 2048;

/// Maximum length of the label of a job or task.
const JOB_LABEL_BYTES_MAX: usize = 32;

const UNMOVABLE_REASON_BYTES_MAX: usize = 400;

/// Number of processes and tasks that fit in a status report's message even if all its other lists are full.
const REPORT_ROWS_THAT_ALWAYS_FIT: usize = 100;

#[cfg(test)]
mod tests {
    use cluster::queue::TaskId;
    use policy::balance::NodeNumber;
    use protocol::peer::{BodySample, GuestUsage, NodeLoadSample, TaskUsage};
    use protocol::view::{EventLevel, FlowKind, GuestSilence, ProcessDetails, ProcessState};
    use transport::wire::extensible;
    use transport::{NodeId, ProcessId, wire};

    use super::*;

    /// A report that peers could not decode would cost the node its connections.
    #[test]
    fn largest_possible_report_fits_the_wire_limits() {
        let long = || "€".repeat(20_000);
        let first = || ProcessRef { home: long(), pid: u32::MAX };
        let silence = GuestSilence { remaining_s: u64::MAX, silent_s: u64::MAX, is_covered: true };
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
            lineage: Some(ProcessDetails {
                parent: Some(u32::MAX),
                job: Some(long()),
                obstacle: Some(long()),
                obstacle_code: Some(machine::reason::ReasonCode::SharedFile),
                pinned: true,
                run: Some(protocol::view::RunOutlook {
                    gain_percent: u32::MAX,
                    covered_percent: Some(u32::MAX),
                    obstacle: Some(cluster::queue::RunObstacle::NoGainExpected),
                }),
            }),
            confinement: None,
            call_wait_percent: Some(1.0),
            is_in_contact: true,
            guest_silence: Some(silence),
            cached_calls: u64::MAX,
            coverage: Some(protocol::view::Coverage::Since(u64::MAX)),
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
            reason: Some(long()),
        };
        let event = |number: u64| {
            let (process, node) = (Some(first()), Some(long()));
            let kind = EventKind::Migrated {
                from: long(),
                to: long(),
                epoch: u64::MAX,
                pause_us: u64::MAX,
                reason: Some(long().into()),
            };
            let event = LoggedEvent {
                at_unix_ms: u64::MAX,
                level: EventLevel::Error,
                process,
                node,
                text: long(),
                kind,
                user: Some(long()),
                reason_code: Some(machine::reason::ReasonCode::HomeSharedCooldown),
            };
            (number, event)
        };
        let task = TaskUsage {
            busy_cores: u32::MAX,
            task: TaskId { job: u64::MAX, index: u32::MAX },
            attempt: u32::MAX,
            is_over: true,
            processes: u32::MAX,
            cpu_ms: u64::MAX,
            memory_bytes: Some(u64::MAX),
            nodes: vec![NodeNumber(u32::MAX); 100],
            silent_guest: Some((silence, NodeNumber(u32::MAX))),
        };
        let stay = GuestUsage { family, warden: u32::MAX, cpu_ms: u64::MAX, memory_bytes: Some(u64::MAX) };
        let accounting = UsageReport {
            tasks: vec![task; 5000],
            immobile: vec![(u64::MAX, long()); 1000],
            guest_usage: vec![stay; 5000],
        };
        let report = Report {
            incarnation: u64::MAX,
            sample: NodeLoadSample::default(),
            processes: vec![process; VIEW_PROCESSES_MAX + 1],
            bodies: vec![body; 20_000],
            flows: vec![flow; 1000],
            moves: vec![moving; 1000],
            events: (0..100).map(event).collect(),
            accounting: Some(accounting),
            repeats_rows: false,
        };
        let truncated = truncate_report(report);
        assert_eq!(truncated.processes[0].lineage.as_ref().unwrap().obstacle_code, None);
        assert_eq!(truncated.events.last().map(|(number, _)| *number), Some(99));
        wire::check_round_trip(&PeerRequest::Report(Box::new(truncated.clone()))).unwrap();
        let request = bounded_report_request(truncated);
        assert!(may_exceed_size_limit(&request), "a report with `ROWS_THAT_ALWAYS_FIT` rows must fit");
        extensible::decode::<PeerRequest>(&extensible::encode(&request).unwrap()).unwrap();
    }
}
