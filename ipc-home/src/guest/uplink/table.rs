//! How each descriptor of a family is served.
//!
//! | a descriptor with | is served by | until |
//! |---|---|---|
//! | a snapshot | the [`Cache`] | a call that can move, share or replace it, a clone, an `execve` or a freeze |
//! | a grant | the [`WriteLogs`] | any message that can change what home has checked |
//! | a direct channel | the [`Channels`] | a call that duplicates or closes it or that a channel cannot serve, a fork, an `execve` or an exit |
//! | none of these | home | |

use std::time::{Duration, Instant};

use file_cache::{Answer, Budget, Cache, Call, Claim, DescriptorChange, Mode, Update, Want, WriteLogs};
use foldhash::HashSet;
use machine::pid::HomePid;
use machine::procfs;
use migration::process::deadline::is_interruption;
use syscalls::abi::low_i32;
use transport::KeyHash;

use super::counters::DescriptorCounters;
use super::read_ahead::ReadAhead;
use crate::channels::Channels;
use crate::channels::protocol::ChannelId;
use crate::guest::tasks::clone::is_thread;
use crate::protocol::{Attachments, FromBody, ToBody, is_plain_open};
use crate::syscall::descriptors::DescriptorEffect;

/// Follows every call that duplicates, replaces or closes a descriptor, and every clone, `execve` and exit.
#[derive(Debug)]
pub(crate) struct FdTable {
    mode: Mode,
    /// The cache also knows the process of each thread.
    pub(super) cache: Cache,
    pub(super) writes: WriteLogs,
    pub(crate) channels: Channels,
    pub(super) counters: DescriptorCounters,
    pub(super) read_ahead: ReadAhead,
    /// The processes for which the guest has answered a `dup2` that home may not have executed yet.
    replacing_pids: HashSet<HomePid>,
    /// When the guest's free memory was last checked, and whether it was short.
    memory_check: Option<(Instant, bool)>,
    /// The budget and the user for which the cache's memory counts.
    pub(super) budget: Option<(Budget, u32)>,
    claim: Option<Claim>,
}

/// A system call of a body thread.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadCall<'a> {
    pub(crate) tid: HomePid,
    pub(crate) nr: u32,
    pub(crate) args: &'a [u64; 6],
    pub(crate) decoded: &'a Call,
    pub(crate) wants: Option<Want>,
}

impl FdTable {
    pub(super) fn new(mode: Mode, key: KeyHash) -> FdTable {
        FdTable {
            mode,
            cache: Cache::default(),
            writes: WriteLogs::default(),
            channels: Channels::new(key),
            counters: DescriptorCounters::default(),
            read_ahead: ReadAhead::default(),
            replacing_pids: HashSet::default(),
            memory_check: None,
            budget: None,
            claim: None,
        }
    }

    /// Forgets a thread whose writes have been flushed.
    pub(super) fn remove_thread(&mut self, tid: HomePid) {
        self.cache.on_thread_exit(tid);
        self.writes.remove_thread(tid);
        self.replacing_pids.remove(&tid);
        self.counters.forget(tid, 0..=i32::MAX);
    }

    pub(crate) fn uses_cache(&self) -> bool {
        self.mode != Mode::Off && self.cache.is_enabled()
    }

    /// Completes a `write` ahead of home, if its descriptor has a grant and `read_data` returns its bytes.
    pub(crate) fn write_behind<'a>(
        &mut self,
        call: ThreadCall<'_>,
        now: Instant,
        read_data: impl FnOnce(usize) -> Option<&'a [u8]>,
    ) -> Option<()> {
        let (fd, bytes) = (low_i32(call.args[0]), usize::try_from(call.args[2]).ok()?);
        self.writes.accepts(call.tid, fd, bytes, now).then_some(())?;
        self.writes.append(call.tid, fd, read_data(bytes)?, now);
        Some(())
    }

    /// Counts a new `write` that is about to be forwarded, which may ask for a grant.
    pub(crate) fn on_forwarded_write(&mut self, call: ThreadCall<'_>, now: Instant) {
        // The only thread of a process is its leader, so no other need ask.
        if self.mode != Mode::Off && self.cache.pid_of(call.tid) == call.tid {
            self.writes.on_forwarded_write(call.tid, low_i32(call.args[0]), now);
        }
    }

    pub(crate) fn on_write_confirmed(&mut self, tid: HomePid, batch: u64, is_granted: bool, now: Instant) {
        self.writes.on_confirmed(tid, batch, is_granted, now);
    }

    /// Returns the outcome of a new call, if the guest may decide it. [`FdTable::on_answered`] then applies it.
    pub(crate) fn answer(&mut self, call: ThreadCall<'_>, now: Instant) -> Option<Answer> {
        let has_unconfirmed_writes = !self.writes.is_confirmed(call.tid);
        if has_unconfirmed_writes {
            self.cache.on_unconfirmed_writes(call.tid);
        }
        // A direct channel would go on serving the replaced descriptor.
        if !self.channels.is_empty() && matches!(call.decoded.effect(), DescriptorEffect::Replaces(..)) {
            return None;
        }
        // If two processes each change a file and then check the other's, at least one must see a change.
        let answer = self.cache.answer(call.tid, call.decoded, now);
        answer.filter(|answer| !has_unconfirmed_writes || !call.decoded.checks_for_change(answer))
    }

    /// Applies a call whose answer the program has received. Returns whether the thread renews its contact with home.
    pub(super) fn on_answered(&mut self, call: ThreadCall<'_>, answer: &Answer, now: Instant) -> bool {
        self.cache.on_answered(call.tid, call.decoded, answer);
        if let Some(closed) = call.decoded.effect().closed(answer.result) {
            self.counters.forget(self.cache.pid_of(call.tid), closed);
        }
        if matches!(call.decoded.effect(), DescriptorEffect::Replaces(..)) {
            self.replacing_pids.insert(call.tid);
            self.writes.end_grants(call.tid);
        }
        self.cache.renew_contact(call.tid, now)
    }

    /// Returns whether home may not know yet that this process has replaced a descriptor.
    pub(crate) fn has_replaced_descriptor(&self, pid: HomePid) -> bool {
        self.replacing_pids.contains(&pid)
    }

    /// Gives back what a call that has no answer can affect. Returns what to ask for with it.
    pub(super) fn on_unanswered(&mut self, call: ThreadCall<'_>, now: Instant) -> Option<Want> {
        let wants = self.cache.on_unanswered(call.tid, call.decoded, now);
        wants.filter(|wants| *wants == Want::DescriptorTable || !self.is_memory_short())
    }

    /// Outputs the descriptors and offsets that home needs for a program's call.
    pub(super) fn before_call(&mut self, call: ThreadCall<'_>) {
        if self.mode != Mode::Off {
            self.cache.flush_for_call(call.tid, call.decoded);
        }
    }

    pub(super) fn on_call_sent(&mut self, call: ThreadCall<'_>, now: Instant) {
        if self.mode != Mode::Off {
            self.cache.on_call_sent(call.tid, call.decoded, now);
        }
    }

    /// Gives back the descriptors that home needs for a message other than a program's ordinary call.
    pub(super) fn before_message(&mut self, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::MapFile { .. } => self.cache.on_mapping(tid),
            FromBody::CloneTask { .. } => self.cache.on_clone_or_exec(tid),
            FromBody::Exec { .. } => {
                self.cache.on_clone_or_exec(tid);
                self.counters.forget(self.cache.pid_of(tid), 0..=i32::MAX);
            }
            FromBody::ProcessExit(_) | FromBody::ProcessKilled(_) => self.cache.give_back_before_exit(tid),
            FromBody::ThreadExit(_) | FromBody::RemoteAccess { .. } => self.cache.give_back_descriptors(tid),
            _ => {}
        }
    }

    /// Ends the grants whose conditions a message could change.
    pub(super) fn end_grants_for(&mut self, tid: HomePid, message: &FromBody) {
        match message {
            FromBody::Call { request, .. }
                if matches!(request.nr.into(), libc::SYS_write | libc::SYS_read) => {}
            FromBody::DescriptorChange(DescriptorChange::Seek(..) | DescriptorChange::Close(_))
            | FromBody::ReadAhead(..)
            | FromBody::LocalOpen(_)
            | FromBody::RenewContact(_)
            | FromBody::CachedCalls(_) => {}
            // The file may be one that another process has a grant for.
            FromBody::MapFile { args, .. } if args[3] & libc::MAP_SHARED as u64 != 0 => {
                self.writes.end_all_grants()
            }
            _ => self.writes.end_grants(tid),
        }
    }

    /// Returns the channels for which a process has a matching descriptor, or that a matching epoll descriptor watches.
    pub(crate) fn channels_of(&self, pid: HomePid, matches_fd: impl Fn(i32) -> bool) -> Vec<ChannelId> {
        let matching = self.channels.iter().filter(|(_, channel)| {
            let mut descriptors =
                channel.end.holders.iter().map(|(descriptor, _)| descriptor).chain(&channel.end.epolls);
            descriptors.any(|descriptor| descriptor.pid == pid.get() && matches_fd(descriptor.fd))
        });
        matching.map(|(id, _)| id).collect()
    }

    /// Returns the channels whose descriptors a call duplicates or closes, or `None` for any other kind of call.
    pub(crate) fn channels_ended_by_call(
        &self,
        pid: HomePid,
        effect: DescriptorEffect,
    ) -> Option<Vec<ChannelId>> {
        Some(match effect {
            DescriptorEffect::Duplicates(used) | DescriptorEffect::Closes(used) => {
                self.channels_of(pid, |fd| fd == used)
            }
            DescriptorEffect::Replaces(old, new) => self.channels_of(pid, |fd| fd == old || fd == new),
            DescriptorEffect::ClosesRange(first, _) => self.channels_of(pid, |fd| fd >= first),
            _ => return None,
        })
    }

    /// Returns the channels whose descriptors a message copies or closes, or `None` if it need not even wait for the
    /// delivery of the bytes written so far.
    pub(super) fn channels_ended_by_message(
        &self,
        pid: HomePid,
        message: &FromBody,
    ) -> Option<Vec<ChannelId>> {
        match message {
            FromBody::CloneTask { flags, .. } if is_thread(*flags) => None,
            FromBody::ThreadExit(_) | FromBody::RemoteAccess { .. } => Some(Vec::new()),
            FromBody::CloneTask { .. }
            | FromBody::Exec { .. }
            | FromBody::ProcessExit(_)
            | FromBody::ProcessKilled(_) => Some(self.channels_of(pid, |_| true)),
            _ => None,
        }
    }

    pub(super) fn on_home_message(&mut self, tid: HomePid, message: &ToBody, tail: &[u8]) {
        match message {
            ToBody::PromiseWithdrawn(number) => self.cache.announce_withdrawal(*number),
            ToBody::ContactRenewed(number) => self.cache.on_contact_renewed(tid, *number),
            ToBody::FileChunk(chunk, _) => self.cache.add_chunk(tid, *chunk, tail.to_vec()),
            ToBody::FallBack(channel) => self.channels.fall_back(*channel),
            _ => {}
        }
    }

    /// Records that home has replied to a thread's current call.
    pub(crate) fn on_reply(&mut self, tid: HomePid) {
        self.cache.on_reply(tid);
    }

    pub(super) fn on_executed(&mut self, tid: HomePid) {
        self.replacing_pids.remove(&tid);
    }

    /// Counts a call that home or a direct channel has completed.
    pub(crate) fn count_call(&mut self, call: ThreadCall<'_>, result: i64) {
        self.counters.record_call(
            self.cache.pid_of(call.tid),
            (call.nr, call.args),
            call.decoded.effect(),
            result,
        );
    }

    /// Follows a call that only home has answered.
    pub(crate) fn on_answered_by_home(&mut self, call: ThreadCall<'_>, result: i64) {
        self.cache.on_completed(call.tid, call.decoded, result);
    }

    /// Follows a call for which check mode has found home's answer to be the cache's.
    pub(crate) fn on_answered_by_both(&mut self, tid: HomePid, call: &Call, answer: &Answer) {
        self.cache.on_answered_by_both(tid, call, answer);
    }

    /// Follows a call for which check mode has found a difference. Returns whether another thread may have caused that.
    pub(crate) fn on_answers_differed(&mut self, tid: HomePid, call: &Call) -> bool {
        // Only home knows the offset now, and it needs no change.
        self.cache.give_back_descriptors(tid);
        self.cache.was_disturbed(tid, call)
    }

    /// See [`Cache::settled_withdrawal`].
    pub(crate) fn settled_withdrawal(&self) -> Option<u64> {
        self.cache.settled_withdrawal()
    }

    /// Starts to use what has come with the result of a completed call. What was wanted before a migration is ignored,
    /// because this table does not know which calls have overlapped with that attempt.
    pub(crate) fn adopt(
        &mut self,
        call: ThreadCall<'_>,
        result: i64,
        attachments: &Attachments,
        content: &[u8],
    ) {
        let ThreadCall { tid, nr, args, wants, .. } = call;
        if let Some(table) = &attachments.table
            && wants == Some(Want::DescriptorTable)
            && !is_interruption(result)
        {
            self.cache.add_descriptor_table(tid, table.clone());
        }
        if let Some((snapshot, key)) = &attachments.snapshot
            && self.mode != Mode::Off
        {
            let fd = snapshot.fd();
            let is_new = is_plain_open(nr) && i64::from(fd) == result;
            let is_truncated = i64::from(nr) == libc::SYS_ftruncate && low_i32(args[0]) == fd;
            if (is_new || is_truncated || wants == Some(Want::Snapshot(fd)))
                && self.has_room()
                && self.cache.add_snapshot(tid, snapshot.clone(), content.to_vec(), is_new)
            {
                self.read_ahead.on_snapshot(&self.cache, (tid, fd), *key);
            }
        }
    }

    pub(super) fn on_file_updates(&mut self, updates: Vec<Update>) {
        for update in updates {
            if self.has_room() { self.cache.apply(update) } else { self.cache.discard(update) }
        }
        if self.cache.memory_bytes() == 0 && !self.cache.is_discarding() {
            self.claim = None;
        }
    }

    /// Returns whether the node's budget has room for the cache with one more update or snapshot.
    pub(super) fn has_room(&mut self) -> bool {
        let Some((budget, uid)) = &self.budget else { return true };
        self.claim = self.claim.take().or_else(|| budget.claim(*uid).ok());
        self.claim.as_mut().is_some_and(|claim| claim.grow_to(self.cache.memory_bytes() + NEXT_PROMISE_BYTES))
    }

    pub(super) fn is_memory_short(&mut self) -> bool {
        self.memory_check.take_if(|(checked_at, _)| checked_at.elapsed() > MEMORY_CHECK_INTERVAL);
        self.memory_check.get_or_insert_with(|| (Instant::now(), procfs::is_memory_short())).1
    }
}

/// Room for the largest update, or for a snapshot with its read-ahead.
const NEXT_PROMISE_BYTES: usize = 1152 << 10;

const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
