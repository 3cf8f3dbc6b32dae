//! Answers the series of queries with which programs examine a descriptor or their limits, from one [`Status`].
//!
//! Only a process with one thread, no shared memory and no direct channel may use a status. It can then learn of a change
//! only from the clock, a signal, a page from home or a call that concerns more than itself. The status ends after
//! [`CONTACT_VALIDITY`], and with each of the others unless it has answered the call.

mod output_file;
mod query;

use std::time::Instant;

use foldhash::HashMap;
use machine::pid::HomePid;

use self::output_file::OutputFile;
pub use self::query::Query;
use super::{CONTACT_VALIDITY, WriteLogs};
use crate::call::{Answer, Call, Kind, Operation, TableEffect};
use crate::protocol::descriptor_bit;
use crate::status::{DescriptorKind, DescriptorStatus, Status, StatusRequest};

/// The statuses of a family's processes.
///
/// A status is requested by [`Statuses::request`], arrives in [`Statuses::on_status`], and is used from
/// [`Statuses::on_completed`] until [`Statuses::end`].
#[derive(Debug, Default)]
pub struct Statuses {
    requested: HashMap<HomePid, Requested>,
    current: HashMap<HomePid, Current>,
    /// The number of queries that each process has forwarded since a status last answered one.
    misses: HashMap<HomePid, u32>,
    /// The bits of the descriptors that each process has opened for writing, and cannot have shared or replaced since.
    unshared_outputs: HashMap<HomePid, u64>,
}

#[derive(Debug)]
struct Requested {
    sent_at: Instant,
    /// The status, with the sequence number of the reply that follows it.
    arrived: Option<(u64, Status)>,
}

#[derive(Debug)]
struct Current {
    ends_at: Instant,
    status: Status,
    /// The output of the call that has brought the status, if that was sysinfo(2).
    system_info: Option<Vec<u8>>,
    /// The file with a grant, once the process has changed its content or offset.
    output: Option<OutputFile>,
}

impl Statuses {
    /// Counts a call that is about to be forwarded, and returns the request to send ahead of it.
    pub fn request(&mut self, pid: HomePid, query: Query, now: Instant) -> Option<StatusRequest> {
        let outputs = self.unshared_outputs.get(&pid).copied().unwrap_or_default();
        let request = query.status_request(|fd| outputs & descriptor_bit(fd) != 0)?;
        let misses = self.misses.entry(pid).or_default();
        *misses = misses.wrapping_add(1);
        (*misses <= UNUSED_STATUSES_MAX || misses.is_multiple_of(RETRY_INTERVAL)).then_some(())?;
        self.requested.insert(pid, Requested { sent_at: now, arrived: None });
        Some(request)
    }

    /// Ends the status of a process that gets a reply from home, which may bring the next one.
    pub fn on_reply(&mut self, pid: HomePid) {
        self.current.remove(&pid);
    }

    /// Records a status that precedes the reply with this sequence number.
    pub fn on_status(&mut self, pid: HomePid, seq: u64, status: Status) {
        if let Some(requested) = self.requested.get_mut(&pid) {
            requested.arrived = Some((seq, status));
        }
    }

    /// Starts to use the status that has come with the call `seq`. `system_info` is that call's output if it was sysinfo(2).
    pub fn on_completed(
        &mut self,
        (pid, seq): (HomePid, u64),
        system_info: Option<Vec<u8>>,
        writes: &mut WriteLogs,
        now: Instant,
    ) {
        let Some(Requested { sent_at, arrived: Some((status_seq, status)) }) = self.requested.remove(&pid)
        else {
            return;
        };
        self.current.retain(|_, current| now < current.ends_at);
        if status_seq != seq || self.current.len() == STATUSES_MAX {
            return;
        }
        let granted = status.descriptors.iter().filter(|known| known.kind == DescriptorKind::Granted);
        granted.for_each(|known| writes.add_grant(pid, known.fd, sent_at));
        let ends_at = sent_at + CONTACT_VALIDITY;
        self.current.insert(pid, Current { ends_at, status, system_info, output: None });
    }

    /// Returns whether [`Statuses::answer`] could answer any call of the process.
    #[must_use]
    pub fn contains(&self, pid: HomePid) -> bool {
        self.current.contains_key(&pid)
    }

    /// Returns the outcome of a call, if the status decides it.
    #[must_use]
    pub fn answer(&self, pid: HomePid, query: Query, writes: &WriteLogs, now: Instant) -> Option<Answer> {
        let current = self.current.get(&pid).filter(|current| now < current.ends_at)?;
        let output = |address, bytes| Answer { result: 0, ..Answer::bytes(address, bytes) };
        match query {
            Query::Limit { resource, buffer } => Some(output(
                buffer,
                current.status.limits.get(resource)?.map(u64::to_le_bytes).as_flattened(),
            )),
            Query::SystemInfo { buffer } => Some(output(buffer, current.system_info.as_ref()?)),
            Query::Descriptor(fd, operation) => current.describe(fd, operation).or_else(|| {
                writes.accepts(pid, fd, 1, now).then_some(())?;
                current.with_output_file(fd, |file, flags| file.answer(operation, flags))
            }),
            Query::Write { fd, bytes, .. } => {
                writes.accepts(pid, fd, bytes, now).then_some(())?;
                current.with_output_file(fd, |file, _| file.answer_write(bytes))
            }
        }
    }

    /// Applies a call whose answer the program has received. `written` holds the bytes of a write.
    pub fn on_answered(
        &mut self,
        (pid, query): (HomePid, Query),
        (answer, written): (&Answer, &[u8]),
        writes: &mut WriteLogs,
        now: Instant,
    ) {
        self.misses.remove(&pid);
        let Some(current) = self.current.get_mut(&pid) else { return };
        match query {
            Query::Write { fd, .. } => {
                current.output.get_or_insert_default().write(written);
                writes.append(pid, fd, written, now);
            }
            Query::Descriptor(fd, operation)
                if let Some(offset) =
                    current.with_output_file(fd, |file, _| file.new_offset(operation, answer.result)) =>
            {
                current.output.get_or_insert_default().offset = offset;
                writes.seek(pid, fd, offset, now);
            }
            _ => {}
        }
    }

    /// Records that a process has opened a descriptor for writing.
    pub fn on_output_opened(&mut self, pid: HomePid, fd: i32) {
        *self.unshared_outputs.entry(pid).or_default() |= descriptor_bit(fd);
    }

    /// Ends the status of a process before a call that it has not answered.
    pub fn on_unanswered(&mut self, pid: HomePid, nr: u32, args: &[u64; 6]) {
        self.end(pid);
        if self.unshared_outputs.contains_key(&pid) {
            let Call { kind, table_effect } = Call::decode(nr, args, |_, _| None);
            if kind == Kind::Other || matches!(table_effect, TableEffect::Duplicates(_)) {
                self.unshared_outputs.remove(&pid);
            } else if let TableEffect::Closes(fd) = table_effect {
                self.unshared_outputs.entry(pid).and_modify(|outputs| *outputs &= !descriptor_bit(fd));
            }
        }
    }

    /// Ends the status of a process, and its request for one.
    pub fn end(&mut self, pid: HomePid) {
        self.requested.remove(&pid);
        self.current.remove(&pid);
    }

    /// Like [`Statuses::end`], for all processes.
    pub fn end_all(&mut self) {
        self.requested.clear();
        self.current.clear();
    }

    /// Drops all state of a process, before it creates a task, executes a program or exits.
    pub fn remove(&mut self, pid: HomePid) {
        self.end(pid);
        self.unshared_outputs.remove(&pid);
        self.misses.remove(&pid);
    }
}

impl Current {
    fn descriptor(&self, fd: i32) -> Option<&DescriptorStatus> {
        self.status.descriptors.iter().find(|known| known.fd == fd)
    }

    /// Answers a call that changes nothing.
    fn describe(&self, fd: i32, operation: Operation) -> Option<Answer> {
        let DescriptorStatus { flags, stat, kind, .. } = self.descriptor(fd)?;
        match (operation, *kind) {
            (Operation::GetStatusFlags, _) => Some(Answer::result((flags & !libc::O_CLOEXEC).into())),
            (Operation::GetCloseOnExec, _) => Some(Answer::result((flags & libc::O_CLOEXEC != 0).into())),
            (Operation::Stat { buffer }, _) if self.output.is_none() => Some(Answer::stat(buffer, stat)),
            (_, DescriptorKind::Other) => None,
            (Operation::GetTerminalSettings, _) => Some(Answer::error(libc::ENOTTY)),
            (Operation::Seek { whence: libc::SEEK_SET..=libc::SEEK_END, .. }, DescriptorKind::Pipe) => {
                Some(Answer::error(libc::ESPIPE))
            }
            (Operation::Seek { offset: 0, whence: libc::SEEK_CUR }, DescriptorKind::File(offset)) => {
                Some(Answer::result(offset.cast_signed()))
            }
            _ => None,
        }
    }

    /// Passes the file behind a descriptor with a grant, and the descriptor's flags, to `query`.
    fn with_output_file<T>(&self, fd: i32, query: impl FnOnce(&OutputFile, i32) -> Option<T>) -> Option<T> {
        let known = self.descriptor(fd).filter(|known| known.kind == DescriptorKind::Granted)?;
        query(self.output.as_ref().unwrap_or(&OutputFile::default()), known.flags)
    }
}

/// Maximum number of processes that have a status at the same time.
const STATUSES_MAX: usize = 16;

/// After this many statuses in a row that have answered nothing, only one in [`RETRY_INTERVAL`] queries asks for another.
const UNUSED_STATUSES_MAX: u32 = 4;
const RETRY_INTERVAL: u32 = 16;

#[cfg(test)]
mod tests;
