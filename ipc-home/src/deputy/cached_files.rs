//! The deputy's part of the [file cache](file_cache): the files that can have a snapshot, their content, and the changes that the guest
//! makes to their descriptors.

use std::fs::File;

use bytes::Bytes;
use file_cache::{CHUNK_BYTES, Chunk, DescriptorChange};
use machine::pid::LocalPid;
use rustix::fs::{OFlags, fcntl_getfl};

use super::execute::CallExecutor;
use super::in_warden::LENGTH_BYTES;
use super::state::{Effect, Thread};
use super::{Deputy, TraceResult};
use crate::protocol::{NextRead, ToBody};

impl Deputy {
    /// Duplicates a descriptor of a thread, if no other thread can use it and it only reads a regular
    /// file on a local file system.
    pub fn file_for_snapshot(&mut self, tid: LocalPid, fd: i32) -> Option<File> {
        (self.processes.contains_key(&tid) && self.threads_of(tid).count() == 1).then_some(())?;
        let file = self.processes.get_mut(&tid)?.in_warden.duplicate(tid, fd)?;
        let flags = fcntl_getfl(&file).ok()?;
        (!flags.intersects(OFlags::ACCMODE | OFlags::PATH | OFlags::DIRECT)).then_some(file)
    }

    /// Sends a part of a file that the program could read itself, without moving its offset.
    pub(super) fn send_chunk(&mut self, tid: LocalPid, chunk: Chunk) {
        let is_confined = self.is_confined();
        let read =
            NextRead { fd: chunk.fd.cast_unsigned().into(), offset: Some(chunk.offset), bytes: CHUNK_BYTES };
        let process = self.processes.get_mut(&tid).filter(|_| !is_confined);
        let outputs = process.and_then(|process| process.in_warden.preview_read(tid, read));
        let tail = outputs.map(|outputs| Bytes::from(outputs).slice(LENGTH_BYTES..)).unwrap_or_default();
        self.effects.push_back(Effect::SendToBody { tid, message: ToBody::FileChunk(chunk), tail });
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
