//! Decides which waiting tasks this node claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::State as ClusterState;
use cluster::membership::node_number;
use cluster::queue::{Job, TaskId, TaskState};
use policy::balance::NodeNumber;
use protocol::peer::NodeLoadSample;
use protocol::view::NodeState;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::settings::are_declared;
use super::{Context, Event, Jobs, LocalTask};
use crate::moves::limits::runs_current_version;
use jobs::capacity::{CommandHash, NodeCapacity, NodeResources, subtract_suspended_tasks};
use jobs::prefetch::{prefetch_depth, unclaim_command};
use jobs::schedule::Snapshot;
use machine::clock::unix_ms;

impl Jobs {
    /// Asks the queue to assign to this node every waiting task that the scheduler starts here. If two nodes claim the
    /// same task, the queue assigns it to the first.
    pub(super) fn claim_tasks(&mut self, context: &Context<'_>, committed: Arc<ClusterState>) {
        let state = self.state_for_scheduling(Arc::clone(&committed));
        let earlier_preemptions = std::mem::take(&mut self.preemptions);
        if self.is_shutting_down() || state.queue.unfinished_jobs().all(|job| job.waiting_count() == 0) {
            return;
        }
        // After a restore, the former servers can still have a quorum, and the jobs of the restored queue.
        if context.peers.reporter_of_removal().is_some() {
            return;
        }
        let is_unavailable = |local: &LocalTask| local.is_busy_or_failed() && !local.is_prefetched();
        for (id, local) in self.local_tasks.iter_mut().filter(|(_, local)| is_unavailable(local)) {
            // Its claim may be refused, or the previous attempt may still be finishing, so plan again afterwards.
            local.delays_claim |= state.queue.job(id.job).is_some_and(|job| {
                job.stored_task(id.index).is_none_or(|task| task.state == TaskState::Waiting)
                    && job.task_result(id.index).is_none()
            });
        }
        let snapshot = self.snapshot(context, &state);
        let plan = snapshot.plan(TASK_CLAIMS_PER_PASS_MAX);
        // The hook of an end that is not committed has a number that another job may get.
        let is_committed = |job: u64| committed.queue.was_job_id_issued(job);
        for start in
            plan.starts.iter().filter(|start| start.home == snapshot.me && is_committed(start.task.job))
        {
            let local = self.local_tasks.entry(start.task).or_default();
            let is_claimed = match start.is_away() {
                // A prefetched task can start only at home.
                true => local.is_prefetched(),
                false => local.turn.take().is_some_and(|turn| turn.send(()).is_ok()),
            };
            if !is_claimed {
                local.memory_place = start.memory;
                self.reconcile_task(start.job, start.task, start.attempt, None, None);
            }
        }
        if let Some(job) = self.short_tasks.job_to_prefetch(&state.queue, &plan, self.me.id) {
            self.prefetch_tasks(job);
        }
        self.preemptions = plan.preemptions.into_iter().collect();
        if self.preemptions != earlier_preemptions {
            self.reconcile_own_tasks();
        }
    }

    /// Returns the state as it would be with the results that this node is reporting, and with its prefetched tasks
    /// still waiting.
    fn state_for_scheduling(&self, mut state: Arc<ClusterState>) -> Arc<ClusterState> {
        for (id, local) in &self.local_tasks {
            if local.is_prefetched() {
                self.undo_claim_in(&mut state, *id);
            } else {
                self.apply_pending_end_in(&mut state, *id, local);
            }
        }
        state
    }

    /// Returns the state with this node's prefetched tasks still waiting, including those that it is giving back.
    pub(super) fn state_for_display(&self) -> Arc<ClusterState> {
        let mut state = self.cluster_state();
        for (id, _) in self.local_tasks.iter().filter(|(_, local)| local.turn.is_some()) {
            self.undo_claim_in(&mut state, *id);
        }
        state
    }

    /// Like `state_for_display`, but with the results that this node is reporting. It is only for counting tasks: a
    /// client must not see a result before it is committed.
    pub(crate) fn state_for_counting(&self) -> Arc<ClusterState> {
        let mut state = self.state_for_display();
        for (id, local) in &self.local_tasks {
            self.apply_pending_end_in(&mut state, *id, local);
        }
        state
    }

    /// Ends a task whose result this node is reporting, in a copy of the state.
    fn apply_pending_end_in(&self, state: &mut Arc<ClusterState>, task: TaskId, local: &LocalTask) {
        if let Some(end) = &local.pending_end
            && self.claimed_attempt(state, task).is_some()
        {
            // A command that the queue refuses frees nothing.
            let _ = Arc::make_mut(state).queue.apply(end.clone());
        }
    }

    /// Makes a task that this node has claimed wait again, in a copy of the state.
    fn undo_claim_in(&self, state: &mut Arc<ClusterState>, task: TaskId) {
        let attempt = self.claimed_attempt(state, task);
        let command = attempt.and_then(|attempt| unclaim_command(&state.queue, task, attempt, self.me.id));
        if let Some(command) = command {
            // The queue refuses this for a cancelled task, which stays claimed.
            let _ = Arc::make_mut(state).queue.apply(command);
        }
    }

    /// Returns the attempt number of a task, if the queue lists it as running here.
    fn claimed_attempt(&self, state: &ClusterState, id: TaskId) -> Option<u32> {
        let task = state.queue.job(id.job)?.stored_task(id.index)?;
        (task.state.node() == Some(self.me.id)).then_some(task.attempt)
    }

    /// Gives back the prefetched tasks before the agent exits, because a reboot would lose them. Discards all `events`.
    pub(crate) async fn give_back_prefetched_tasks(&mut self, events: &mut mpsc::Receiver<Event>) {
        let mut remaining: BTreeSet<TaskId> =
            self.local_tasks.iter_mut().filter_map(|(id, local)| local.turn.take().map(|_| *id)).collect();
        let given_back = async {
            while !remaining.is_empty()
                && let Some(event) = events.recv().await
            {
                if let Event::TaskReconciled { task, .. } = event {
                    remaining.remove(&task);
                }
            }
        };
        // Without a quorum, the next agent of this boot gives them back.
        let _ = timeout(GIVE_BACK_TIMEOUT, given_back).await;
    }

    /// Claims further tasks of `job` in advance, in proportion to its short tasks that are running here.
    fn prefetch_tasks(&mut self, job: &Arc<Job>) {
        let prefetched = self.local_tasks.values().filter(|local| local.is_prefetched()).count();
        let running = self.local_tasks.iter().filter(|(id, local)| {
            id.job == job.id
                && !local.is_prefetched()
                && local.program.is_none()
                && local.pending_end.is_none()
        });
        let missing = prefetch_depth(running.count()).saturating_sub(prefetched);
        let is_suspended =
            |id: &TaskId| job.stored_task(id.index).is_some_and(|task| task.suspension().is_some());
        let unclaimed =
            job.waiting_tasks().filter(|(id, _)| !self.local_tasks.contains_key(id) && !is_suspended(id));
        let next: Vec<(TaskId, u32)> = unclaimed.take(missing).collect();
        for (task, attempt) in next {
            let (sender, turn) = oneshot::channel();
            self.local_tasks.entry(task).or_default().turn = Some(sender);
            self.reconcile_task(job, task, attempt, None, Some(turn));
        }
    }

    /// Returns the capacity of every node, minus what its tasks occupy.
    pub(super) fn node_capacities(&self, context: &Context<'_>, state: &ClusterState) -> Vec<NodeCapacity> {
        self.snapshot(context, state).capacities()
    }

    /// Returns how much of each node's used memory is known to lie within the reservations of tasks.
    fn reserved_bytes_in_use(
        &self,
        context: &Context<'_>,
        state: &ClusterState,
    ) -> BTreeMap<NodeNumber, u64> {
        let mut by_node = BTreeMap::<NodeNumber, u64>::new();
        for (home, usage) in self.all_usage(context).filter(|(_, usage)| !usage.is_over) {
            if let (&[node], Some(job)) = (&usage.nodes[..], state.queue.job(usage.task.job))
                && (node == node_number(home) || state.queue.guest_reservation(usage.task).is_some())
            {
                let sum = by_node.entry(node).or_default();
                *sum = sum.saturating_add(usage.memory_bytes.unwrap_or(0).min(job.spec.memory_bytes));
            }
        }
        by_node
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
        let used_by_tasks = self.reserved_bytes_in_use(context, state);
        for capacity in &mut idle_nodes {
            let by_tasks = used_by_tasks.get(&node_number(capacity.id)).copied().unwrap_or(0);
            capacity.memory.other_use_bytes = capacity.resources.memory_used_bytes.saturating_sub(by_tasks);
            if capacity.id == self.me.id {
                for bytes in [&mut capacity.memory.other_use_bytes, &mut capacity.resources.memory_used_bytes]
                {
                    *bytes = bytes.saturating_add(context.returning_bytes);
                }
            }
            capacity.runs_other_version = runs_current_version(context.peers, capacity.id) == Some(false);
            capacity.is_drained = state.drains.get(capacity.id).is_some();
            // After a restart with other devices, the queue would assign those of the previous agent.
            if capacity.id != self.me.id || are_declared(state, self.me.id, &self.devices.borrow()) {
                capacity.devices = state.queue.device_counts(capacity.id);
            }
            let usage = context.peers.reported_usage(capacity.id);
            let reported = usage.into_iter().flat_map(|accounting| &accounting.immobile);
            let local = self.usage.unmovable_jobs.keys().filter(|_| capacity.id == self.me.id);
            let jobs = reported.map(|(job, _)| job).chain(local).filter_map(|job| state.queue.job(*job));
            capacity.immobile_programs = jobs.map(|job| CommandHash::from_spec(&job.spec)).collect();
        }
        subtract_suspended_tasks(&state.queue, &mut idle_nodes);
        let claiming =
            self.local_tasks.iter().filter(|(_, local)| local.is_reconciling && !local.is_prefetched());
        let guest =
            |local: &LocalTask| local.memory_place.map(|place| place.node).filter(|node| *node != self.me.id);
        let skipped = self.local_tasks.iter().filter(|(_, local)| local.reconcile_error.is_some());
        let busy = self.all_usage(context).filter(|(_, usage)| usage.busy_cores > 1 && !usage.is_over);
        Snapshot {
            busy_cores: busy.map(|(_, usage)| (usage.task, usage.busy_cores)).collect(),
            queue: &state.queue,
            idle_nodes,
            me: self.me.id,
            claiming: claiming.map(|(id, local)| (*id, guest(local))).collect(),
            skipped: skipped.map(|(id, _)| *id).collect(),
            now_unix_ms: unix_ms(),
        }
    }
}

/// Returns the resources that a node offers to jobs.
fn node_resources(sample: &NodeLoadSample) -> NodeResources {
    let bits = |[low, high]: [u64; 2]| u128::from(high) << 64 | u128::from(low);
    NodeResources {
        cpu_features: bits(sample.abilities.cpu_features),
        lacking_cpu_features: bits(sample.abilities.lacking_cpu_features),
        cannot_send: sample.abilities.cannot_send,
        cannot_host: sample.abilities.cannot_host,
        is_balancing_off: sample.is_balancing_off,
        guest_memory_bytes: sample.abilities.guest_memory_bytes,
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

/// Time for which an exiting agent waits until the queue has its prefetched tasks back.
const GIVE_BACK_TIMEOUT: Duration = Duration::from_secs(1);
