//! The deputy's part of the [file cache](file_cache): the files that can have a snapshot, and their content.

use std::fs::File;
use std::time::SystemTime;

use bytes::Bytes;
use file_cache::{CHUNK_BYTES, Chunk, Reach};
use machine::pid::LocalPid;
use rustix::fs::{OFlags, fcntl_getfl};

use crate::deputy::Deputy;
use crate::deputy::memory::content_keys::has_version;
use crate::deputy::process::Process;
use crate::store::ContentKey;

impl Process {
    /// Reads a part of a file that the program could read itself, without moving its offset. Also returns `key` if that
    /// names the content.
    pub(crate) fn read_chunk(
        &mut self,
        chunk: &Chunk,
        key: Option<ContentKey>,
    ) -> Option<(Bytes, Option<ContentKey>)> {
        let (data, file) = self.in_warden.read_ahead(self.pid, chunk.fd, chunk.offset, CHUNK_BYTES)?;
        // The descriptor can be replaced at any time, so only the file that was read can vouch for the key.
        Some((data.into(), key.filter(|key| has_version(file.metadata(), key))))
    }
}

impl Deputy {
    /// Duplicates a readable descriptor of a regular file on a local file system, if no other thread's call can affect it.
    pub fn file_for_snapshot(&mut self, tid: LocalPid, fd: i32) -> Option<File> {
        let is_undisturbed = |pid: &_| self.threads.is_undisturbed(*pid, tid, Reach::descriptor(fd));
        let pid = self.threads.process_of(tid).filter(is_undisturbed)?;
        let file = self.processes.get_mut(pid)?.in_warden.duplicate(pid, fd)?;
        let flags = fcntl_getfl(&file).ok()?;
        (!flags.intersects(OFlags::WRONLY | OFlags::PATH | OFlags::DIRECT)).then_some(file)
    }

    /// Returns the key of a file from [`Deputy::file_for_snapshot`], whose snapshot has just been taken.
    #[must_use]
    pub fn key_for_snapshot(&self, pid: LocalPid, file: &File) -> Option<ContentKey> {
        self.mapped_objects.content_keys(&self.policy)?.key_of_open_file(pid, file, SystemTime::now())
    }

    /// Returns whether a process's descriptors stay as they are until its guest sends another call.
    #[must_use]
    pub fn has_settled_descriptors(&self, tid: LocalPid) -> bool {
        self.threads.get(tid).is_some_and(|thread| {
            thread.calls.queue.is_empty()
                && thread.shadow.current_call().is_none()
                && self.threads.is_undisturbed(thread.pid, tid, Reach::TABLE)
                && !self.processes.shares_descriptors_or_cwd(thread.pid)
        })
    }
}
