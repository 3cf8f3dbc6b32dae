//! Home's records of the threads of a family.

use std::collections::{BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use file_cache::{DescriptorChange, Reach};
use machine::pid::LocalPid;
use machine::sys::ptrace::SigInfo;
use machine::sys::wait::Event;
use machine::sys::{kcmp, signal};
use migration::leave::deputize::ShadowThread;
use migration::process::tracee::Stopped;
use migration::travel::image::ProcessImage;

use super::TraceResult;
use super::calls::work::{Call, Work};
use super::calls::{CallCounts, ThreadCalls};
use super::descriptors::may_truncate_on_open;
use super::effects::Effects;
use super::process::Processes;
use super::ptrace::{RobustList, Shadow};
use super::signals::ForwardedSignals;

/// Home's state for one thread of the family.
#[derive(Debug)]
pub(crate) struct Thread {
    pub(super) pid: LocalPid,
    pub(super) calls: ThreadCalls,
    pub(super) signals: ForwardedSignals,
    pub(super) shadow: Shadow,
    pub(super) robust_list: RobustList,
    /// The PID of a body and its `/proc/PID/maps` text, which the guest sends ahead of a call that may open that file.
    pub(super) body_maps_text: Option<(LocalPid, Bytes)>,
}

impl Thread {
    pub(super) fn new(pid: LocalPid, shadow: Shadow) -> Thread {
        let (calls, signals) = (ThreadCalls::new(shadow.tid), ForwardedSignals::new(shadow.tid));
        Thread { pid, calls, signals, shadow, robust_list: RobustList::default(), body_maps_text: None }
    }

    /// Returns whether the call with this sequence number is executing or queued.
    pub(super) fn has_call(&self, seq: u64) -> bool {
        self.is_executing(seq) || self.calls.is_queued(seq)
    }

    fn is_executing(&self, seq: u64) -> bool {
        self.shadow.current_call().is_some_and(|call| call.seq == seq)
            || self.shadow.current_access() == Some(seq)
    }

    /// Aborts a call that was in progress during a migration, because a signal handler is about to run on the guest.
    pub(super) fn abort_call(&mut self, effects: &mut Effects, seq: u64) {
        if self.calls.resend_reply(effects, seq) {
            return;
        }
        if self.is_executing(seq) {
            self.shadow.abort();
        } else {
            self.calls.cancel(effects, seq);
        }
    }

    /// Records that the body has received the signals up to `number`. A call that is still queued was sent before
    /// that and must not start, because nothing would interrupt it for those signals.
    pub(super) fn acknowledge_signals(&mut self, number: u64) {
        if self.signals.acknowledge(number) {
            self.calls.note_signal_race();
        }
    }

    /// Returns whether the body made this call before it received a signal that home had already forwarded.
    pub(super) fn call_raced_with_signal(&self, seq: u64) -> bool {
        self.calls.signal_raced_call_seq == Some(seq) || self.signals.unacked().next().is_some()
    }

    /// Describes the thread and its state, for logs and error messages.
    pub(super) fn describe(&self) -> String {
        format!("thread {} of process {}: {}", self.shadow.tid, self.pid, self.shadow.state_name())
    }

    /// Returns whether a call is executing or queued.
    pub(super) fn is_busy(&self) -> bool {
        self.shadow.current_call().is_some() || self.calls.queue.iter().any(Work::is_call)
    }

    /// Starts a call that changes the deputy process itself, which only its shadow thread can execute.
    pub(super) fn run(&mut self, counts: &mut CallCounts, args: [u64; 6], call: Call) -> TraceResult {
        let nr = call.nr.into();
        self.shadow.run_syscall(nr, args, call)?;
        self.calls.on_started(counts, Some(nr));
        Ok(())
    }
}

/// The threads of a family, and the stops and signals that wait for one of them.
#[derive(Debug, Default)]
pub struct Threads {
    /// A thread is taken out while its state changes, so that the others can be reached too.
    by_tid: HashMap<LocalPid, Thread>,
    /// New tasks whose first stop was reported before their parent's clone event.
    pub(super) stopped_before_clone_event: HashSet<LocalPid>,
    /// The processes that have called exec and have not been removed yet. The warden handles their stops.
    pub(super) executed: HashSet<LocalPid>,
    /// The family is coming home, so no more calls are executed.
    is_recalled: bool,
    /// The `siginfo_t` of each signal that has arrived since the family started to come home, by thread.
    held_signals: HashMap<LocalPid, Vec<Vec<u8>>>,
}

impl Threads {
    pub(super) fn insert(&mut self, thread: Thread) {
        self.by_tid.insert(thread.shadow.tid, thread);
    }

    pub(super) fn take(&mut self, tid: LocalPid) -> Option<Thread> {
        self.by_tid.remove(&tid)
    }

    pub(super) fn take_where(
        &mut self,
        is_taken: impl Fn(&Thread) -> bool,
    ) -> impl Iterator<Item = (LocalPid, Thread)> {
        self.by_tid.extract_if(move |_, thread| is_taken(thread))
    }

    pub(super) fn get(&self, tid: LocalPid) -> Option<&Thread> {
        self.by_tid.get(&tid)
    }

    pub(super) fn get_mut(&mut self, tid: LocalPid) -> Option<&mut Thread> {
        self.by_tid.get_mut(&tid)
    }

    pub(super) fn tids(&self) -> Vec<LocalPid> {
        self.by_tid.keys().copied().collect()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Thread> {
        self.by_tid.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Thread> {
        self.by_tid.values_mut()
    }

    pub(super) fn of_process(&self, pid: LocalPid) -> impl Iterator<Item = &Thread> {
        self.iter().filter(move |thread| thread.pid == pid)
    }

    pub(super) fn of_process_mut(&mut self, pid: LocalPid) -> impl Iterator<Item = &mut Thread> {
        self.iter_mut().filter(move |thread| thread.pid == pid)
    }

    /// Returns whether the shadow threads have stopped executing calls because the family is coming home.
    #[must_use]
    pub fn is_recalled(&self) -> bool {
        self.is_recalled
    }

    pub(super) fn start_recall(&mut self) {
        self.is_recalled = true;
    }

    /// Ends a recall, and delivers the signals that were held during it.
    pub(super) fn cancel_recall(&mut self, effects: &mut Effects, processes: &Processes) {
        self.is_recalled = false;
        let mut held = std::mem::take(&mut self.held_signals);
        for thread in self.iter_mut() {
            for info in held.remove(&thread.shadow.tid).unwrap_or_default() {
                let signal = SigInfo::from_bytes(&info).map_or(0, |info| info.signo());
                if processes.signal_action(thread.pid, signal).is_caught() {
                    thread.signals.forward(effects, info);
                } else {
                    // Let home's kernel apply the default action. This fails only if the thread is dead.
                    let _ = signal::tgkill(thread.pid, thread.shadow.tid, signal);
                }
            }
        }
    }

    /// If a thread stopped for delivery of a signal, holds the signal for the program at home, whether or not it has a
    /// handler.
    pub(super) fn hold_signal_if_any(&mut self, task: &Stopped, event: Event) {
        if matches!(event, Event::Signal(_))
            && let Ok(info) = task.signal_info()
        {
            self.held_signals.entry(task.tid()).or_default().push(info.0.to_vec());
        }
    }

    /// Returns the signals that are unacknowledged or held.
    pub(super) fn undelivered_signals(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.iter().flat_map(|thread| thread.signals.unacked()).chain(self.held_signals.values().flatten())
    }

    /// Removes the unacknowledged signals of a thread and then those that are held for it.
    pub(super) fn take_undelivered_signals(&mut self, tid: LocalPid) -> impl Iterator<Item = Vec<u8>> {
        let unacked = self.by_tid.get_mut(&tid).map(|thread| thread.signals.take_unacked());
        unacked.into_iter().flatten().chain(self.held_signals.remove(&tid).unwrap_or_default())
    }

    /// Returns whether a thread is in an `open` that may truncate its file.
    pub(super) fn may_be_truncating(&self) -> bool {
        self.iter().any(|thread| thread.shadow.current_call().is_some_and(may_truncate_on_open))
    }

    /// Returns whether this task belongs to the family.
    #[must_use]
    pub fn contains(&self, tid: LocalPid) -> bool {
        self.by_tid.contains_key(&tid)
    }

    /// Returns the number of threads in all processes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_tid.len()
    }

    /// Returns the process that a thread of the family belongs to.
    #[must_use]
    pub fn process_of(&self, tid: LocalPid) -> Option<LocalPid> {
        self.get(tid).map(|thread| thread.pid)
    }

    /// Describes the state and queued work of each thread, for logs.
    #[must_use]
    pub fn describe(&self) -> Vec<String> {
        let describe = |thread: &Thread| {
            let queue: Vec<_> = thread.calls.queue.iter().map(Work::name).collect();
            format!("{}, queued: {queue:?}", thread.describe())
        };
        self.iter().map(describe).collect()
    }

    /// Describes the shadow threads that a recall could not bring into a ptrace stop, because an operation timed out.
    /// They cannot be released yet.
    #[must_use]
    pub fn unstopped(&self) -> Vec<String> {
        self.iter().filter(|thread| !thread.shadow.is_parked()).map(Thread::describe).collect()
    }

    /// Removes the stopped shadow threads of a recalled process and returns them, the thread group leader first.
    pub fn take_stopped(&mut self, pid: LocalPid) -> Vec<ShadowThread> {
        let tasks = self.of_process_mut(pid).filter_map(|thread| thread.shadow.take_parked().ok());
        let mut shadows: Vec<_> = tasks.map(|task| ShadowThread { tid: task.tid(), task }).collect();
        shadows.sort_by_key(|shadow| (shadow.tid != pid, shadow.tid));
        shadows
    }

    /// Returns the threads of a process that are not exiting, those that are cheapest to stop first.
    pub(super) fn by_stop_cost(&self, pid: LocalPid) -> Vec<LocalPid> {
        let rank = |thread: &Thread| Some((thread.shadow.stop_cost()?, thread.shadow.tid));
        let mut candidates: Vec<(u8, LocalPid)> = self.of_process(pid).filter_map(rank).collect();
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, tid)| tid).collect()
    }

    /// Stores the deadlines of interrupted calls in the image of a process that is coming home.
    pub fn copy_deadlines_to(&self, image: &mut ProcessImage) {
        for thread_image in &mut image.threads {
            let thread = self.get(thread_image.tid.to_local_at_home());
            thread_image.deadline = thread.and_then(|thread| thread.calls.deadline);
        }
    }

    /// Returns the processes to whose bodies `signal` was forwarded, but has not arrived.
    #[must_use]
    pub fn awaiting_signal(&self, signal: i32) -> BTreeSet<LocalPid> {
        self.iter().filter(|thread| thread.signals.is_in_flight(signal)).map(|thread| thread.pid).collect()
    }

    /// Returns whether a stopped thread may have a signal that has not been forwarded yet.
    #[must_use]
    pub fn has_pending_signal(&self, tid: LocalPid) -> bool {
        self.get(tid).is_none_or(|thread| thread.shadow.has_pending_signal())
    }

    /// Returns whether a thread has its leader's descriptors, and no other thread has work that can affect `subject`. The
    /// guest does not know of calls that began before the family arrived there.
    pub(super) fn is_undisturbed(&self, pid: LocalPid, tid: LocalPid, subject: Reach) -> bool {
        let can_affect = |nr, first_arg| Reach::of_system_call(nr, first_arg).overlaps(subject);
        let duplicates = |work: &Work| match *work {
            Work::DescriptorChange(DescriptorChange::Duplicate { old, new, .. }) => {
                (Reach::descriptor(old) | Reach::descriptor(new)).overlaps(subject)
            }
            _ => false,
        };
        let is_disturbing = |thread: &Thread| {
            let mut queued = thread.calls.queue.iter().filter_map(Work::as_call);
            thread.shadow.current_call().is_some_and(|call| can_affect(call.nr, call.first_arg))
                || queued.any(|call| can_affect(call.nr, call.first_arg))
                || thread.calls.queue.iter().any(duplicates)
        };
        (tid == pid || kcmp::share_files(pid, tid))
            && !self.of_process(pid).filter(|thread| thread.calls.tid != tid).any(is_disturbing)
    }

    /// Returns the position of the first change in the queue of a thread's leader, if the thread can apply it.
    pub(super) fn next_change_of_leader(&self, thread: &Thread) -> Option<usize> {
        let index = self.get(thread.pid)?.calls.queue.iter().position(Work::changes_descriptors)?;
        kcmp::share_files(thread.pid, thread.calls.tid).then_some(index)
    }
}
