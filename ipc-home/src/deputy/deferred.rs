//! Applies the calls that a guest has completed ahead of home: changes to descriptors, opens and batches of writes.

use file_cache::{BATCH_BYTES_MAX, HeldDescriptor, LocalOpen, WriteBatch};
use machine::pid::LocalPid;
use machine::sys::Errno;

use super::calls::work::Work;
use super::descriptors::changes::LateFailure;
use super::descriptors::write_behind::{confirmation, is_ordinary};
use super::effects::{Effect, Effects};
use super::threads::{Thread, Threads};
use super::{Deputy, TraceResult};

impl Deputy {
    /// Queues a change for a leader. If that is busy with a call, another thread is asked to apply it.
    pub(super) fn queue_change(&mut self, pid: LocalPid, change: Work) {
        let Some(mut leader) = self.threads.take(pid) else { return };
        if leader.calls.is_full() {
            self.threads.fail_late(
                &mut self.effects,
                &mut leader,
                ("change to a descriptor".into(), Errno(libc::ENOBUFS)),
            );
        }
        leader.calls.enqueue(change);
        let is_leader_busy = leader.is_busy();
        self.threads.insert(leader);
        self.wake_thread(pid);
        let is_free = |thread: &&mut Thread| {
            thread.calls.tid != pid && !thread.is_busy() && !thread.shadow.is_exiting()
        };
        let helper = is_leader_busy.then(|| self.threads.of_process_mut(pid).find(is_free));
        if let Some(helper) = helper.flatten() {
            helper.calls.enqueue(Work::ChangesOfLeader);
            let tid = helper.calls.tid;
            self.wake_thread(tid);
        }
    }

    /// Makes a parked thread apply the changes that are queued for its leader.
    pub(super) fn apply_changes_of_leader(&mut self, thread: &mut Thread) -> TraceResult {
        while let Some(index) = self.threads.next_change_of_leader(thread)
            && let Some(leader) = self.threads.get_mut(thread.pid)
            && let Some(change) = leader.calls.queue.remove(index)
        {
            self.start_work(thread, change)?;
        }
        Ok(())
    }

    /// Handles a [`FromBody::LocalOpen`](crate::protocol::FromBody::LocalOpen) of this held file.
    pub fn on_local_open(&mut self, tid: LocalPid, open: LocalOpen, file: HeldDescriptor) {
        if self.processes.contains(tid) && !self.policy.is_confined() {
            self.queue_change(tid, Work::LocalOpen(open, file));
        }
    }

    /// Starts to write a batch in a parked thread. An empty batch only asks for a grant.
    pub(super) fn start_batch(&mut self, thread: &mut Thread, batch: WriteBatch, data: &[u8]) -> TraceResult {
        // Only a misbehaving guest sends data in these cases.
        let is_refused = self.policy.is_confined() || data.len() > BATCH_BYTES_MAX;
        if !is_refused && !data.is_empty() {
            thread.shadow.start_write(batch, data)?;
            thread.calls.on_started(&mut self.counts, Some(libc::SYS_write));
            return Ok(());
        }
        let (pid, tid) = (thread.pid, thread.calls.tid);
        let process = self.processes.get_mut(pid).filter(|_| !is_refused);
        let file = process.and_then(|process| process.file_for_grant(&self.mapped_objects, batch.fd));
        // No task but the main thread may be able to replace the descriptor.
        let is_granted = file.is_some_and(|file| is_ordinary(&file, pid, batch.fd))
            && tid == pid
            && self.threads.of_process(pid).all(|other| other.calls.tid == pid)
            && !self.processes.shares_descriptors_or_cwd(pid);
        self.effects.push_back(confirmation(tid, batch, is_granted));
        Ok(())
    }

    /// Handles the end of a batch, whose result is its size in bytes.
    pub(super) fn finish_batch(
        &mut self,
        thread: &mut Thread,
        batch: WriteBatch,
        result: Result<i64, Errno>,
    ) {
        self.coverage.on_result(thread.calls.tid, result.unwrap_or_else(|errno| -i64::from(errno.0)));
        match result {
            Ok(_) => {
                let process = self.processes.get_mut(thread.pid);
                let file = process.and_then(|process| process.file_for_grant(&self.mapped_objects, batch.fd));
                self.effects.push_back(confirmation(thread.calls.tid, batch, file.is_some()));
            }
            Err(errno) => self.threads.fail_late(
                &mut self.effects,
                thread,
                (format!("write to descriptor {}", batch.fd), errno),
            ),
        }
    }

    /// Makes a process exit after [`Effect::LateFailure`].
    pub fn exit_after_late_failure(&mut self, pid: LocalPid, status: i32) {
        // Only the thread that has found the failure is certain not to be blocked.
        let mut tids = Vec::new();
        for thread in self.threads.of_process_mut(pid) {
            thread.calls.queue.push_back(Work::Exit { nr: libc::SYS_exit_group, status });
            tids.push(thread.calls.tid);
        }
        tids.into_iter().for_each(|tid| self.wake_thread(tid));
    }
}

impl Threads {
    /// Reports the failure of a call that the guest has completed. The process executes nothing more, since it has
    /// gone on as if the call had succeeded.
    pub(super) fn fail_late(
        &mut self,
        effects: &mut Effects,
        thread: &mut Thread,
        (call, errno): LateFailure,
    ) {
        thread.calls.discard_all_work();
        self.of_process_mut(thread.pid).for_each(|other| other.calls.discard_all_work());
        effects.push_back(Effect::LateFailure { pid: thread.pid, call, errno });
    }
}
