//! Decides which waiting tasks this node claims.

use std::cmp::Reverse;

use cluster::State as ClusterState;
use cluster::queue::Job;
use protocol::peer::NodeLoadSample;
use protocol::view::NodeState;

use super::{Context, Jobs};
use jobs::capacity::{self, CommandHash, NodeCapacity, NodeResources};
use machine::clock::unix_ms;

/// The first job in the queue that has no running task because too few cores are free.
#[derive(Clone, Copy, Debug)]
pub(super) struct FirstWaitingJob {
    /// The job's position in the queue order.
    queue_position: (Reverse<u8>, u64),
    /// Whether cores are currently reserved for the job.
    has_reservation: bool,
}

impl FirstWaitingJob {
    /// Returns the ID of this waiting job if cores are reserved for it and `job` is behind it in the queue.
    pub(super) fn id_if_blocking(self, job: &Job) -> Option<u64> {
        (self.queue_position < job.sort_key() && self.has_reservation).then_some(self.queue_position.1)
    }
}

impl Jobs {
    /// Asks the queue to assign to this node every waiting task for which it is the best home with free capacity. If
    /// two nodes claim the same task, the queue assigns it to the first.
    pub(super) fn claim_tasks(&mut self, context: &Context<'_>, state: &ClusterState) {
        self.first_waiting_job = None;
        let ready = state.queue.startable_jobs();
        if ready.is_empty() {
            return;
        }
        let mut capacities = self.node_capacities(context, state);
        let mut claimed = 0;
        for (job, count) in ready {
            for (task, attempt) in job.waiting_tasks().take(usize::try_from(count).unwrap_or(usize::MAX)) {
                if let Some(local) = self.local_tasks.get_mut(&task).filter(|local| local.is_busy_or_failed())
                {
                    // The previous attempt may still be finishing; reconcile this one afterwards.
                    local.needs_reconciling = true;
                    continue;
                }
                // Also account for the tasks that other nodes will claim, so that higher-priority jobs go first.
                let Ok(home) = capacity::reserve_for_task(&job.spec, &mut capacities) else {
                    if self.first_waiting_job.is_none()
                        && job.running_count() == 0
                        && capacity::waits_for_cores(&job.spec, &capacities)
                    {
                        self.reserve_for_first_waiting_job(job, &mut capacities);
                    }
                    break;
                };
                if home == self.me.id {
                    self.reconcile_task(job, task, attempt, None);
                    claimed += 1;
                }
                if claimed == TASK_CLAIMS_PER_PASS_MAX {
                    return;
                }
            }
        }
    }

    /// Records `job` as the first in the queue that waits for cores, and reserves cores for it so that later jobs
    /// cannot take them. The reservation applies only in every second period of `CORE_RESERVATION_PERIOD_MS`, on all
    /// nodes at once: the cores may be held by a task that waits for a later job.
    fn reserve_for_first_waiting_job(&mut self, job: &Job, capacities: &mut [NodeCapacity]) {
        let has_reservation =
            (unix_ms().saturating_sub(job.at_unix_ms) / CORE_RESERVATION_PERIOD_MS).is_multiple_of(2);
        if has_reservation {
            capacity::hold_cores_for_waiting_task(&job.spec, capacities);
        }
        self.first_waiting_job = Some(FirstWaitingJob { queue_position: job.sort_key(), has_reservation });
    }

    /// Returns the capacity of every node, minus what its tasks occupy.
    pub(super) fn node_capacities(&self, context: &Context<'_>, state: &ClusterState) -> Vec<NodeCapacity> {
        let local = NodeCapacity::new(self.me.id, &self.me.name, true, Some(node_resources(&context.load)));
        let others = context.peers.members.iter().map(|member| {
            let resources = context.peers.report(member.id).map(|report| node_resources(&report.sample));
            let is_up = context.peers.state_of(member.id) == NodeState::Ok;
            NodeCapacity::new(member.id, &member.name, is_up, resources)
        });
        let mut capacities: Vec<NodeCapacity> = std::iter::once(local).chain(others).collect();
        for capacity in &mut capacities {
            capacity.is_drained = state.drains.get(capacity.id).is_some();
            let usage = context.peers.reported_usage(capacity.id);
            let reported = usage.into_iter().flat_map(|accounting| &accounting.immobile);
            let local = self.usage.unmovable_jobs.keys().filter(|_| capacity.id == self.me.id);
            let jobs = reported.map(|(job, _)| job).chain(local).filter_map(|job| state.queue.job(*job));
            capacity.immobile_programs = jobs.map(|job| CommandHash::from_spec(&job.spec)).collect();
        }
        let claimed =
            state.queue.running_tasks().filter_map(|(_, job, task)| Some((task.state.node()?, &job.spec)));
        let being_claimed =
            self.local_tasks.iter().filter(|(_, local)| local.is_reconciling).filter_map(|(id, _)| {
                let job = state.queue.job(id.job)?;
                let is_committed = job.stored_task(id.index).is_some_and(|task| task.state.node().is_some());
                (!is_committed).then_some((self.me.id, &job.spec))
            });
        capacity::subtract_running_tasks(claimed.chain(being_claimed).collect(), &mut capacities);
        capacities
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

/// Length of the alternating periods in which cores are and are not reserved for the first waiting job.
const CORE_RESERVATION_PERIOD_MS: u64 = 600_000;

/// Maximum number of waiting tasks that this node claims from the queue at once. The rest follow once these claims are
/// committed.
const TASK_CLAIMS_PER_PASS_MAX: usize = 64;
