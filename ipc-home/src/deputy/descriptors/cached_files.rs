//! The deputy's part of the [file cache](file_cache): the files that can have a snapshot, and their content.

use std::fs::File;
use std::time::SystemTime;

use bytes::Bytes;
use file_cache::{CHUNK_BYTES, Chunk, Reach};
use machine::pid::LocalPid;
use machine::sys::kcmp;
use rustix::fs::{OFlags, fcntl_getfl};

use crate::deputy::Deputy;
use crate::deputy::calls::execute::CallExecutor;
use crate::deputy::calls::work::Work;
use crate::deputy::memory::content_keys::has_version;
use crate::deputy::state::{Effect, Thread};
use crate::protocol::ToBody;
use crate::store::ContentKey;

impl Deputy {
    /// Returns the process of a thread.
    #[must_use]
    pub fn pid_of(&self, tid: LocalPid) -> Option<LocalPid> {
        self.threads.get(&tid).map(|thread| thread.pid)
    }

    /// Duplicates a readable descriptor of a regular file on a local file system, if no other thread's call can affect it.
    pub fn file_for_snapshot(&mut self, tid: LocalPid, fd: i32) -> Option<File> {
        let pid = self.pid_of(tid).filter(|pid| self.is_undisturbed(*pid, tid, Reach::descriptor(fd)))?;
        let file = self.processes.get_mut(&pid)?.in_warden.duplicate(pid, fd)?;
        let flags = fcntl_getfl(&file).ok()?;
        (!flags.intersects(OFlags::WRONLY | OFlags::PATH | OFlags::DIRECT)).then_some(file)
    }

    /// Returns whether a thread has its leader's descriptors, and no other thread has work that can affect `subject`. The
    /// guest does not know of calls that began before the family arrived there.
    fn is_undisturbed(&self, pid: LocalPid, tid: LocalPid, subject: Reach) -> bool {
        let can_affect = |nr, first_arg| Reach::of_system_call(nr, first_arg).overlaps(subject);
        let is_disturbing = |thread: &Thread| {
            let mut queued = thread.calls.queue.iter().filter_map(Work::as_call);
            thread.shadow.current_call().is_some_and(|call| can_affect(call.nr, call.first_arg))
                || queued.any(|call| can_affect(call.nr, call.first_arg))
        };
        (tid == pid || kcmp::share_files(pid, tid))
            && !self.threads_of(pid).filter(|thread| thread.calls.tid != tid).any(is_disturbing)
    }

    /// Sends a part of a file that the program could read itself, without moving its offset.
    pub(crate) fn send_chunk(&mut self, tid: LocalPid, chunk: Chunk, key: Option<ContentKey>) {
        let is_confined = self.is_confined();
        let pid = self.pid_of(tid).filter(|_| !is_confined);
        let read = pid.and_then(|pid| {
            self.processes.get_mut(&pid)?.in_warden.read_ahead(pid, chunk.fd, chunk.offset, CHUNK_BYTES)
        });
        // The descriptor can be replaced at any time, so only the file that was read can vouch for the key.
        let key = key.filter(|key| read.as_ref().is_some_and(|(_, file)| has_version(file.metadata(), key)));
        let tail = read.map(|(data, _)| Bytes::from(data)).unwrap_or_default();
        self.effects.push_back(Effect::SendToBody { tid, message: ToBody::FileChunk(chunk, key), tail });
    }

    /// Returns the key of a file from [`Deputy::file_for_snapshot`], whose snapshot has just been taken.
    #[must_use]
    pub fn key_for_snapshot(&self, pid: LocalPid, file: &File) -> Option<ContentKey> {
        self.content_keys()?.key_of_open_file(pid, file, SystemTime::now())
    }

    /// Returns whether a stopped thread may have a signal that has not been forwarded yet.
    #[must_use]
    pub fn has_pending_signal(&self, tid: LocalPid) -> bool {
        self.threads.get(&tid).is_none_or(|thread| thread.shadow.has_pending_signal())
    }

    /// Returns whether a process's descriptors stay as they are until its guest sends another call.
    #[must_use]
    pub fn has_settled_descriptors(&self, tid: LocalPid) -> bool {
        self.threads.get(&tid).is_some_and(|thread| {
            thread.calls.queue.is_empty()
                && thread.shadow.current_call().is_none()
                && self.is_undisturbed(thread.pid, tid, Reach::TABLE)
                && !self.shares_descriptors_or_cwd(thread.pid)
        })
    }

    pub(super) fn shares_descriptors_or_cwd(&self, pid: LocalPid) -> bool {
        self.pids().any(|other| other != pid && kcmp::share_files_or_cwd(pid, other))
    }
}
