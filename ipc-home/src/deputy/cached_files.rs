//! The deputy's part of the [file cache](file_cache): the files that can have a snapshot, and the changes that the guest
//! makes to their descriptors.

use std::fs::File;

use file_cache::DescriptorChange;
use machine::pid::LocalPid;
use rustix::fs::{OFlags, fcntl_getfl};

use super::execute::CallExecutor;
use super::state::Thread;
use super::{Deputy, TraceResult};

impl Deputy {
    /// Duplicates a descriptor that a thread has just opened, if no other thread can use it and it only reads a regular
    /// file on a local file system.
    pub fn file_for_snapshot(&mut self, tid: LocalPid, fd: i32) -> Option<File> {
        (self.processes.contains_key(&tid) && self.threads_of(tid).count() == 1).then_some(())?;
        let file = self.processes.get_mut(&tid)?.in_warden.duplicate(tid, fd)?;
        let flags = fcntl_getfl(&file).ok()?;
        (!flags.intersects(OFlags::ACCMODE | OFlags::PATH | OFlags::DIRECT)).then_some(file)
    }

    /// Returns whether a stopped thread may have a signal that has not been forwarded yet.
    #[must_use]
    pub fn has_pending_signal(&self, tid: LocalPid) -> bool {
        self.threads.get(&tid).is_none_or(|thread| thread.shadow.has_pending_signal())
    }

    /// Makes a parked thread repeat a change that its body has made. No signal can interrupt that.
    pub(super) fn apply_descriptor_change(
        &mut self,
        thread: &mut Thread,
        change: DescriptorChange,
    ) -> TraceResult {
        let (DescriptorChange::Seek(fd, _) | DescriptorChange::Close(fd)) = change;
        let number = u64::from(fd.cast_unsigned());
        let is_job_stopped = thread.signals.is_job_stopped && !self.is_recalled;
        match change {
            DescriptorChange::Seek(_, offset) => {
                thread.shadow.inject_call(libc::SYS_lseek, [number, offset], is_job_stopped)
            }
            DescriptorChange::Close(_) => {
                // The last close of a deleted file waits for the disk, possibly longer than an injected call may take.
                let process = self.processes.get_mut(&thread.pid);
                let _last_reference = process.and_then(|process| process.in_warden.duplicate(thread.pid, fd));
                thread.shadow.inject_call(libc::SYS_close, [number, 0], is_job_stopped)
            }
        }
    }
}
