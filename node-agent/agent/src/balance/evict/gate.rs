//! Tracks whether this node is closed to guest processes, by its administrator, its owner or a drain.

use std::time::Duration;

use machine::config::NodeDirs;
use policy::balance::AdmissionState;
use policy::balance::owner::{self, OwnerActivity, OwnerActivityDetector};
use protocol::view::ClosedReason;
use transport::NodeId;

use super::flag::PersistentFlag;
use super::owner_activity::OwnerActivityMonitor;
use crate::balance::Context;
use crate::jobs::Jobs;
use crate::options::BalancingOptions;

/// The conditions that can close this node to guest processes.
#[derive(Debug)]
pub(crate) struct AdmissionGate {
    node: NodeId,
    /// Whether automatic load balancing is enabled on this node.
    balancing_enabled: bool,
    owner_detector: OwnerActivityDetector,
    owner_active: bool,
    activity_monitor: OwnerActivityMonitor,
    /// Set while `homing block` keeps new guest processes away from this node.
    blocked_flag: PersistentFlag,
    /// Set when the machine's owner has taken it back from guest processes with `homing reclaim`.
    reclaim_flag: PersistentFlag,
    /// Set if the node was draining in the last known replicated state.
    drain_flag: PersistentFlag,
    /// Whether the machine is shutting down. Other nodes see that as a drain.
    is_shutting_down: bool,
}

impl AdmissionGate {
    /// Restores the state that the previous agent saved.
    pub(crate) fn new(node: NodeId, options: BalancingOptions, dirs: &NodeDirs) -> AdmissionGate {
        let mut owner_detector = OwnerActivityDetector::default();
        let reclaim_flag = PersistentFlag::load(dirs.node_flag_file("reclaimed"));
        let is_reclaimed = reclaim_flag.was_set_within(owner::EVICTION_TIMEOUT);
        let activity = OwnerActivity { reclaimed: is_reclaimed, ..OwnerActivity::default() };
        let owner_active = owner_detector.update(activity, Duration::ZERO);
        AdmissionGate {
            node,
            balancing_enabled: options.enabled,
            owner_detector,
            owner_active,
            activity_monitor: OwnerActivityMonitor::new(options.owner_uids),
            blocked_flag: PersistentFlag::load(dirs.node_flag_file("blocked")),
            reclaim_flag,
            drain_flag: PersistentFlag::load(dirs.node_flag_file("drained")),
            is_shutting_down: false,
        }
    }

    /// Returns whether automatic load balancing is enabled on this node.
    pub(crate) fn is_enabled(&self) -> bool {
        self.balancing_enabled
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    /// Returns whether this node accepts incoming processes, and if not, why.
    pub(crate) fn admission(&self, jobs: &Jobs) -> AdmissionState {
        let is_draining = jobs.cluster_state().drains.get(self.node).is_some();
        let admission = self.admission_state(is_draining, jobs.is_cluster_state_current());
        // A task that has the node to itself sends the guests away like its owner.
        AdmissionState { owner_active: admission.owner_active || jobs.has_exclusive_task(), ..admission }
    }

    /// Returns why this node accepts no guest processes, not even manually moved ones, if it is closed.
    pub(crate) fn closed_reason(&self, jobs: &Jobs) -> Option<ClosedReason> {
        self.reason_for(self.admission(jobs))
    }

    /// Returns whether this node could send a process that comes home away again.
    pub(crate) fn can_rebalance(&self, jobs: &Jobs) -> bool {
        self.balancing_enabled && !self.admission(jobs).draining
    }

    pub(crate) fn close_for_shutdown(&mut self) {
        self.is_shutting_down = true;
    }

    pub(crate) fn set_blocked(&mut self, is_blocked: bool) -> std::io::Result<()> {
        self.blocked_flag.set(is_blocked)
    }

    /// Persists whether this node is being drained.
    pub(crate) fn persist_drain(&mut self, is_draining: bool) {
        if let Err(error) = self.drain_flag.set(is_draining) {
            tracing::warn!(%error, "cannot save this node's drain state; it will be lost if the agent restarts");
        }
    }

    /// `is_draining` comes from the replicated state, and `is_current` is whether that state has been synchronized since
    /// the agent started. Until then, the drain flag saved by the previous agent also counts.
    fn admission_state(&self, is_draining: bool, is_current: bool) -> AdmissionState {
        AdmissionState {
            draining: is_draining || self.is_shutting_down || self.drain_flag.is_set() && !is_current,
            blocked_by_admin: !self.balancing_enabled || self.blocked_flag.is_set(),
            owner_active: self.owner_active,
        }
    }

    fn reason_for(&self, admission: AdmissionState) -> Option<ClosedReason> {
        match admission {
            admission if admission.draining => Some(ClosedReason::Drained),
            admission if admission.owner_active => Some(ClosedReason::Reclaimed),
            _ => self.blocked_flag.is_set().then_some(ClosedReason::Blocked),
        }
    }

    /// Records that the machine's owner has taken it back, which closes it to guest processes for a while.
    pub(crate) fn reclaim_for_owner(&mut self, now: Duration) {
        self.owner_active =
            self.owner_detector.update(OwnerActivity { reclaimed: true, ..OwnerActivity::default() }, now);
        // Recreate the flag file, because its modification time matters.
        if let Err(error) = self.reclaim_flag.set(false).and_then(|()| self.reclaim_flag.set(true)) {
            tracing::warn!(%error, "cannot save that this node was reclaimed; this will be lost if the agent restarts");
        }
    }

    /// Checks whether the machine's owner is using it. Managed processes do not count as the owner's activity.
    pub(crate) fn poll_owner(&mut self, &Context { now, programs, .. }: &Context<'_>) {
        let evicting = self.owner_active && programs.families.hosted().next().is_some();
        let activity = self.activity_monitor.poll(now, |pid| programs.managed.get(pid).is_some());
        self.owner_active = self.owner_detector.update(OwnerActivity { evicting, ..activity }, now);
        if !self.owner_active {
            // A failure is harmless: removal is retried on every poll, and the flag soon expires.
            let _ = self.reclaim_flag.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_survive_an_agent_restart() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = NodeDirs { state_dir: dir.path().join("state"), run_dir: dir.path().join("run") };
        dirs.create_state_dirs().unwrap();
        let gate = || AdmissionGate::new(NodeId([1; 32]), BalancingOptions::default(), &dirs);
        let closed_reason =
            |gate: &AdmissionGate, is_draining| gate.reason_for(gate.admission_state(is_draining, true));
        let mut first = gate();
        assert_eq!(
            (closed_reason(&first, false), closed_reason(&first, true)),
            (None, Some(ClosedReason::Drained))
        );
        first.blocked_flag.set(true).unwrap();
        assert_eq!(closed_reason(&gate(), false), Some(ClosedReason::Blocked));
        first.reclaim_for_owner(Duration::ZERO);
        assert_eq!(closed_reason(&gate(), false), Some(ClosedReason::Reclaimed));
        first.persist_drain(true);
        assert!(
            gate().admission_state(false, false).draining,
            "the saved drain must apply until the replicated state is current"
        );
        assert!(!gate().admission_state(false, true).draining);
    }
}
