//! The calls of one body thread: the queue of those that wait, and the reply cache that makes each execute at most
//! once.

pub(super) mod in_warden;
pub(super) mod restart;
pub(super) mod work;

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use bytes::Bytes;
use file_cache::Want;
use handoff::replies::{CallStatus, ReplyCache};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::ERESTARTNOINTR;
use migration::process::deadline::CallExpiry;

use self::in_warden::Answer;
use self::work::{QueuedCall, Work};
use super::effects::{Effect, Effects};
use crate::protocol::{AccessOutcome, FileClass, ToBody};
use crate::syscall::at_home::has_side_effects;
use crate::syscall::marshal::Request;
use restart::Deferrals;

/// The possible attachments to the result of a call that has just been executed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attachable {
    /// The guest's request.
    pub wants: Option<Want>,
    /// A descriptor that the call has opened or truncated, which can get a snapshot unasked.
    pub fresh_fd: Option<i32>,
}

/// Counts the calls and remote accesses that a family's deputies have executed.
#[derive(Debug, Default)]
pub struct CallCounts {
    /// Number of all of them.
    pub executed: u64,
    /// Number of those with [side effects](has_side_effects).
    pub with_side_effects: u64,
    /// Number of each system call, which has a row in the table.
    by_number: BTreeMap<u32, u64>,
}

impl CallCounts {
    /// Returns the names and counts of the most frequent system calls, in that order.
    #[must_use]
    pub fn most_frequent(&self) -> Vec<(String, u64)> {
        let mut counts: Vec<_> = self.by_number.iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(**count));
        let most = counts.into_iter().take(FREQUENT_CALLS_MAX);
        most.map(|(nr, count)| (syscalls::name(*nr).to_owned(), *count)).collect()
    }
}

/// The queued work of one shadow thread, and its reply to the last forwarded system call.
#[derive(Debug)]
pub(crate) struct ThreadCalls {
    pub(super) tid: LocalPid,
    pub(super) queue: VecDeque<Work>,
    /// The last reply, for a body thread that resends its call.
    replies: ReplyCache<(ToBody, Bytes)>,
    /// The possible attachments to the first reply to the call with this sequence number.
    attachable: Option<(u64, Attachable)>,
    /// Sequence number of a queued call that raced with a forwarded signal: the body sent the call before it
    /// acknowledged the signal.
    pub(super) signal_raced_call_seq: Option<u64>,
    /// When the timeout of the system call that the last migration interrupted expires. Cleared when the next call
    /// starts.
    pub(super) deadline: Option<CallExpiry>,
    /// Whether all work from the guest is dropped, because a call that the guest has completed has failed.
    is_discarding: bool,
    deferrals: Deferrals,
}

impl ThreadCalls {
    pub(super) fn new(tid: LocalPid) -> ThreadCalls {
        ThreadCalls {
            tid,
            queue: VecDeque::new(),
            replies: ReplyCache::default(),
            attachable: None,
            signal_raced_call_seq: None,
            deadline: None,
            is_discarding: false,
            deferrals: Deferrals::default(),
        }
    }

    /// Registers the arrival of a call and returns whether it must be executed. A call that was already answered gets
    /// the same reply again.
    pub(super) fn register_call(&mut self, effects: &mut Effects, seq: u64, is_in_progress: bool) -> bool {
        let tid = self.tid;
        match self.replies.on_call(seq, is_in_progress) {
            CallStatus::New => return true,
            CallStatus::InProgress => {}
            CallStatus::Answered(reply) => {
                let (message, tail) = reply.clone();
                effects.push_back(Effect::SendToBody { tid, message, tail, attachable: None });
            }
            CallStatus::Stale => tracing::warn!(%tid, seq, "ignoring a call with a stale sequence number"),
        }
        false
    }

    /// Records what the guest wants with the result of a new call. It may want only the snapshot of what that call reads.
    pub(super) fn set_wants(&mut self, seq: u64, request: &Request, wants: Option<Want>) {
        let is_read = matches!(request.nr.into(), libc::SYS_read | libc::SYS_pread64);
        let wants = wants.filter(|wants| match *wants {
            Want::Snapshot(fd) => is_read && u64::try_from(fd) == Ok(request.args[0]),
            Want::DescriptorTable => true,
        });
        self.attachable = Some((seq, Attachable { wants, fresh_fd: None }));
    }

    /// Records the descriptor that a call has opened or truncated.
    pub(super) fn set_fresh_fd(&mut self, seq: u64, fd: Option<i32>) {
        if let Some((_, attachable)) = self.attachable.as_mut().filter(|(call, _)| *call == seq) {
            attachable.fresh_fd = fd;
        }
    }

    /// Appends work to the thread's queue. Updates of signal masks, actions and offsets are coalesced and the queue is
    /// bounded, because a program can change them faster than home applies them, and the guest is not trusted.
    pub(super) fn enqueue(&mut self, work: Work) {
        if self.is_discarding {
            return;
        }
        let after_barrier = self.queue.iter().rposition(Work::is_barrier).map_or(0, |at| at + 1);
        let replaced = (after_barrier..self.queue.len()).find(|at| self.queue[*at].is_replaced_by(&work));
        match replaced {
            Some(at) => self.queue[at] = work,
            None if self.queue.len() < QUEUED_WORK_MAX => self.queue.push_back(work),
            None => tracing::warn!(
                work = work.name(),
                "a shadow thread's work queue is full; dropping the work item"
            ),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= QUEUED_WORK_MAX
    }

    /// Drops the queued work, and all that the guest sends from now on.
    pub(super) fn discard_all_work(&mut self) {
        self.queue.clear();
        self.is_discarding = true;
    }

    /// Returns the sequence numbers of the queued calls that need a reply if the family is recalled: all except
    /// `munmap` and `clone`.
    pub(super) fn queued_call_seqs(&self) -> Vec<u64> {
        let calls = self.queue.iter().filter(|work| !matches!(work, Work::Unmap { .. } | Work::Clone { .. }));
        calls.filter_map(Work::seq).collect()
    }

    pub(super) fn is_queued(&self, seq: u64) -> bool {
        self.queue.iter().any(|work| work.seq() == Some(seq))
    }

    /// Records that the last queued call, if any, was sent before the body received a forwarded signal.
    pub(super) fn note_signal_race(&mut self) {
        self.signal_raced_call_seq = self.queue.iter().rev().find_map(Work::as_call).map(|call| call.seq);
    }

    /// Removes a call from the queue and replies that it must be restarted.
    pub(super) fn cancel(&mut self, effects: &mut Effects, seq: u64) {
        let is_access = self.queued_access_seqs().any(|queued| queued == seq);
        self.queue.retain(|work| work.seq() != Some(seq));
        if is_access {
            self.reply_access(effects, seq, AccessOutcome::Retry);
        } else {
            self.reply_restart(effects, seq);
        }
    }

    /// Cancels the queued remote accesses.
    pub(super) fn cancel_accesses(&mut self, effects: &mut Effects) {
        let queued: Vec<u64> = self.queued_access_seqs().collect();
        queued.into_iter().for_each(|seq| self.cancel(effects, seq));
    }

    fn queued_access_seqs(&self) -> impl Iterator<Item = u64> {
        self.queue.iter().filter(|work| matches!(work, Work::RemoteAccess { .. })).filter_map(Work::seq)
    }

    /// Sends the cached reply to a call again. Returns false if there is none.
    pub(super) fn resend_reply(&self, effects: &mut Effects, seq: u64) -> bool {
        let Some((message, tail)) = self.replies.get(seq).cloned() else { return false };
        effects.push_back(Effect::SendToBody { tid: self.tid, message, tail, attachable: None });
        true
    }

    /// Replies with the return value of a call that has no output buffers.
    pub(super) fn reply_result(&mut self, effects: &mut Effects, seq: u64, result: i64) {
        self.reply_answer(effects, seq, Answer { result, file: FileClass::Other, outputs: Vec::new() });
    }

    /// Replies with the return value and the output buffers of a call.
    pub(super) fn reply_answer(&mut self, effects: &mut Effects, seq: u64, answer: Answer) {
        let Answer { result, file, outputs } = answer;
        self.reply(effects, seq, ToBody::CallResult { seq, result, file, attachments: None }, outputs.into());
    }

    /// Replies with the outcome of a remote access.
    pub(super) fn reply_access(&mut self, effects: &mut Effects, seq: u64, outcome: AccessOutcome) {
        self.reply(effects, seq, ToBody::AccessResult { seq, outcome }, Bytes::new());
    }

    /// Replies that a call fails with this positive errno.
    pub(super) fn reply_error(&mut self, effects: &mut Effects, seq: u64, errno: i32) {
        self.reply_result(effects, seq, -i64::from(errno));
    }

    /// Replies that a call was not executed and must be restarted. After a recall, its thread does that at home. If the
    /// recall is cancelled, the body may resend the call with the same sequence number before this reply arrives. It
    /// then gets this cached reply instead of an execution, because it will act on the reply and issue the call again.
    pub(super) fn reply_restart(&mut self, effects: &mut Effects, seq: u64) {
        self.reply_result(effects, seq, ERESTARTNOINTR);
    }

    /// Replies that the call must be made by the program itself at home. The thread waits until the family has come
    /// home.
    pub(super) fn reply_come_home(&mut self, effects: &mut Effects, seq: u64) {
        self.reply(effects, seq, ToBody::ComeHome { seq, is_mapping_too_large: false }, Bytes::new());
    }

    /// Records that a signal has kept the current call from being executed.
    pub(super) fn on_deferred(&mut self, effects: &mut Effects) {
        self.deferrals
            .add(Instant::now())
            .into_iter()
            .for_each(|how| effects.push_back(Effect::Starved(how)));
    }

    /// Answers a starved thread's `getppid` despite its pending signals, and returns whether it has. A guest repeats that call
    /// until there are none, and cannot freeze the thread meanwhile.
    pub(super) fn end_signal_probe(
        &mut self,
        effects: &mut Effects,
        pid: LocalPid,
        call: QueuedCall,
    ) -> bool {
        let deferrals = self.deferrals;
        let is_due =
            i64::from(call.nr) == libc::SYS_getppid && deferrals.starvation(Instant::now()).is_some();
        let Some((parent, _)) = is_due.then(|| procfs::parent_and_start(pid)).flatten() else { return false };
        self.reply_result(effects, call.seq, parent.get().into());
        self.deferrals = deferrals;
        true
    }

    /// Sends the reply to a call, and caches it in case the body resends the call.
    pub(super) fn reply(&mut self, effects: &mut Effects, seq: u64, message: ToBody, tail: Bytes) {
        if !matches!(message, ToBody::CallResult { result: ERESTARTNOINTR, .. }) {
            self.deferrals = Deferrals::default();
        }
        self.replies.store(seq, (message.clone(), tail.clone()));
        let attachable = self.attachable.take_if(|(call, _)| *call == seq).map(|(_, attachable)| attachable);
        let attachable = attachable.filter(|attachable| *attachable != Attachable::default());
        effects.push_back(Effect::SendToBody { tid: self.tid, message, tail, attachable });
    }

    /// Records that system call `nr` has started, or a remote access if that is `None`.
    pub(super) fn on_started(&mut self, counts: &mut CallCounts, nr: Option<i64>) {
        counts.executed += 1;
        counts.with_side_effects += u64::from(nr.is_none_or(has_side_effects));
        if let Some(nr) = nr.and_then(|nr| nr.try_into().ok()) {
            *counts.by_number.entry(nr).or_default() += 1;
        }
        self.deadline = None;
    }
}

const FREQUENT_CALLS_MAX: usize = 8;

/// Maximum length of a shadow thread's work queue. It has space for one call, all updates of the signal mask and signal
/// actions before and after it, the changes to descriptors, the batches of writes, and some exits.
const QUEUED_WORK_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use migration::travel::image::SignalAction;

    use super::*;

    #[test]
    fn only_the_first_reply_to_a_call_has_attachments() {
        let (mut calls, mut effects) = (ThreadCalls::new(LocalPid::new(7)), Effects::default());
        let read = Request::without_pointers(libc::SYS_read, [3, 0, 0, 0, 0, 0]);
        calls.set_wants(2, &read, Some(Want::Snapshot(3)));
        calls.reply_restart(&mut effects, 1);
        calls.reply_result(&mut effects, 2, 1);
        assert!(!calls.register_call(&mut effects, 2, false) && calls.resend_reply(&mut effects, 2));
        calls.set_wants(3, &read, Some(Want::Snapshot(4)));
        calls.reply_result(&mut effects, 3, 1);
        let attaches =
            effects.iter().map(|effect| matches!(effect, Effect::SendToBody { attachable: Some(_), .. }));
        assert_eq!(attaches.collect::<Vec<_>>(), [false, true, false, false, false]);
    }

    #[test]
    fn the_work_queue_is_bounded() {
        let action = |handler| SignalAction { handler, ..SignalAction::default() };
        let mut calls = ThreadCalls::new(LocalPid::new(7));
        for round in 0..10_000 {
            calls.enqueue(Work::SignalMask(round));
            calls.enqueue(Work::SignalAction(10, action(round)));
            calls.enqueue(Work::SignalAction(12, action(round)));
            calls.enqueue(Work::DescriptorChange(file_cache::DescriptorChange::Seek(3, round)));
        }
        assert_eq!(calls.queue.len(), 4);
        assert!(matches!(calls.queue[0], Work::SignalMask(9_999)));
        assert!(matches!(&calls.queue[2], Work::SignalAction(12, last) if last.handler == 9_999));
        calls.enqueue(Work::MapFile { seq: 1, args: [0; 6] });
        // An update queued before a call is not replaced by one queued after it.
        calls.enqueue(Work::SignalMask(1));
        assert_eq!(calls.queue.len(), 6);
        (0..10_000).for_each(|seq| calls.enqueue(Work::MapFile { seq, args: [0; 6] }));
        assert_eq!(calls.queue.len(), QUEUED_WORK_MAX);
    }
}
