//! Records how much of each process's memory is a copy that a migration has made of pages shared since `fork`.

use machine::procfs;

use super::{ManagedProcess, ManagedProcesses};

impl ManagedProcesses {
    pub(crate) fn record_departure(&mut self, pid: u32, ticks: u64) {
        self.processes.entry(pid).and_modify(|entry| entry.departure_ticks = ticks);
    }

    /// Returns the children of these processes that have not called `exec`, and that may have copies from a migration: those
    /// that are among `parents` themselves, or were forked since their parent last began to leave home.
    pub(crate) fn forked_children_with_copies(&self, parents: &[u32]) -> Vec<u32> {
        let with_copies = |(pid, entry): (u32, &ManagedProcess)| {
            let parent = self.snapshot(pid)?.parent;
            let departure_ticks = self.get(parent).filter(|_| parents.contains(&parent))?.departure_ticks;
            (parents.contains(&pid) || entry.start_ticks >= departure_ticks).then_some(pid)
        };
        self.iter().filter_map(with_copies).filter(|pid| procfs::is_forked_without_exec(*pid)).collect()
    }

    /// Records how much memory a process shared with others when it left home.
    pub(crate) fn record_copied_bytes(&mut self, pid: u32, bytes: u64) {
        let (Some(entry), Some(stat)) = (self.processes.get_mut(&pid), procfs::stat(pid)) else { return };
        entry.forget_copies_after_exec(&stat);
        if entry.copied_bytes < bytes {
            (entry.copied_bytes, entry.stack_with_copies) = (bytes, procfs::stack_start(&stat));
            (entry.is_found_by_scan, self.is_unsaved) = (false, true);
        }
    }
}

impl ManagedProcess {
    pub(super) fn forget_copies_after_exec(&mut self, stat: &str) {
        if self
            .stack_with_copies
            .is_some_and(|before| procfs::stack_start(stat).is_some_and(|now| now != before))
        {
            (self.copied_bytes, self.stack_with_copies) = (0, None);
        }
    }
}
