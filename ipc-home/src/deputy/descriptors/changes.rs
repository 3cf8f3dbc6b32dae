//! Repeats at home the changes that the guest has made to descriptors.
//!
//! They are all queued for the process's leader, which keeps them in order. Any other thread applies them before it starts a
//! call, since the leader may be blocked or stopped.

use std::fs::File;
use std::os::fd::AsFd;

use file_cache::{DescriptorChange, HeldDescriptor, LocalOpen};
use machine::pid::LocalPid;
use machine::sys::{Errno, kcmp};
use migration::process::descriptors::{duplicate_descriptor, install_descriptor};
use migration::process::remote::Injector;
use migration::process::tracee::TraceError;

use crate::deputy::calls::execute::CallExecutor;
use crate::deputy::calls::work::Work;
use crate::deputy::state::{Effect, Thread};
use crate::deputy::{Deputy, TraceResult};

impl Deputy {
    /// Queues a change for a leader. If that is busy with a call, another thread is asked to apply it.
    pub(crate) fn queue_change(&mut self, pid: LocalPid, change: Work) {
        let Some(mut leader) = self.threads.remove(&pid) else { return };
        if leader.calls.is_full() {
            self.fail_late(&mut leader, "change to a descriptor".into(), Errno(libc::ENOBUFS));
        }
        leader.calls.enqueue(change);
        let is_busy = |thread: &Thread| {
            thread.shadow.current_call().is_some() || thread.calls.queue.iter().any(Work::is_call)
        };
        let is_leader_busy = is_busy(&leader);
        self.threads.insert(pid, leader);
        self.wake_thread(pid);
        let is_free =
            |thread: &&mut Thread| thread.pid == pid && !is_busy(thread) && !thread.shadow.is_exiting();
        if is_leader_busy
            && let Some(helper) =
                self.threads.values_mut().filter(|thread| thread.calls.tid != pid).find(is_free)
        {
            helper.calls.enqueue(Work::ChangesOfLeader);
            let tid = helper.calls.tid;
            self.wake_thread(tid);
        }
    }

    /// Returns the position of the first change in the queue of a thread's leader, if the thread can apply it.
    pub(crate) fn next_change_of_leader(&self, thread: &Thread) -> Option<usize> {
        let index = self.threads.get(&thread.pid)?.calls.queue.iter().position(Work::changes_descriptors)?;
        kcmp::share_files(thread.pid, thread.calls.tid).then_some(index)
    }

    /// Makes a parked thread repeat a change that its body has made. No signal can interrupt that.
    pub(crate) fn apply_descriptor_change(
        &mut self,
        thread: &mut Thread,
        change: DescriptorChange,
    ) -> TraceResult {
        let number = |fd: i32| u64::from(fd.cast_unsigned());
        match change {
            DescriptorChange::Seek(fd, offset) => {
                self.mirror_call(thread, libc::SYS_lseek, [number(fd), offset]).map(drop)
            }
            DescriptorChange::Close(fd) => {
                // The last close of a deleted file waits for the disk, possibly longer than an injected call may take.
                let process = self.processes.get_mut(&thread.pid);
                let _last_reference = process.and_then(|process| process.in_warden.duplicate(thread.pid, fd));
                self.mirror_call(thread, libc::SYS_close, [number(fd), 0]).map(drop)
            }
            DescriptorChange::Duplicate { old, new, close_on_exec } => {
                let flags = if close_on_exec { libc::O_CLOEXEC } else { 0 };
                let outcome = self.inject_with_scratch(thread, |injector, scratch| {
                    duplicate_descriptor(injector, scratch, [old, new, flags].map(number))
                })?;
                if let Err(errno) = outcome {
                    self.fail_late(thread, format!("duplication to descriptor {new}"), errno);
                }
                Ok(())
            }
        }
    }

    /// Makes a parked thread apply the changes that are queued for its leader.
    pub(crate) fn apply_changes_of_leader(&mut self, thread: &mut Thread) -> TraceResult {
        while let Some(index) = self.next_change_of_leader(thread)
            && let Some(leader) = self.threads.get_mut(&thread.pid)
            && let Some(change) = leader.calls.queue.remove(index)
        {
            self.start_work(thread, change)?;
        }
        Ok(())
    }

    /// Handles a [`FromBody::LocalOpen`](crate::protocol::FromBody::LocalOpen) of this held file.
    pub fn on_local_open(&mut self, tid: LocalPid, open: LocalOpen, file: HeldDescriptor) {
        if self.processes.contains_key(&tid) && self.confinement.is_none() {
            self.queue_change(tid, Work::LocalOpen(open, file));
        }
    }

    /// Gives a parked thread the descriptor that its body has opened.
    pub(crate) fn apply_local_open(
        &mut self,
        thread: &mut Thread,
        open: LocalOpen,
        held: &HeldDescriptor,
    ) -> TraceResult {
        let pid = thread.pid;
        let outcome = match held.open_again(open) {
            Ok(file) => self.inject_with_scratch(thread, |injector, scratch| {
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

    /// Lets `calls` inject calls into a parked thread, and passes it the process's memory with a scratch address.
    fn inject_with_scratch<T>(
        &self,
        thread: &mut Thread,
        calls: impl FnOnce(&mut Injector<'_>, (&File, u64)) -> TraceResult<T>,
    ) -> TraceResult<T> {
        let (pid, is_job_stopped) = (thread.pid, thread.signals.is_job_stopped && !self.is_recalled);
        let memory = &self.processes.get(&pid).ok_or(TraceError::Died(pid))?.memory.proc_mem;
        let scratch = (memory, self.tracer.reserved_region.scratch_address());
        thread.shadow.inject_keeping_stop(is_job_stopped, |injector| calls(injector, scratch))
    }

    /// Reports the failure of a call that the guest has completed. The process executes nothing more, since it has
    /// gone on as if the call had succeeded.
    pub(super) fn fail_late(&mut self, thread: &mut Thread, call: String, errno: Errno) {
        thread.calls.discard_all_work();
        let others = self.threads.values_mut().filter(|other| other.pid == thread.pid);
        others.for_each(|other| other.calls.discard_all_work());
        self.effects.push_back(Effect::LateFailure { pid: thread.pid, call, errno });
    }

    /// Makes a process exit after [`Effect::LateFailure`].
    pub fn exit_after_late_failure(&mut self, pid: LocalPid, status: i32) {
        // Only the thread that has found the failure is certain not to be blocked.
        let mut tids = Vec::new();
        for (tid, thread) in self.threads.iter_mut().filter(|(_, thread)| thread.pid == pid) {
            thread.calls.queue.push_back(Work::Exit { nr: libc::SYS_exit_group, status });
            tids.push(*tid);
        }
        tids.into_iter().for_each(|tid| self.wake_thread(tid));
    }
}
