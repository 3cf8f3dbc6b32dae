//! The table of a family's processes and threads on this guest.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::os::fd::{AsFd, OwnedFd};
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::pidfd;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, RESTART_BLOCK};
use machine::sys::seccomp::{self, NotificationReply};
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::{Running, Waiter};

use super::accounts::CpuAccounts;
use super::freeze::Freeze;
use super::process::BodyProcess;
use super::state::{NextState, PendingCall, ThreadLost, ThreadState};
use super::thread::Thread;
use crate::guest::calls::come_home::FamilyPermissions;
use crate::guest::calls::replies::is_restart;
use crate::guest::memory::{BodyMemory, MissingPage};
use crate::guest::uplink::Uplink;
use crate::protocol::{CallAttempt, FromBody};
use crate::syscall::marshal::Request;

/// The processes and threads of a family, with the means to control them and to reach their deputies. This is the
/// context that handlers and the other parts of a [`GuestFamily`](crate::guest::GuestFamily) work on.
#[derive(Debug)]
pub struct Bodies {
    /// The processes by their PID at home.
    pub processes: BTreeMap<HomePid, BodyProcess>,
    /// The threads by their TID at home.
    pub(crate) threads: foldhash::HashMap<HomePid, Thread>,
    /// Maps a TID in the warden's PID namespace to the TID at home.
    pub home_tids: HashMap<LocalPid, HomePid>,
    pub(crate) reserved_region: ReservedRegion,
    pub(crate) waiter: Rc<Waiter>,
    /// The permissions that home has given the family.
    pub permissions: FamilyPermissions,
    /// The way home.
    pub uplink: Uplink,
    pub(crate) missing_pages: VecDeque<MissingPage>,
    pub(crate) freeze: Freeze,
    pub(crate) cpu_accounts: CpuAccounts,
    /// Processes whose deputy exited before home's reply to their clone arrived.
    pub(crate) exited_before_reply: HashSet<HomePid>,
}

impl Bodies {
    pub(crate) fn process_of(&self, tid: HomePid) -> Option<&BodyProcess> {
        self.processes.get(&self.threads.get(&tid)?.pid)
    }

    pub(crate) fn process_of_mut(&mut self, tid: HomePid) -> Option<&mut BodyProcess> {
        self.processes.get_mut(&self.threads.get(&tid)?.pid)
    }

    pub(crate) fn pid_of(&self, tid: HomePid) -> Option<HomePid> {
        self.threads.get(&tid).map(|thread| thread.pid)
    }

    pub(crate) fn memory_of(&self, tid: HomePid) -> Option<BodyMemory<'_>> {
        self.process_of(tid).map(BodyMemory::new)
    }

    pub(crate) fn thread_mut(&mut self, tid: HomePid) -> Result<&mut Thread, ThreadLost> {
        self.threads.get_mut(&tid).ok_or(ThreadLost)
    }

    /// Returns the threads of a process with their TIDs, in no particular order.
    pub(crate) fn threads_of(&self, pid: HomePid) -> impl Iterator<Item = (HomePid, &Thread)> {
        self.threads.iter().filter(move |(_, thread)| thread.pid == pid).map(|(tid, thread)| (*tid, thread))
    }

    pub(crate) fn tids_of(&self, pid: HomePid) -> Vec<HomePid> {
        self.threads_of(pid).map(|(tid, _)| tid).collect()
    }

    /// Returns the number of threads in one process.
    #[must_use]
    pub fn thread_count(&self, pid: HomePid) -> usize {
        self.threads_of(pid).count()
    }

    pub(crate) fn set_state(&mut self, tid: HomePid, next: NextState) {
        let next = match next {
            Ok(ThreadState::Resuming(task, signal)) => self.resume_thread(tid, task, signal),
            next => next,
        };
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.state = next.unwrap_or(ThreadState::Lost);
        }
    }

    /// Returns whether any thread has a clone in progress.
    pub(crate) fn has_clone_in_progress(&self) -> bool {
        self.threads.values().any(Thread::is_cloning)
    }

    /// Returns whether any thread of this thread's process is executing a clone in the guest's kernel.
    pub(crate) fn is_forking(&self, tid: HomePid) -> bool {
        let pid = self.pid_of(tid);
        self.threads.values().any(|thread| Some(thread.pid) == pid && thread.pending_clone.is_some())
    }

    /// Returns whether no other thread or process uses this thread's address space.
    pub(crate) fn is_alone_in_memory(&self, tid: HomePid) -> bool {
        let (Some(pid), Some(own)) = (self.pid_of(tid), self.process_of(tid)) else { return false };
        self.thread_count(pid) == 1 && !own.shares_parent_memory && self.memory_sharers(own).count() == 1
    }

    /// Returns the PIDs of the processes that use the address space of `process`, including its own.
    pub(crate) fn memory_sharers(&self, process: &BodyProcess) -> impl Iterator<Item = HomePid> {
        let sharers =
            self.processes.iter().filter(|(_, other)| Arc::ptr_eq(&other.uffd_events, &process.uffd_events));
        sharers.map(|(pid, _)| *pid)
    }

    /// Returns whether this thread may bring the family home. A `vfork` child may not, because its parent is blocked
    /// until the exec and could not migrate.
    pub(crate) fn can_come_home(&self, tid: HomePid) -> bool {
        self.permissions.allows_coming_home
            && self.process_of(tid).is_some_and(|process| !process.shares_parent_memory)
    }

    /// Assigns the sequence number of the thread's next call.
    pub(crate) fn next_seq(&mut self, tid: HomePid) -> Result<u64, ThreadLost> {
        let thread = self.thread_mut(tid)?;
        thread.seq += 1;
        Ok(thread.seq)
    }

    /// Sends a call that does not wait in a seccomp notification to the thread's shadow thread.
    pub(crate) fn send_call(&mut self, tid: HomePid, request: Request, image: Bytes, attempt: CallAttempt) {
        self.uplink.statistics.forwarded_calls += 1;
        let Ok(seq) = self.next_seq(tid) else { return };
        self.uplink.send_with_tail(tid, FromBody::Call { seq, request, attempt, wants: None }, image);
    }

    /// Responds to a seccomp notification. For a restart code the thread is also interrupted, because the kernel
    /// handles restarts only on the way through a stop or signal.
    pub(crate) fn respond_to_call(
        &mut self,
        task: Running,
        call: &PendingCall,
        reply: NotificationReply,
    ) -> NextState {
        let reply = match reply {
            NotificationReply::Return(RESTART_BLOCK) => NotificationReply::Return(ERESTARTNOHAND),
            other => other,
        };
        let is_held = self.must_hold(call.tid);
        let thread = self.threads.get_mut(&call.tid).ok_or(ThreadLost)?;
        let restarts = matches!(reply, NotificationReply::Return(result) if is_restart(result));
        let was_never_started = reply == NotificationReply::Return(ERESTARTNOINTR);
        thread.interrupted_at_home = restarts && !was_never_started;
        // A signal that only the call's mask unblocks must stay pending, or the repeated call would wait for another.
        thread.signals.mask_for_delivery.take_if(|_| was_never_started);
        let interrupts = restarts || is_held || thread.signals.mask_for_delivery.is_some();
        let is_awake = std::mem::take(&mut thread.signals.was_woken_in_call) || interrupts;
        if interrupts {
            task.interrupt()?;
        }
        let process = self.processes.get(&thread.pid).ok_or(ThreadLost)?;
        if is_awake {
            wait_until_asleep(task.tid());
        }
        // ENOENT means that the caller was killed. Its exit is reported separately.
        let _ = seccomp::reply(process.listener.as_fd(), call.notification_id, reply);
        Ok(ThreadState::Running(task))
    }

    /// Ends a call that waits in a seccomp notification, with this result or restart code.
    pub(crate) fn return_from_call(&mut self, task: Running, call: &PendingCall, result: i64) -> NextState {
        self.respond_to_call(task, call, NotificationReply::Return(result))
    }

    /// Takes the seccomp listener of the thread whose call the file cache has just answered. Its next call will arrive there.
    pub fn take_answered_listener(&mut self) -> Option<Rc<OwnedFd>> {
        let tid = self.uplink.statistics.last_cached_caller.take()?;
        Some(Rc::clone(&self.process_of(tid)?.listener))
    }

    /// Kills a body, because its deputy has exited or has called exec.
    pub fn kill_process(&mut self, pid: HomePid) {
        self.cpu_accounts.save_final_usage(&self.processes, pid);
        if let Some(process) = self.processes.get_mut(&pid) {
            process.is_exiting = true;
            // This fails only if the body is already dead.
            let _ = pidfd::send_signal(process.pidfd.as_fd(), libc::SIGKILL);
        } else if self.has_clone_in_progress() {
            // Home's reply to the clone uses another stream and may arrive later.
            self.exited_before_reply.insert(pid);
        }
    }

    /// Returns whether any process is exiting.
    #[must_use]
    pub fn has_exiting_process(&self) -> bool {
        self.processes.values().any(|process| process.is_exiting)
    }

    /// Returns whether a process exists and is not exiting.
    #[must_use]
    pub fn is_running(&self, pid: HomePid) -> bool {
        self.processes.get(&pid).is_some_and(|process| !process.is_exiting)
    }

    /// Returns the number of threads of all processes.
    #[must_use]
    pub fn total_threads(&self) -> usize {
        self.threads.len()
    }
}

/// Waits until a thread that a signal or stop woke during a forwarded call is asleep again, now uninterruptibly.
/// Kernels before 6.12.53 and 6.17.3 lose a response that arrives in between, and the call would be executed twice.
pub(crate) fn wait_until_asleep(outer_tid: LocalPid) {
    let started_at = Instant::now();
    while procfs::is_runnable(outer_tid) && started_at.elapsed() < THREAD_RESLEEP_TIMEOUT {
        thread::yield_now();
    }
}

/// Timeout for a thread that a signal woke in a seccomp notification to sleep again. It takes only microseconds if
/// a CPU is free.
const THREAD_RESLEEP_TIMEOUT: Duration = Duration::from_secs(1);
