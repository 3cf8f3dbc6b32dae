//! Sends this node's status report to its peers. The rows of processes make up nearly all of a report, so they are left
//! out while they stay the same.

use std::collections::HashMap;

use protocol::peer::{BodySample, GuestUsage, Report, UsageReport};
use protocol::view::{Process, ProcessDetails};
use transport::NodeId;
use transport::endpoint::CLOSE_NORMAL;

use super::NodeStatusReporter;
use crate::bounds::bounded_report_request;
use crate::peers::capabilities::CAPABILITY_REPEATED_ROWS;
use crate::peers::{self, Peers};
use crate::programs::ProcessRegistry;

/// The rows of the latest report, and how often each peer has been sent a report since they changed.
#[derive(Debug, Default)]
pub(super) struct SentRows {
    rows: Rows,
    /// For each peer, the serial number of its connection and the number of reports on it.
    counts: HashMap<NodeId, (Option<u64>, u64)>,
}

#[derive(Debug, Default, PartialEq)]
struct Rows {
    processes: Vec<Process>,
    bodies: Vec<BodySample>,
    guest_usage: Vec<GuestUsage>,
}

impl SentRows {
    fn update(&mut self, rows: Rows) {
        if rows != self.rows {
            *self = SentRows { rows, counts: HashMap::new() };
        }
    }

    /// Counts a report to a peer, and returns whether it must contain the rows.
    fn count_report(&mut self, id: NodeId, connection_serial: Option<u64>) -> bool {
        let (serial, count) = self.counts.entry(id).or_default();
        if std::mem::replace(serial, connection_serial) != connection_serial {
            *count = 0;
        }
        *count += 1;
        *count <= FULL_REPORTS_AFTER_CHANGE || count.is_multiple_of(REPORTS_PER_FULL_REPORT)
    }
}

impl NodeStatusReporter {
    /// Returns the latest report, with the details of its processes that only peers need.
    pub(crate) fn report_for_peers(&self, programs: &ProcessRegistry) -> Report {
        let mut report = self.report.clone();
        for process in &mut report.processes {
            process.lineage =
                Some(programs.lineage(process.pid)).filter(|lineage| *lineage != ProcessDetails::default());
        }
        report
    }

    pub(crate) fn send_reports(
        &mut self,
        mut usage: UsageReport,
        programs: &ProcessRegistry,
        peers: &mut Peers,
    ) {
        let mut summary = self.report_for_peers(programs);
        self.sent_rows.update(Rows {
            processes: std::mem::take(&mut summary.processes),
            bodies: std::mem::take(&mut summary.bodies),
            guest_usage: std::mem::take(&mut usage.guest_usage),
        });
        // A shutdown does not wait for a whole cycle of reports, and homes must move their tasks' reservations first.
        let recipients = if summary.sample.abilities.is_shutting_down {
            peers.connections().map(|(id, connection)| (id, connection.clone())).collect()
        } else {
            peers.next_report_recipients()
        };
        for (id, connection) in recipients {
            let needs_rows = self.sent_rows.count_report(id, peers.connection_serial(id));
            let report = if needs_rows || !peers.supports(id, CAPABILITY_REPEATED_ROWS) {
                let Rows { processes, bodies, guest_usage } = &self.sent_rows.rows;
                let guest_usage = guest_usage.iter().filter(|stay| stay.family.home == id).copied().collect();
                let accounting = Some(UsageReport { guest_usage, ..usage.clone() });
                Report { processes: processes.clone(), bodies: bodies.clone(), accounting, ..summary.clone() }
            } else {
                Report { accounting: Some(usage.clone()), repeats_rows: true, ..summary.clone() }
            };
            let request = bounded_report_request(report);
            tokio::spawn(async move {
                // A peer that does not even acknowledge a report is dead or unreachable. Close the connection, so that
                // it is redialled.
                if peers::send_request(&connection, &request).await.is_err() {
                    connection.close(CLOSE_NORMAL, "status report was not acknowledged");
                }
            });
        }
    }
}

/// New rows are sent this many times. Reports can overtake each other, and an agent that has just started ignores the
/// usage of families that it has not found yet.
const FULL_REPORTS_AFTER_CHANGE: u64 = 3;

/// Unchanged rows are sent once in this many reports.
const REPORTS_PER_FULL_REPORT: u64 = 20;

#[cfg(test)]
mod tests {
    use transport::ProcessId;

    use super::*;

    #[test]
    fn rows_are_sent_after_a_change_on_a_new_connection_and_periodically() {
        let (mut sent, peer) = (SentRows::default(), NodeId([1; 32]));
        let full_reports = |sent: &mut SentRows, serial| -> Vec<u64> {
            (1..=25).filter(|_| sent.count_report(peer, Some(serial))).collect()
        };
        assert_eq!(full_reports(&mut sent, 1), [1, 2, 3, 20]);
        sent.update(Rows::default());
        assert_eq!(full_reports(&mut sent, 1), [15]);
        assert_eq!(full_reports(&mut sent, 2), [1, 2, 3, 20]);
        let family = ProcessId { home: peer, pid: 7, start_ticks: 1 };
        let stay = GuestUsage { family, warden: 8, cpu_ms: 1, memory_bytes: None };
        sent.update(Rows { guest_usage: vec![stay], ..Rows::default() });
        assert_eq!(full_reports(&mut sent, 2), [1, 2, 3, 20]);
    }
}
