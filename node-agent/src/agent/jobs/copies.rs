//! A migration turns the pages that relatives have shared since `fork` into copies. This estimates them for each process, so
//! that they do not count against its job. Where the figures are uncertain, it errs in favour of the job.

use machine::proc::{self, Memory};
use migration::procfs;

use crate::agent::{Agent, Event};

impl Agent {
    /// Measures what a job's process, and those that migrate with it, share with others before they leave home.
    pub(in crate::agent) fn credit_departure(&self, pid: u32) {
        if self.programs.attempt_of(pid).is_none() {
            return;
        }
        let group = self.programs.inspector.groups().into_iter().find(|group| group.contains(&pid));
        self.credit(group.unwrap_or_else(|| vec![pid]), |pid| {
            // Shared memory stays shared.
            let shmem_bytes = proc::process(pid)?.shmem_bytes;
            Some(Memory::of(pid)?.shared_bytes.saturating_sub(shmem_bytes))
        });
    }

    /// Credits the children that a job's family has forked at the guest `from`, after it has left that guest.
    pub(in crate::agent) fn credit_forks(&mut self, members: &[u32], from: &str) {
        if !members.iter().any(|pid| self.programs.attempt_of(*pid).is_some()) {
            return;
        }
        // The last children may be younger than the warden's last status.
        self.programs.find_descendants();
        let parent = |pid| Some(self.programs.care.seen(pid)?.process.parent);
        let is_member = |pid: &u32| members.contains(pid);
        let children = self
            .programs
            .care
            .iter()
            .map(|(pid, _)| pid)
            .filter(|pid| parent(*pid).is_some_and(|pid| is_member(&pid)));
        let forked: Vec<u32> = children.filter(|pid| procfs::is_forked_worker(*pid)).collect();
        if members.iter().all(|pid| self.programs.families.of_home_pid(*pid).is_none()) {
            return self.credit(forked, |pid| {
                let child = proc::process(pid)?;
                let private_bytes = child.own_bytes().saturating_sub(Memory::of(pid)?.shared_bytes);
                Some(private_bytes.min(proc::process(child.parent)?.anon_bytes))
            });
        }
        let report = self.peers.id_of(from).ok().and_then(|guest| self.peers.get(guest)?.report.as_ref());
        let size = |pid| {
            let mut bodies = report?.bodies.iter().filter(|body| body.family.home == self.node.me.id);
            Some(bodies.find(|body| body.pid == pid)?.rss_bytes)
        };
        let credit = |pid| Some((pid, size(parent(pid)?)?.min(size(pid).unwrap_or(u64::MAX))));
        for (pid, bytes) in forked.into_iter().filter(is_member).filter_map(credit).collect::<Vec<_>>() {
            self.programs.care.note_copied(pid, bytes);
        }
    }

    fn credit(&self, pids: Vec<u32>, measure: fn(u32) -> Option<u64>) {
        let events = self.events.clone();
        tokio::task::spawn_blocking(move || {
            let copies = pids.into_iter().filter_map(|pid| Some((pid, measure(pid)?))).collect();
            // The agent may have ended.
            let _ = events.blocking_send(Event::Copies(copies));
        });
    }
}
