//! Fetches the shared memory that outlives a family that exits at a guest.
//!
//! The last process exits at home only once that memory has arrived, so that a failure is a loss like any other. A
//! process that is killed at home, or that exits during a migration, cannot wait. A failure is then reported to its job
//! and its run before any process can open the memory.

use std::collections::HashSet;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use ipc_home::deputy::Deputy;
use ipc_home::protocol::FromBody;
use machine::pid::LocalPid;
use migration::travel::shared;

use super::Family;
use crate::home::calls::{CallStreams, StreamId};
use crate::home::guests::replies::STEP_TIMEOUT;
use crate::home::{Guest, MoveError, MoveResult, PendingExecs};
use crate::messages::{SharedMemoryChunk, ToGuest};
use crate::streams::Frame;

/// The exit of the family's last process.
#[derive(Default)]
pub(in crate::home) struct LastExit {
    /// The processes whose bodies have exited, and that have not been reaped here yet.
    exiting: HashSet<LocalPid>,
    /// The message of the last of them, while it waits for the shared memory.
    held: Option<(StreamId, Frame<FromBody>)>,
    /// Whether the shared memory is being fetched or has been, so that no body is left to come home.
    has_begun: bool,
    /// Why the shared memory could not be fetched.
    failure: Option<String>,
}

impl LastExit {
    pub(crate) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    pub(crate) fn on_process_reaped(&mut self, pid: LocalPid) {
        self.exiting.remove(&pid);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.has_begun
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Records that the body of this thread has exited. Returns whether that ends a family whose shared memory must come
    /// home first, so that the message must be [held](LastExit::hold).
    pub(crate) fn on_body_exit(&mut self, tid: LocalPid, family: &mut Family, execs: &PendingExecs) -> bool {
        let pid = family.deputy.as_ref().and_then(|deputy| deputy.threads.process_of(tid));
        pid.is_some_and(|pid| self.exiting.insert(pid))
            && self.are_all_exiting(family, execs)
            && (!surviving_shared_memory(family).is_empty() || family.shared_memory().detect_truncation())
    }

    fn are_all_exiting(&self, family: &Family, execs: &PendingExecs) -> bool {
        !execs.has_in_flight()
            && family.deputy.iter().flat_map(Deputy::pids).all(|pid| self.exiting.contains(&pid))
    }

    pub(crate) fn hold(&mut self, stream: StreamId, frame: Frame<FromBody>) {
        self.held = Some((stream, frame));
    }

    /// Returns whether to fetch the shared memory now. Another thread of the exiting process may have forked meanwhile.
    pub(crate) fn begin(&mut self, family: &Family, execs: &PendingExecs) -> bool {
        let is_last = self.are_all_exiting(family, execs);
        self.has_begun |= is_last;
        is_last
    }

    /// Lets the last process exit, if it is held. Returns whether the deferred calls must be replayed for that.
    pub(crate) fn release(&mut self, calls: &mut CallStreams) -> bool {
        self.held.take().map(|message| calls.defer(message)).is_some()
    }

    pub(crate) fn fail(&mut self, failure: String) {
        (self.held, self.failure) = (None, Some(failure));
    }
}

/// Returns the ID and size of each object that outlives the family.
pub(in crate::home) fn surviving_shared_memory(family: &mut Family) -> Vec<(u64, u64)> {
    let pids: Vec<LocalPid> = family.deputy.iter().flat_map(Deputy::pids).collect();
    family.shared_memory().objects_outliving_family(&pids)
}

pub(in crate::home) fn check_intact(family: &mut Family) -> MoveResult {
    if family.shared_memory().detect_truncation() { Err(MoveError::SharedMemoryTruncated) } else { Ok(()) }
}

/// The transfer of one shared memory object from the guest, chunk by chunk.
pub(in crate::home) struct ObjectFetch {
    memory: u64,
    file: File,
    /// The part of the object that has not arrived yet.
    missing: Range<u64>,
    timeouts_in_contact: u32,
}

impl ObjectFetch {
    /// Returns `None` if the object needs no content.
    pub(crate) fn start(memory: u64, bytes: u64, family: &mut Family) -> MoveResult<Option<ObjectFetch>> {
        let file = family.shared_memory().prepare_restore(memory, false, &[])?;
        Ok(file.map(|(file, _)| ObjectFetch { memory, file, missing: 0..bytes, timeouts_in_contact: 0 }))
    }

    pub(crate) fn next_request(&mut self) -> Option<ToGuest> {
        self.timeouts_in_contact = 0;
        (!self.missing.is_empty())
            .then_some(ToGuest::ReadShared { memory: self.memory, from: self.missing.start })
    }

    /// Returns whether to keep waiting after a timeout. A silent guest has until its lease expires, because it has the
    /// only copy.
    pub(crate) fn tolerates_timeout(&mut self, guest: Option<&Guest>) -> bool {
        let is_tolerated = self.timeouts_in_contact < TIMEOUTS_IN_CONTACT_MAX;
        self.timeouts_in_contact +=
            u32::from(guest.is_none_or(|guest| guest.link.time_since_ack() < STEP_TIMEOUT));
        is_tolerated
    }

    pub(crate) fn write(
        &mut self,
        SharedMemoryChunk { offset, mut content }: SharedMemoryChunk,
    ) -> MoveResult {
        let Range { start: from, end } = self.missing;
        let start = if content.is_empty() { end } else { offset.clamp(from, end) };
        content.truncate(usize::try_from(end - start).unwrap_or(usize::MAX));
        shared::punch_hole(&self.file, from..start).and_then(|()| self.file.write_all_at(&content, start))?;
        self.missing.start = start + content.len() as u64;
        Ok(())
    }
}

/// How often a guest that answers its probes may let a request time out. That happens at the start and at the end of an
/// outage.
const TIMEOUTS_IN_CONTACT_MAX: u32 = 3;
