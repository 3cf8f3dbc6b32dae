//! The resource usage of tasks and guest families, which nodes exchange in their reports.

use std::time::{Duration, Instant};

use protocol::peer::UsageReport;
use protocol::view::NodeState;
use transport::NodeId;

use crate::Agent;
use crate::peers::Peers;

/// Name of the capability with which a node advertises that it enforces `--mem-limit`, and kills the processes that a
/// finished job has left running.
pub(crate) const CAPABILITY_PROCESS_TREES: &str = "manages process trees";

impl Peers {
    /// Returns the usage that a peer has reported, unless it is out of date.
    pub(crate) fn reported_usage(&self, id: NodeId) -> Option<&UsageReport> {
        let (accounting, received_at) = self.get(id)?.usage_report.as_ref()?;
        (received_at.elapsed() < self.usage_report_ttl()).then_some(accounting)
    }

    /// Returns how long reported usage stays valid, which is long enough for every peer to be sent several reports.
    pub(super) fn usage_report_ttl(&self) -> Duration {
        Duration::from_secs(3 * u64::from(self.report_cycle_s()) + 2)
    }
}

impl Agent {
    /// Collects the CPU and memory usage of this node's tasks and of the families that it hosts, for its next status
    /// report.
    pub(super) fn own_usage_report(&mut self) -> UsageReport {
        let families = &self.programs.families;
        let guest_usage = self.programs.guest_usage_meter.measure(
            families,
            self.programs.supervisor.read_guest_cpu_times(|socket| families.is_idle(socket)),
            self.peers.usage_report_ttl(),
            |home| self.peers.members.get(home).is_some() && self.peers.state_of(home) != NodeState::Ok,
        );
        let immobile = self.jobs.usage.unmovable_jobs.clone().into_iter().collect();
        UsageReport { tasks: self.jobs.usage.tasks.clone(), immobile, guest_usage }
    }

    pub(crate) fn on_usage_report(&mut self, id: NodeId, mut accounting: UsageReport) {
        let guest_usage = std::mem::take(&mut accounting.guest_usage);
        self.programs.on_guest_usage(id, &self.peers.name_of(id), &guest_usage);
        self.jobs.meter_guest_usage(&self.programs, id, &guest_usage);
        self.peers.entry(id).usage_report = Some((accounting, Instant::now()));
    }
}
