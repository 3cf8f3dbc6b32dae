//! Which of the waiting tasks this node takes.

use std::cmp::Reverse;

use cluster::State as ClusterState;
use cluster::queue::Job;
use tui::model::NodeState;

use super::{Context, Jobs};
use crate::agent::protocol::NodeSample;
use jobs::room::{self, Program, Room, Size};
use machine::proc::unix_ms;

/// The first job of which nothing runs since it finds too few free cores.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueHead {
    /// Its place in the queue.
    place: (Reverse<u8>, u64),
    /// Cores are kept for it.
    is_kept: bool,
}

impl QueueHead {
    /// The job for which cores are kept from one behind it.
    pub(super) fn kept_from(self, job: &Job) -> Option<u64> {
        (self.place < job.place() && self.is_kept).then_some(self.place.1)
    }
}

impl Jobs {
    /// Takes every task that may start, has this node as its home, and finds room. Two nodes that want one do no harm: the
    /// queue gives it to the first.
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
                    // Maybe with the end of its last attempt: then this one is looked at next.
                    own.news = true;
                    continue;
                }
                // What others take has its room here, too: it goes first if it matters more.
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

    /// The cores that it needs may never be free, if somebody has them who waits for this very job. So others have their
    /// turn after a while, and then it again, at all nodes at the same time.
    fn stand_in_line(&mut self, job: &Job, rooms: &mut [Room]) {
        let is_kept = (unix_ms().saturating_sub(job.at_unix_ms) / KEEP_MS).is_multiple_of(2);
        if is_kept {
            room::keep(&job.spec, rooms);
        }
        self.line = Some(QueueHead { place: job.place(), is_kept });
    }

    /// The nodes, without the room that tasks take.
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

/// What a node has for jobs.
fn size(sample: &NodeSample) -> Size {
    Size {
        cores: sample.cpus,
        memory_bytes: sample.mem_total_bytes,
        memory_used_bytes: sample.mem_used_bytes,
        is_closed: sample.closed.is_some(),
        disk_fails: sample.disk_fails,
    }
}

/// For so long cores are kept for a job, and then for as long they are not.
const KEEP_MS: u64 = 600_000;

/// Tasks that are taken in one go; the rest follows when these are agreed.
const TAKEN_AT_ONCE_MAX: usize = 64;
