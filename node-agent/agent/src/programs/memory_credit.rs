//! A migration turns the pages that related processes have shared since `fork` into private copies. This module
//! estimates those bytes for each process, so that they do not count against its job's memory limit. When in doubt, it
//! errs in favour of the job.

use machine::procfs::{self, ProcessMemory};
use protocol::control::Sharing;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

use super::ProcessRegistry;
use crate::event::Event;
use crate::peers::Peers;

/// A measurement of the copy-on-write memory of processes that may leave home. It earns no credit if it is dropped.
pub(crate) struct DepartureMeasurement {
    started_ticks: u64,
    shared_bytes: JoinHandle<Vec<(u32, u64)>>,
}

impl DepartureMeasurement {
    /// Reports the result to the agent, because the target has accepted the processes.
    pub(crate) async fn report(self, events: &mpsc::Sender<Event>) {
        if let Ok(copies) = self.shared_bytes.await {
            Event::DepartureMeasured { started_ticks: self.started_ticks, copies }.send_to(events).await;
        }
    }
}

impl ProcessRegistry {
    /// Starts to measure the copy-on-write memory that a job's process, and those that migrate with it, share with others
    /// before they leave home.
    pub(crate) fn measure_departure(&self, pid: u32, sharing: Sharing) -> Option<DepartureMeasurement> {
        self.attempt_of(pid)?;
        let group = self.inspector.memory_sharing_groups().into_iter().find(|group| group.contains(&pid));
        let group = group.filter(|_| sharing == Sharing::Together);
        let leaving = group.unwrap_or_else(|| vec![pid]);
        let measure = |pid| {
            // Shared memory segments are not copied, so they earn no credit.
            let shmem_bytes = procfs::process(pid)?.shmem_bytes;
            Some((pid, ProcessMemory::measure(pid)?.shared_bytes.saturating_sub(shmem_bytes)))
        };
        let shared_bytes = spawn_blocking(move || leaving.into_iter().filter_map(measure).collect());
        Some(DepartureMeasurement { started_ticks: procfs::now_ticks(), shared_bytes })
    }

    /// Exempts the copies that a migration from home makes from the job's memory limit.
    pub(crate) fn on_departure_measured(&mut self, started_ticks: u64, copies: &[(u32, u64)]) {
        for &(pid, _) in copies {
            self.pass_credit_to_child(pid);
            self.managed.record_departure(pid, started_ticks);
        }
        copies.iter().for_each(|&(pid, bytes)| self.managed.record_copied_bytes(pid, bytes));
    }

    /// Gives the credit from a process's earlier migrations to a child that it has forked since, before it leaves home again.
    /// That child keeps the old copies, and the process gets new ones.
    fn pass_credit_to_child(&mut self, pid: u32) {
        let Some(bytes @ 1..) = self.managed.get(pid).map(|parent| parent.copied_bytes) else {
            return;
        };
        self.manage_new_descendants();
        let managed = &mut self.managed;
        let start_ticks = |child: &u32| managed.get(*child).map(|child| child.start_ticks);
        if let Some(youngest) =
            managed.forked_children_with_copies(&[pid]).into_iter().max_by_key(start_ticks)
        {
            managed.record_copied_bytes(youngest, bytes);
        }
    }

    /// Credits processes that leave home with the memory of children that they have forked during pre-copy, which the
    /// measurement before their departure has missed. The copies arise at home already, when pre-copy reads the pages.
    /// `moved_bytes` is the size of all the processes together.
    pub(crate) fn discount_forks_during_departure(&mut self, members: &[u32], moved_bytes: u64) {
        if !members.iter().any(|pid| self.attempt_of(*pid).is_some()) {
            return;
        }
        self.manage_new_descendants();
        let children = self.managed.forked_children_with_copies(members).into_iter();
        for child in children.filter(|pid| !members.contains(pid)).filter_map(procfs::process) {
            self.managed.record_copied_bytes(child.parent, child.anon_bytes.min(moved_bytes));
        }
    }

    /// Estimates the memory that a job's processes shared with the children that they forked on guest `from`, which the
    /// family has just left. The copies that the migration made then do not count against the job's memory limit.
    pub(crate) fn discount_forked_memory(
        &mut self,
        members: &[u32],
        from: &str,
        peers: &Peers,
        events: &mpsc::Sender<Event>,
    ) {
        if !members.iter().any(|pid| self.attempt_of(*pid).is_some()) {
            return;
        }
        // Rescan, because the newest children may have been forked after the warden's last status report.
        self.manage_new_descendants();
        let parent = |pid| Some(self.managed.last_reading(pid)?.process.parent);
        let is_member = |pid: &u32| members.contains(pid);
        let forked = self.managed.forked_children_with_copies(members);
        if members.iter().all(|pid| self.families.by_home_pid(*pid).is_none()) {
            return measure_returned_children(forked, events.clone());
        }
        let bodies = peers.bodies_at(from).iter().filter(|body| body.family.home == self.supervisor.node_id);
        let size = |pid| Some(bodies.clone().find(|body| body.pid == pid)?.rss_bytes);
        let credit = |pid| Some((pid, size(parent(pid)?)?.min(size(pid).unwrap_or(u64::MAX))));
        for (pid, bytes) in forked.into_iter().filter(is_member).filter_map(credit).collect::<Vec<_>>() {
            self.managed.record_copied_bytes(pid, bytes);
        }
    }
}

/// Credits children that have come home with the private memory that they may have shared with their parents.
fn measure_returned_children(children: Vec<u32>, events: mpsc::Sender<Event>) {
    let measure = |pid| {
        let child = procfs::process(pid)?;
        let private_bytes = child.non_file_bytes().saturating_sub(ProcessMemory::measure(pid)?.shared_bytes);
        Some((pid, private_bytes.min(procfs::process(child.parent)?.anon_bytes)))
    };
    spawn_blocking(move || {
        let copies = children.into_iter().filter_map(measure).collect();
        // Sending fails only if the agent is shutting down.
        let _ = events.blocking_send(Event::SharedMemoryMeasured(copies));
    });
}
