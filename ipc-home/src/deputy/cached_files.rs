//! The deputy's part of the [file cache](file_cache): the files that can have a snapshot, their content, and the changes that the guest
//! makes to their descriptors.

use std::fs::File;
use std::os::fd::AsFd;

use bytes::Bytes;
use file_cache::{CHUNK_BYTES, Chunk, DescriptorChange, HeldDescriptor, LocalOpen};
use machine::pid::LocalPid;
use machine::sys::Errno;
use migration::process::descriptors::install_descriptor;
use migration::process::tracee::TraceError;
use rustix::fs::{OFlags, fcntl_getfl};

use super::execute::CallExecutor;
use super::in_warden::LENGTH_BYTES;
use super::state::{Effect, Thread};
use super::work::Work;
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
        let (nr, offset, _last_reference) = match change {
            DescriptorChange::Seek(_, offset) => (libc::SYS_lseek, offset, None),
            DescriptorChange::Close(_) => {
                // The last close of a deleted file waits for the disk, possibly longer than an injected call may take.
                let process = self.processes.get_mut(&thread.pid);
                (libc::SYS_close, 0, process.and_then(|process| process.in_warden.duplicate(thread.pid, fd)))
            }
        };
        self.mirror_call(thread, nr, [number, offset])
    }

    /// Returns whether a process's descriptors stay as they are until the next message of its only thread.
    #[must_use]
    pub fn has_settled_descriptors(&self, tid: LocalPid) -> bool {
        let is_idle =
            |thread: &Thread| thread.calls.queue.is_empty() && thread.shadow.current_call().is_none();
        self.threads.get(&tid).is_some_and(|thread| thread.pid == tid && is_idle(thread))
            && self.has_private_descriptors(tid)
    }

    /// Handles a [`FromBody::LocalOpen`](crate::protocol::FromBody::LocalOpen) of this held file.
    pub fn on_local_open(&mut self, tid: LocalPid, open: LocalOpen, file: HeldDescriptor) {
        if let Some(thread) =
            self.threads.get_mut(&tid).filter(|thread| thread.pid == tid && self.confinement.is_none())
        {
            thread.calls.enqueue(Work::LocalOpen(open, file));
            self.wake_thread(tid);
        }
    }

    /// Gives a parked thread the descriptor that its body has opened.
    pub(super) fn apply_local_open(
        &mut self,
        thread: &mut Thread,
        open: LocalOpen,
        held: &HeldDescriptor,
    ) -> TraceResult {
        let (pid, is_job_stopped) = (thread.pid, thread.signals.is_job_stopped && !self.is_recalled);
        let memory = &self.processes.get(&pid).ok_or(TraceError::Died(pid))?.memory.proc_mem;
        let scratch = (memory, self.tracer.reserved_region.scratch_address());
        let outcome = match held.open_again(open) {
            Ok(file) => thread.shadow.inject_keeping_stop(is_job_stopped, |injector| {
                let descriptor = (file.as_fd(), open.flags & libc::O_CLOEXEC != 0);
                install_descriptor(injector, pid, scratch, descriptor, open.fd.cast_unsigned().into())
            })?,
            Err(error) => Err(error.into()),
        };
        if let Err(errno) = outcome {
            self.fail_late(thread, format!("open of descriptor {}", open.fd), errno);
        }
        Ok(())
    }

    /// Reports the failure of a call that the guest has completed. The thread executes nothing more, since its program has
    /// gone on as if the call had succeeded.
    pub(super) fn fail_late(&mut self, thread: &mut Thread, call: String, errno: Errno) {
        thread.calls.discard_all_work();
        self.effects.push_back(Effect::LateFailure { pid: thread.pid, call, errno });
    }

    /// Makes a process exit after [`Effect::LateFailure`].
    pub fn exit_after_late_failure(&mut self, pid: LocalPid, status: i32) {
        if let Some(thread) = self.threads.get_mut(&pid) {
            thread.calls.queue.push_back(Work::Exit { nr: libc::SYS_exit_group, status });
            self.wake_thread(pid);
        }
    }
}
