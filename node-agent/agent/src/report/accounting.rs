//! The resource usage of tasks and guest families, which nodes exchange in their reports.

use std::time::Duration;

use protocol::peer::UsageReport;
use protocol::view::NodeState;
use transport::NodeId;

use crate::jobs::JobUsage;
use crate::peers::Peers;
use crate::programs::ProcessRegistry;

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

impl ProcessRegistry {
    /// Collects the CPU and memory usage of this node's tasks and of the families that it hosts, for its next status
    /// report.
    pub(crate) fn usage_report(&mut self, jobs: &JobUsage, peers: &Peers) -> UsageReport {
        let families = &self.families;
        let guest_usage = self.guest_usage_meter.measure(
            families,
            self.supervisor.read_guest_cpu_times(|socket| families.is_idle(socket)),
            peers.usage_report_ttl(),
            |home| peers.members.get(home).is_some() && peers.state_of(home) != NodeState::Ok,
        );
        let immobile = jobs.unmovable_jobs.clone().into_iter().collect();
        UsageReport { tasks: jobs.tasks.clone(), immobile, guest_usage }
    }
}
