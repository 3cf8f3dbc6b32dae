//! Extra data that a node sends after its [`Report`](super::protocol::Report) to the peers that support it: process
//! trees, and the resource usage of tasks and of guest families.

use std::time::{Duration, Instant};

use protocol::peer::{Details, TreeNode};
pub(super) use protocol::peer::{GuestUsage, TaskUsage};
use transport::NodeId;
use transport::text::truncate;
use tui::model::{Lineage, ProcessRef, View};

use super::Agent;
use super::access::Caller;
use super::peers::Peers;
use super::permissions::Action;
use crate::view::PROCESSES_MAX;

/// Capability of a node that accepts [`Details`], enforces memory limits and kills the leftover processes of jobs.
pub(super) const MANAGES_TREES: &str = "manages process trees";

/// Truncates all lists and strings so that the details fit in a message.
#[must_use]
fn truncated(mut details: Details) -> Details {
    details.processes.truncate(PROCESSES_MAX);
    details
        .processes
        .iter_mut()
        .flat_map(|process| &mut process.job)
        .for_each(|job| truncate(job, LABEL_BYTES_MAX));
    details.tasks.truncate(TASKS_MAX);
    details.tasks.iter_mut().for_each(|task| task.nodes.truncate(NODES_MAX));
    details.immobile.truncate(IMMOBILE_MAX);
    details.immobile.iter_mut().for_each(|(_, reason)| truncate(reason, REASON_BYTES_MAX));
    details.stays.truncate(STAYS_MAX);
    details
}

impl Peers {
    /// Returns a peer's details unless they are out of date.
    pub(super) fn details(&self, id: NodeId) -> Option<&Details> {
        let (details, received_at) = self.get(id)?.details.as_ref()?;
        (received_at.elapsed() < self.details_lifetime()).then_some(details)
    }

    /// Returns how long details stay valid, which is long enough for every peer to be sent several reports.
    pub(super) fn details_lifetime(&self) -> Duration {
        Duration::from_secs(3 * u64::from(self.report_cycle_s()) + 2)
    }
}

impl Agent {
    /// Collects this node's details, including the guest families of all homes.
    pub(super) fn own_details(&mut self) -> Details {
        let node = |pid| {
            let (parent, job) = self.parent_and_job(pid);
            let is_unmovable = self.programs.migration_obstacle(pid).is_some();
            let is_pinned = self.programs.is_process_pinned(pid);
            (parent.is_some() || job.is_some() || is_unmovable || is_pinned).then_some(TreeNode {
                pid,
                parent,
                job,
                is_held: is_unmovable,
                is_pinned,
            })
        };
        let processes =
            self.reporter.report.processes.iter().filter_map(|process| node(process.pid)).collect();
        let (tasks, immobile) =
            (self.jobs.usage.tasks.clone(), self.jobs.usage.immobile.clone().into_iter().collect());
        let stays = self.programs.guest_meter.measure(
            &self.programs.families,
            self.programs.supervisor.cpu_times(),
            self.peers.details_lifetime(),
        );
        Details { processes, tasks, immobile, stays }
    }

    /// Returns the part of `all` to send to a peer. Empty details are sent only to replace earlier ones.
    pub(super) fn details_for(&mut self, id: NodeId, all: &Details) -> Option<Details> {
        if !self.peers.supports(id, MANAGES_TREES) {
            return None;
        }
        let mut details = all.clone();
        details.stays.retain(|stay| stay.family.home == id);
        let has_any = details != Details::default();
        let had_any = std::mem::replace(&mut self.peers.entry(id).was_sent_details, has_any);
        (has_any || had_any).then(|| truncated(details))
    }

    pub(super) fn on_details(&mut self, id: NodeId, details: Details) {
        let mut details = truncated(details);
        self.programs.on_stays(id, &self.peers.name_of(id), &std::mem::take(&mut details.stays));
        self.peers.entry(id).details = Some((details, Instant::now()));
    }

    /// Adds each listed process's parent, job, migration obstacle and pin to a view.
    pub(super) fn add_lineage(&self, view: &mut View, caller: Caller) {
        let redacted_reason =
            |home: &str| format!("the process's owner can see the reason with `homing why` at {home}");
        let own = view.processes.iter().filter(|process| process.home == view.node).filter_map(|process| {
            let may_read =
                caller.is_allowed(Action::ReadCommand, self.programs.managed.get(process.pid)?.uid);
            let obstacle = self
                .programs
                .migration_obstacle(process.pid)
                .map(|obstacle| if may_read { obstacle } else { redacted_reason(&view.node) });
            let (parent, job) = self.parent_and_job(process.pid);
            Some(Lineage {
                process: process.id(),
                parent,
                job,
                hold: obstacle,
                pinned: self.programs.is_process_pinned(process.pid),
            })
        });
        let others = self.peers.members.iter().flat_map(|member| {
            let nodes = self.peers.details(member.id).into_iter().flat_map(|details| &details.processes);
            nodes.map(move |node| Lineage {
                process: ProcessRef { home: member.name.clone(), pid: node.pid },
                parent: node.parent,
                job: node.job.clone(),
                hold: node.is_held.then(|| redacted_reason(&member.name)),
                pinned: node.is_pinned,
            })
        });
        view.lineage = own.chain(others).collect();
    }

    fn parent_and_job(&self, pid: u32) -> (Option<u32>, Option<String>) {
        let managed = &self.programs.managed;
        let parent = managed
            .last_reading(pid)
            .map(|observed| observed.process.parent)
            .filter(|parent| managed.get(*parent).is_some());
        (parent, self.programs.attempt_of(pid).map(|attempt| attempt.label.clone()))
    }
}

const TASKS_MAX: usize = 2000;

/// Maximum number of nodes listed per task.
const NODES_MAX: usize = 32;

const IMMOBILE_MAX: usize = 256;

const STAYS_MAX: usize = 2048;

const LABEL_BYTES_MAX: usize = 32;

const REASON_BYTES_MAX: usize = 400;

#[cfg(test)]
mod tests {
    use cluster::queue::TaskId;
    use policy::balance::NodeNumber;
    use transport::{ProcessId, wire};

    use super::*;
    use crate::agent::protocol::PeerRequest;

    #[test]
    fn the_largest_details_fit_a_message() {
        let long = "€".repeat(500);
        let (task, family) = (
            TaskId { job: u64::MAX, index: u32::MAX },
            ProcessId { home: NodeId([255; 32]), pid: u32::MAX, start_ticks: u64::MAX },
        );
        let usage = TaskUsage {
            task,
            attempt: u32::MAX,
            is_over: true,
            processes: u32::MAX,
            cpu_ms: u64::MAX,
            memory_bytes: Some(u64::MAX),
            nodes: vec![NodeNumber(u32::MAX); 100],
        };
        let node = TreeNode {
            pid: u32::MAX,
            parent: Some(u32::MAX),
            job: Some(long.clone()),
            is_held: true,
            is_pinned: true,
        };
        let details = Details {
            processes: vec![node; 5000],
            tasks: vec![usage; 5000],
            immobile: vec![(u64::MAX, long); 5000],
            stays: vec![
                GuestUsage {
                    family,
                    warden: u32::MAX,
                    cpu_ms: u64::MAX,
                    memory_bytes: Some(u64::MAX)
                };
                5000
            ],
        };
        wire::check(&PeerRequest::Details(Box::new(truncated(details)))).unwrap();
    }
}
