//! Decides which waiting tasks this node claims.

use std::collections::BTreeSet;

use cluster::State as ClusterState;
use cluster::queue::{TaskId, TaskState};
use protocol::peer::NodeLoadSample;
use protocol::view::NodeState;

use super::settings::are_declared;
use super::{Context, Jobs, LocalTask};
use jobs::capacity::{CommandHash, NodeCapacity, NodeResources};
use jobs::schedule::Snapshot;
use machine::clock::unix_ms;

impl Jobs {
    /// Asks the queue to assign to this node every waiting task that the scheduler starts here. If two nodes claim the
    /// same task, the queue assigns it to the first.
    pub(super) fn claim_tasks(&mut self, context: &Context<'_>, state: &ClusterState) {
        if state.queue.unfinished_jobs().all(|job| job.waiting_count() == 0) {
            return;
        }
        for (id, local) in self.local_tasks.iter_mut().filter(|(_, local)| local.is_busy_or_failed()) {
            // Its claim may be refused, or the previous attempt may still be finishing, so plan again afterwards.
            local.delays_claim |= state.queue.job(id.job).is_some_and(|job| {
                job.stored_task(id.index).is_none_or(|task| task.state == TaskState::Waiting)
                    && job.task_result(id.index).is_none()
            });
        }
        let plan = self.snapshot(context, state).plan(TASK_CLAIMS_PER_PASS_MAX);
        for start in plan.starts {
            if start.home == self.me.id {
                self.reconcile_task(start.job, start.task, start.attempt, None);
            }
        }
    }

    /// Returns the capacity of every node, minus what its tasks occupy.
    pub(super) fn node_capacities(&self, context: &Context<'_>, state: &ClusterState) -> Vec<NodeCapacity> {
        self.snapshot(context, state).capacities()
    }

    /// Collects the input of the scheduler. This node is the first of its nodes.
    pub(super) fn snapshot<'a>(&self, context: &Context<'_>, state: &'a ClusterState) -> Snapshot<'a> {
        let local = NodeCapacity::new(self.me.id, &self.me.name, true, Some(node_resources(&context.load)));
        let others = context.peers.members.iter().map(|member| {
            let resources = context.peers.report(member.id).map(|report| node_resources(&report.sample));
            let is_up = context.peers.state_of(member.id) == NodeState::Ok;
            NodeCapacity::new(member.id, &member.name, is_up, resources)
        });
        let mut idle_nodes: Vec<NodeCapacity> = std::iter::once(local).chain(others).collect();
        for capacity in &mut idle_nodes {
            capacity.is_drained = state.drains.get(capacity.id).is_some();
            // After a restart with other devices, the queue would assign those of the previous agent.
            if capacity.id != self.me.id || are_declared(state, self.me.id, &self.options.devices) {
                capacity.devices = state.queue.device_counts(capacity.id);
            }
            let usage = context.peers.reported_usage(capacity.id);
            let reported = usage.into_iter().flat_map(|accounting| &accounting.immobile);
            let local = self.usage.unmovable_jobs.keys().filter(|_| capacity.id == self.me.id);
            let jobs = reported.map(|(job, _)| job).chain(local).filter_map(|job| state.queue.job(*job));
            capacity.immobile_programs = jobs.map(|job| CommandHash::from_spec(&job.spec)).collect();
        }
        let local_tasks = |is_selected: fn(&LocalTask) -> bool| -> BTreeSet<TaskId> {
            self.local_tasks.iter().filter(|(_, local)| is_selected(local)).map(|(id, _)| *id).collect()
        };
        Snapshot {
            queue: &state.queue,
            idle_nodes,
            me: self.me.id,
            claiming: local_tasks(|local| local.is_reconciling),
            skipped: local_tasks(|local| local.reconcile_error.is_some()),
            now_unix_ms: unix_ms(),
        }
    }
}

/// Returns the resources that a node offers to jobs.
fn node_resources(sample: &NodeLoadSample) -> NodeResources {
    NodeResources {
        cores: sample.cpus,
        memory_bytes: sample.mem_total_bytes,
        memory_used_bytes: sample.mem_used_bytes,
        refuses_guests: sample.closed.is_some(),
        is_disk_failing: sample.disk_fails,
    }
}

/// Maximum number of waiting tasks that this node claims from the queue at once. The rest follow once these claims are
/// committed.
const TASK_CLAIMS_PER_PASS_MAX: usize = 64;
