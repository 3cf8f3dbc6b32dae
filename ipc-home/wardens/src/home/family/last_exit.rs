//! Fetches the shared memory that outlives a family that exits at a guest.
//!
//! The last process exits at home only once that memory has arrived, so that a failure is a loss like any other. A
//! process that is killed at home, or that exits during a migration, cannot wait. A failure is then reported to its job
//! and its run before any process can open the memory.

use std::collections::HashSet;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use handoff::Incarnation;
use ipc_home::deputy::Deputy;
use ipc_home::protocol::FromBody;
use machine::config::LOST_EXTENSION;
use machine::pid::LocalPid;
use migration::travel::shared;

use crate::describe;
use crate::home::HomeWarden;
use crate::home::calls::StreamId;
use crate::home::error::MoveError;
use crate::home::guests::replies::STEP_TIMEOUT;
use crate::home::recovery::PointAttempt;
use crate::messages::{SharedMemoryChunk, ToGuest, ToHome};
use crate::sharer_loss::{LossLock, terminate_sharers};
use crate::streams::Frame;

/// The exit of the family's last process.
#[derive(Default)]
pub(in crate::home) struct LastExit {
    /// The processes whose bodies have exited, and that have not been reaped here yet.
    exiting: HashSet<LocalPid>,
    /// The message of the last of them, while it waits for the shared memory.
    held: Option<(StreamId, Frame<FromBody>)>,
    /// Whether the shared memory is being fetched or has been, so that no body is left to come home.
    pub(crate) has_begun: bool,
    /// Why the shared memory could not be fetched.
    pub(crate) failure: Option<String>,
}

impl LastExit {
    pub(crate) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    pub(crate) fn on_process_reaped(&mut self, pid: LocalPid) {
        self.exiting.remove(&pid);
    }
}

impl HomeWarden {
    /// Keeps the message if it ends a family whose shared memory must come home first, and otherwise returns it.
    pub(crate) fn hold_last_exit(
        &mut self,
        stream: StreamId,
        frame: Frame<FromBody>,
    ) -> Option<Frame<FromBody>> {
        let is_exit = matches!(frame.0, FromBody::ProcessExit(_) | FromBody::ProcessKilled(_));
        let is_valid = is_exit && !self.is_migrating() && self.current_incarnation() == Some(stream.guest);
        let Some(deputy) = self.family.deputy.as_ref().filter(|_| is_valid) else { return Some(frame) };
        let is_last =
            deputy.threads.process_of(stream.tid).is_some_and(|pid| self.last_exit.exiting.insert(pid))
                && self.are_all_exiting();
        if !is_last
            || self.surviving_shared_memory().is_empty() && !self.family.shared_memory().detect_truncation()
        {
            return Some(frame);
        }
        self.last_exit.held = Some((stream, frame));
        // A point would wait for this exit.
        self.current_move.iter_mut().flat_map(|moving| &mut moving.point).for_each(PointAttempt::abandon);
        None
    }

    fn are_all_exiting(&self) -> bool {
        let mut deputies = self.family.deputy.iter().flat_map(Deputy::pids);
        !self.execs.has_in_flight() && deputies.all(|pid| self.last_exit.exiting.contains(&pid))
    }

    /// Lets the last process exit, if it is held.
    pub(crate) fn release_last_exit(&mut self) {
        if let Some(message) = self.last_exit.held.take() {
            self.calls.deferred_from_body.push(message);
            self.replay_deferred_calls();
        }
    }

    /// Fetches the shared memory for which the last process waits, and then lets it exit or gives up the family.
    pub(crate) async fn finish_last_exit(&mut self) {
        // Another thread of the exiting process may have forked meanwhile.
        let guest = self.current_incarnation().filter(|_| self.are_all_exiting());
        let Some(guest) = guest else { return self.release_last_exit() };
        self.last_exit.has_begun = true;
        match self.fetch_objects(guest).await {
            Ok(()) => {
                self.family.close_shared_memory();
                self.release_last_exit();
            }
            Err(error) => {
                let failure = describe_failure(error);
                if self.family.deputy.as_ref().is_some_and(Deputy::is_empty) {
                    self.report_after_exit(&failure).await;
                }
                (self.last_exit.held, self.last_exit.failure) = (None, Some(failure));
                self.guests.declare_gone(guest);
            }
        }
    }

    /// Fetches the shared memory of a family that has exited without waiting for it. Processes that open it block until
    /// this is done.
    pub(crate) async fn fetch_surviving_shared_memory(&mut self, guest: Incarnation) {
        if self.last_exit.failure.is_none()
            && let Err(error) = self.fetch_objects(guest).await
        {
            self.report_after_exit(&describe_failure(error)).await;
        }
        self.family.close_shared_memory();
    }

    async fn report_after_exit(&mut self, failure: &str) {
        self.context.write_report_file(LOST_EXTENSION, failure);
        self.family.report_to_marked_jobs(&format!("{failure} (process {})", self.context.pid));
        if let Some(group) = self.family.take_group_before_exit() {
            let context = Rc::clone(&self.context);
            let _lock = self.run_until(LossLock::wait(context.wardens_dir(), group.uid), |_| None).await;
            terminate_sharers(context.wardens_dir(), group, failure, false).await;
        }
    }

    fn surviving_shared_memory(&mut self) -> Vec<(u64, u64)> {
        let family: Vec<LocalPid> = self.family.deputy.iter().flat_map(Deputy::pids).collect();
        self.family.shared_memory().objects_outliving_family(&family)
    }

    async fn fetch_objects(&mut self, guest: Incarnation) -> Result<(), MoveError> {
        let check = |home: &mut HomeWarden| match home.family.shared_memory().detect_truncation() {
            true => Err(MoveError::SharedMemoryTruncated),
            false => Ok(()),
        };
        check(self)?;
        let mut outcome = Ok(());
        for (memory, bytes) in self.surviving_shared_memory() {
            outcome = outcome.and(self.fetch_object(guest, memory, bytes).await);
        }
        outcome.and(check(self))
    }

    async fn fetch_object(&mut self, guest: Incarnation, memory: u64, bytes: u64) -> Result<(), MoveError> {
        let Some((file, _)) = self.family.shared_memory().prepare_restore(memory, false, &[])? else {
            return Ok(());
        };
        let mut from = 0;
        while from < bytes {
            self.guests.send(guest, ToGuest::ReadShared { memory, from })?;
            let Some(SharedMemoryChunk { offset: start, mut content }) = self.wait_for_chunk(guest).await?
            else {
                break;
            };
            let start = if content.is_empty() { bytes } else { start.clamp(from, bytes) };
            content.truncate(usize::try_from(bytes - start).unwrap_or(usize::MAX));
            shared::punch_hole(&file, from..start).and_then(|()| file.write_all_at(&content, start))?;
            from = start + content.len() as u64;
        }
        Ok(())
    }

    /// Waits for a silent guest until its lease expires, because it has the only copy.
    async fn wait_for_chunk(&mut self, guest: Incarnation) -> Result<Option<SharedMemoryChunk>, MoveError> {
        let match_chunk = |message: &ToHome| match message {
            ToHome::Shared(chunk) => Some(Ok(chunk.clone())),
            _ => None,
        };
        let mut timeouts_in_contact = 0;
        loop {
            match self.wait_for_message(guest, STEP_TIMEOUT, match_chunk).await {
                Err(MoveError::NoAnswer(_)) if timeouts_in_contact < TIMEOUTS_IN_CONTACT_MAX => {
                    let link = self.guests.get(guest).map(|guest| &guest.link);
                    timeouts_in_contact +=
                        u32::from(link.is_none_or(|link| link.time_since_ack() < STEP_TIMEOUT));
                }
                outcome => return outcome,
            }
        }
    }
}

fn describe_failure(error: MoveError) -> String {
    format!("some data that the program wrote to shared memory could not be copied home: {}", describe(error))
}

/// How often a guest that answers its probes may let a request time out. That happens at the start and at the end of an
/// outage.
const TIMEOUTS_IN_CONTACT_MAX: u32 = 3;
