//! Balancer methods that open or close this node to incoming processes and announce the change.

use cluster::State;
use machine::exit::{ExitCode, Failure};
use policy::balance::AdmissionState;
use protocol::view::ClosedReason;

use crate::balance::{Balancer, Context};
use crate::jobs::Jobs;

impl Balancer {
    /// Returns whether this node accepts incoming processes, and if not, why.
    pub(crate) fn admission_state(&self, context: &Context<'_>) -> AdmissionState {
        self.admission_state_in(context.cluster_state, context.jobs)
    }

    fn admission_state_in(&self, state: &State, jobs: &Jobs) -> AdmissionState {
        self.admission_gate
            .admission_state(state.drains.get(self.home).is_some(), jobs.is_cluster_state_current())
    }

    /// Returns why this node accepts no guest processes, not even manually moved ones, if it is closed.
    pub(crate) fn closed_reason(&self, jobs: &Jobs) -> Option<ClosedReason> {
        self.admission_gate.closed_reason(self.admission_state_in(&jobs.cluster_state(), jobs))
    }

    /// Returns whether this node can load-balance a process that comes home: balancing is enabled, and the node is not
    /// being drained.
    pub(crate) fn can_rebalance_from_home(&self, jobs: &Jobs) -> bool {
        self.is_enabled() && !self.admission_state_in(&jobs.cluster_state(), jobs).draining
    }

    /// Persists whether this node is being drained, according to the replicated state.
    pub(crate) fn persist_drain(&mut self, context: &Context<'_>) {
        let is_draining = context.cluster_state.drains.get(context.me.id).is_some();
        if is_draining || context.jobs.is_cluster_state_current() {
            self.admission_gate.persist_drain(is_draining);
        }
    }

    /// Handles `homing reclaim`, with which the machine's owner takes it back: closes the node to guest processes,
    /// gossips that immediately, and starts evicting them.
    pub(crate) fn reclaim_for_owner(&mut self, context: &Context<'_>) {
        self.admission_gate.reclaim_for_owner(context.now);
        self.gossip_now(context);
        self.run_eviction(context);
    }

    /// Closes the node until the agent exits, gossips that immediately, and starts evicting the guest processes.
    pub(crate) fn close_for_shutdown(&mut self, context: &Context<'_>) {
        self.admission_gate.is_shutting_down = true;
        self.gossip_now(context);
        self.run_eviction(context);
    }

    /// Blocks or unblocks new guest processes. Those already here stay.
    ///
    /// # Errors
    /// Fails if the setting cannot be saved to disk, since it would be lost on restart.
    pub(crate) fn set_blocked(&mut self, context: &Context<'_>, blocked: bool) -> Result<(), Failure> {
        self.admission_gate.blocked_flag.set(blocked).map_err(|error| {
            let summary =
                if blocked { "cannot block guest processes" } else { "cannot unblock guest processes" };
            Failure::new(ExitCode::Failed, summary, error)
        })?;
        self.gossip_now(context);
        Ok(())
    }
}
