//! Executes home's handoff requests as directed by the [`GuestHandoff`](handoff::GuestHandoff) state
//! machine.

use bytes::Bytes;
use handoff::decide::{GuestAction, GuestEvent};
use handoff::{Digest, HandoffReply, HandoffRequest};
use machine::priority;
use migration::travel::image::FamilyImage;
use transport::Epoch;

use super::build::Preparation;
use super::clocks::{self, Estimate};
use super::{Arrival, GuestWarden, Stage};
use crate::bulk::TransferStats;
use crate::common::{describe, reachable_address};
use crate::failpoints;
use crate::messages::{ToGuest, ToHome};
use crate::parts;

/// A requested step that may have to wait until the family is ready.
#[derive(Clone, Copy, Debug)]
pub(super) enum PendingStep {
    /// Stop every thread.
    Stop {
        /// Epoch of the request.
        epoch: Epoch,
        /// Whether the destination is home.
        to_home: bool,
    },
    /// Send the remaining state to the destination.
    Take {
        /// Epoch of the request.
        epoch: Epoch,
        /// Transfer ID, included in every memory frame.
        transfer: u64,
    },
}

impl PendingStep {
    pub(super) fn request(self) -> HandoffRequest {
        match self {
            PendingStep::Stop { epoch, .. } => HandoffRequest::Stop(epoch),
            PendingStep::Take { epoch, .. } => HandoffRequest::Take(epoch),
        }
    }
}

/// The payloads of replies to home, kept so that the replies can be resent.
#[derive(Default)]
pub(super) struct ReplyData {
    copied: Option<(u64, TransferStats)>,
    /// The frames of `Taken`.
    taken: Vec<ToHome>,
    error: String,
}

impl GuestWarden {
    /// Handles a message from home's control stream.
    pub(super) fn on_control_message(&mut self, message: ToGuest) {
        tracing::debug!(step = message.name(), "received a control message from the home warden");
        failpoints::hit("guest", message.name());
        match message.request() {
            Some(request) => self.decide(GuestEvent::Requested(request), Some(message)),
            None => self.on_other_message(message),
        }
    }

    /// Handles a control message that is not a handoff request.
    fn on_other_message(&mut self, message: ToGuest) {
        match message {
            ToGuest::Hello { version, terms, vdso } => {
                tracing::debug!(%version, "connected to the home warden");
                self.home_vdso = Some(vdso).filter(migration::vdso::Image::is_usable);
                self.terms = terms;
            }
            ToGuest::DirectChannel(channel, command) => {
                if let Some(guest) = self.guest() {
                    guest.channels().command(channel, command);
                }
            }
            ToGuest::Release(numbers) => self.release_shared(numbers),
            ToGuest::ReadShared { memory, from } => self.read_shared(memory, from),
            ToGuest::Clocks { query_id, clocks } => self.on_clocks_reply(query_id, clocks),
            ToGuest::NewProgram { image, transfer, digest } => {
                self.await_memory(Arrival::Program { image, transfer, digest }, transfer);
            }
            ToGuest::KillBody { pid, transfer } => self.kill_body(pid, transfer),
            // Home may send this even though it receives nothing from here, so only its acknowledgements prove that the
            // link works.
            ToGuest::Pong => {
                if let Some(link) = &self.link {
                    link.check_now();
                }
            }
            // All other messages are handoff requests.
            _ => {}
        }
    }

    /// Reports to the state machine that a step has completed, with its digest if it has one.
    pub(super) fn step_completed(&mut self, request: HandoffRequest, result: Option<Digest>) {
        self.decide(GuestEvent::Completed(request, result), None);
    }

    /// Reports to the state machine that a step has failed.
    pub(super) fn step_failed(&mut self, request: HandoffRequest, reason: String) {
        tracing::error!(?request, %reason, "a migration step failed");
        if self.decisions.keeper().in_progress() == Some(request) {
            self.reply_data.error = reason;
        }
        self.decide(GuestEvent::Failed(request), None);
    }

    /// Feeds an event to the state machine and performs the resulting actions. `message` is the request that caused the
    /// event, if any.
    pub(super) fn decide(&mut self, event: GuestEvent, mut message: Option<ToGuest>) {
        for action in self.decisions.step(event) {
            match action {
                GuestAction::Execute(request) => {
                    if let Some(message) = message.take()
                        && let Err(reason) = self.start_step(message)
                    {
                        self.step_failed(request, reason);
                    }
                }
                GuestAction::Reply(reply) => self.send_reply(reply),
                GuestAction::Ping => self.ping_home(),
                GuestAction::Pause => {
                    tracing::warn!("the home node is unreachable; pausing the family until it responds");
                }
                GuestAction::Unpause => self.unpause(),
                GuestAction::Exit(end) => self.exit_reason = Some(end),
            }
        }
    }

    fn start_step(&mut self, message: ToGuest) -> Result<(), String> {
        match message {
            ToGuest::Prepare { epoch, reserved_region, transfer, pages_from, lease } => {
                let clocks = Estimate::default();
                return self.request_clocks(Preparation {
                    epoch,
                    reserved_region,
                    transfer,
                    pages_from,
                    lease,
                    clocks,
                });
            }
            ToGuest::Accept { epoch, digest, mut family, restrictions, transfer } => {
                for (process, restrictions) in family.processes.iter_mut().zip(restrictions) {
                    process.restrictions = restrictions;
                }
                self.await_memory(Arrival::Family(HandoffRequest::Accept(epoch, digest), family), transfer);
            }
            ToGuest::Start { .. } => {
                priority::reset();
                if let Some(guest) = self.guest() {
                    guest.start();
                }
            }
            ToGuest::Copy { epoch, pages, key, transfer, rounds } => {
                return self.copy(epoch, (pages, key), transfer, rounds);
            }
            ToGuest::Stop { epoch, to_home } => {
                priority::raise();
                self.queue_step(PendingStep::Stop { epoch, to_home });
            }
            ToGuest::Take { epoch, transfer } => self.queue_step(PendingStep::Take { epoch, transfer }),
            ToGuest::Resume { .. } => {
                priority::reset();
                if let Some(step) = self.pending_step {
                    let thread_states = self.guest().map(|guest| guest.thread_states());
                    tracing::warn!(
                        ?step,
                        ?thread_states,
                        "the migration was aborted before this step could complete"
                    );
                }
                self.resume();
            }
            // These messages are not steps to execute, or they terminate the warden immediately.
            ToGuest::Discard { .. }
            | ToGuest::NewProgram { .. }
            | ToGuest::KillBody { .. }
            | ToGuest::Pong
            | ToGuest::Part(_)
            | ToGuest::DirectChannel(..)
            | ToGuest::Release(_)
            | ToGuest::ReadShared { .. }
            | ToGuest::Hello { .. }
            | ToGuest::Clocks { .. } => {}
        }
        Ok(())
    }

    fn send_reply(&mut self, reply: HandoffReply) {
        let message = match reply {
            HandoffReply::Prepared(epoch) => {
                let (Stage::Building(family) | Stage::Active(family)) = &self.stage else { return };
                ToHome::Prepared { epoch, pages: reachable_address(&self.connection, family.bulk.addr()) }
            }
            HandoffReply::Copied(epoch) => {
                let (transfer, sent) = self.reply_data.copied.unwrap_or_default();
                ToHome::Copied { epoch, transfer, sent }
            }
            HandoffReply::Stopped(epoch) => {
                let clocks = match (&self.stage, clocks::local_clocks()) {
                    (Stage::Active(family), Ok(now)) => family.clocks.family_clocks(now),
                    _ => None,
                };
                ToHome::Stopped { epoch, clocks }
            }
            HandoffReply::Taken(..) => {
                return self
                    .reply_data
                    .taken
                    .iter()
                    .for_each(|frame| self.control.send(frame.clone(), Bytes::new()));
            }
            HandoffReply::Accepted(epoch, digest) => ToHome::Accepted { epoch, digest },
            HandoffReply::Running(epoch) => ToHome::Runs { epoch },
            HandoffReply::Failed(request) => {
                let reason = std::mem::take(&mut self.reply_data.error);
                ToHome::Failed {
                    request,
                    reason: if reason.is_empty() {
                        describe(crate::bulk::TransferError::DigestMismatch).into()
                    } else {
                        reason.into()
                    },
                }
            }
        };
        self.control.send(message, Bytes::new());
    }

    pub(super) fn complete_copy(&mut self, request: HandoffRequest, transfer: u64, sent: TransferStats) {
        self.reply_data.copied = Some((transfer, sent));
        self.step_completed(request, None);
    }

    pub(super) fn complete_take(
        &mut self,
        request: HandoffRequest,
        (family, sent): (FamilyImage, TransferStats),
        digest: Digest,
    ) {
        let HandoffRequest::Take(epoch) = request else { return };
        match parts::split(ToHome::Taken { epoch, digest, family, sent }, ToHome::Part) {
            Ok(frames) => {
                self.reply_data.taken = frames;
                self.step_completed(request, Some(digest));
            }
            Err(error) => self.step_failed(request, format!("the family is too large to be moved ({error})")),
        }
    }

    /// Drops the captured image, which is useless once the family resumes.
    pub(super) fn clear_captured(&mut self) {
        self.reply_data.taken = Vec::new();
    }

    /// Returns the epoch of the family at this guest.
    pub(super) fn epoch(&self) -> Epoch {
        self.decisions.keeper().epoch().unwrap_or(Epoch(0))
    }
}
