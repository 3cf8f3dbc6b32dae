//! Decides which waiting tasks this node claims.

use std::cmp::Reverse;

use cluster::State as ClusterState;
use cluster::queue::Job;
use tui::model::NodeState;

use super::{Context, Jobs};
use crate::agent::protocol::NodeSample;
use jobs::room::{self, Program, Room, Size};
use machine::proc::unix_ms;

/// The first job in the queue that has no running task because too few cores are free.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueHead {
    /// The job's position in the queue order.
    place: (Reverse<u8>, u64),
    /// Whether cores are currently reserved for the job.
    is_kept: bool,
}

impl QueueHead {
    /// Returns the ID of this head job if `job` is behind it and must leave the reserved cores free.
    pub(super) fn kept_from(self, job: &Job) -> Option<u64> {
        (self.place < job.place() && self.is_kept).then_some(self.place.1)
    }
}

impl Jobs {
    /// Claims every startable task that fits and is placed on this node. If two nodes claim the same task, the queue
    /// assigns it to the first.
    pub(super) fn take(&mut self, context: &Context<'_>, agreed: &ClusterState) {
        self.line = None;
        let ready = agreed.queue.ready();
        if ready.is_empty() {
            return;
        }
        let mut rooms = self.rooms(context, agreed);
        let mut taken = 0;
        for (job, count) in ready {
            for (task, attempt) in job.waiting().take(usize::try_from(count).unwrap_or(usize::MAX)) {
                if let Some(own) = self.own.get_mut(&task).filter(|own| own.busy || own.obstacle.is_some()) {
                    // The previous attempt may still be finishing; reconcile this one afterwards.
                    own.news = true;
                    continue;
                }
                // Also account for the tasks that other nodes will claim, so that higher-priority jobs go first.
                let Ok(home) = room::take(&job.spec, &mut rooms) else {
                    if self.line.is_none()
                        && job.active_count() == 0
                        && room::waits_for_cores(&job.spec, &rooms)
                    {
                        self.stand_in_line(job, &mut rooms);
                    }
                    break;
                };
                if home == self.me.id {
                    self.tend_one(job, task, attempt, None);
                    taken += 1;
                }
                if taken == TAKEN_AT_ONCE_MAX {
                    return;
                }
            }
        }
    }

    /// Makes `job` the queue head and reserves cores for it, but only in alternate periods, which are the same on all
    /// nodes. The cores might otherwise never become free, if they are held by a task that waits for this very job.
    fn stand_in_line(&mut self, job: &Job, rooms: &mut [Room]) {
        let is_kept = (unix_ms().saturating_sub(job.at_unix_ms) / KEEP_MS).is_multiple_of(2);
        if is_kept {
            room::keep(&job.spec, rooms);
        }
        self.line = Some(QueueHead { place: job.place(), is_kept });
    }

    /// Returns the capacity of every node, minus what its tasks occupy.
    pub(super) fn rooms(&self, context: &Context<'_>, agreed: &ClusterState) -> Vec<Room> {
        let own = Room::new(self.me.id, &self.me.name, true, Some(size(&context.sample)));
        let others = context.peers.members.iter().map(|member| {
            let peer = context.peers.get(member.id);
            let size = peer.and_then(|peer| peer.report.as_ref()).map(|report| size(&report.sample));
            let is_up = context.peers.state_of(member.id) == NodeState::Ok;
            Room::new(member.id, &member.name, is_up, size)
        });
        let mut rooms: Vec<Room> = std::iter::once(own).chain(others).collect();
        rooms.iter_mut().for_each(|room| room.is_drained = agreed.drains.get(room.id).is_some());
        for room in &mut rooms {
            let reported = context.peers.details(room.id).into_iter().flat_map(|details| &details.immobile);
            let own = self.usage.immobile.keys().filter(|_| room.id == self.me.id);
            let jobs = reported.map(|(job, _)| job).chain(own).filter_map(|job| agreed.queue.job(*job));
            room.immobile = jobs.map(|job| Program::of(&job.spec)).collect();
        }
        let taken = agreed.queue.active().filter_map(|(_, job, task)| Some((task.state.node()?, &job.spec)));
        let being_taken = self.own.iter().filter(|(_, own)| own.busy).filter_map(|(id, _)| {
            let job = agreed.queue.job(id.job)?;
            let is_committed = job.touched(id.index).is_some_and(|task| task.state.node().is_some());
            (!is_committed).then_some((self.me.id, &job.spec))
        });
        room::charge_running(taken.chain(being_taken).collect(), &mut rooms);
        rooms
    }
}

/// Returns the resources that a node offers to jobs.
fn size(sample: &NodeSample) -> Size {
    Size {
        cores: sample.cpus,
        memory_bytes: sample.mem_total_bytes,
        memory_used_bytes: sample.mem_used_bytes,
        is_closed: sample.closed.is_some(),
        disk_fails: sample.disk_fails,
    }
}

/// Length of the alternating periods in which cores are and are not reserved for the queue head.
const KEEP_MS: u64 = 600_000;

/// Maximum number of tasks claimed in one pass. The rest follow once these are committed.
const TAKEN_AT_ONCE_MAX: usize = 64;
