//! Routes home's control messages to the warden's parts, and their results back, as the
//! [`GuestHandoff`](handoff::GuestHandoff) state machine directs.

use handoff::decide::{GuestAction, GuestEvent};
use handoff::{HandoffReply, HandoffRequest, StateDigest};
use machine::priority;
use machine::time_namespace::Clocks;
use migration::travel::digest::Transfer;
use migration::travel::image::FamilyImage;

use super::arrival::{ArrivingImage, ArrivingProgram, combined_digest, program_reply};
use super::clocks::OffsetEstimate;
use super::departure::PendingStep;
use super::error::StepError;
use super::family::FamilyStage;
use super::{Event, GuestWarden};
use crate::bulk::{TransferError, await_reply};
use crate::endpoints::reachable_address;
use crate::freezing::Purpose;
use crate::messages::{ToGuest, ToHome};
use crate::{describe, failpoints};

impl GuestWarden {
    pub(super) fn on_control_message(&mut self, message: ToGuest) {
        tracing::debug!(step = message.name(), "received a control message from the home warden");
        failpoints::set_in_point(match message {
            ToGuest::Copy { point, .. } => point.is_some(),
            ToGuest::Stop { .. } | ToGuest::Take { .. } | ToGuest::Resume { .. } => {
                self.departure.purpose == Purpose::RecoveryPoint
            }
            _ => false,
        });
        failpoints::trigger_if_set("guest", message.name());
        if let Some(request) = message.handoff_request() {
            return self.feed_handoff(GuestEvent::Requested(request), Some(message));
        }
        match message {
            ToGuest::Hello { version, terms, vdso } => {
                tracing::debug!(%version, "connected to the home warden");
                self.family_setup.on_hello(terms, vdso, &self.home);
            }
            ToGuest::DirectChannel(channel, command) if let Some(guest) = self.stage.supervisor() => {
                guest.bodies.uplink.on_outside_input();
                guest.bodies.uplink.channels().on_command(channel, command);
            }
            ToGuest::FileUpdates(updates) if let Some(guest) = self.stage.supervisor() => {
                guest.bodies.uplink.on_file_updates(updates);
            }
            ToGuest::Release(numbers) if let Ok(family) = self.stage.active_family() => {
                family.release_shared_objects(numbers, &self.home);
            }
            ToGuest::AwaitRecall { is_for_memory }
                if !self.state_machine.is_migrating()
                    && let Ok(family) = self.stage.active_family() =>
            {
                family.memory_watch.await_recall(&mut family.supervisor, is_for_memory);
            }
            ToGuest::MappedFileChanged if let Some(guest) = self.stage.supervisor() => {
                guest.bodies.hold_threads();
            }
            ToGuest::ReadShared { memory, from } => {
                self.departure.is_sending_shared_memory = true;
                if let Ok(family) = self.stage.active_family() {
                    family.send_shared_chunk(memory, from, &self.home);
                }
            }
            ToGuest::Clocks { query_id, clocks } => {
                let prepared = self.family_setup.on_clocks_reply(query_id, clocks, &mut self.home);
                let Some((request, family)) = prepared else { return };
                let result = family.map(|family| self.stage = FamilyStage::Building(family));
                self.finish_step(request, result.map(|()| None));
            }
            ToGuest::ExpectProgram { pid } => self.arrivals.expect_program(&mut self.stage, pid),
            ToGuest::NewProgram { id, program, digest, contents } => {
                let program = ArrivingProgram { id, image: program, contents, is_adopted: false };
                if let Err(error) = self.arrivals.add_program(&mut self.stage, program, digest) {
                    self.home.send(program_reply(id, Err(error)));
                }
            }
            ToGuest::Adopt { id, program: mut image, digest, contents, restrictions, frozen_at } => {
                image.process.restrictions = *restrictions;
                let program = ArrivingProgram { id, image, contents, is_adopted: true };
                if let Err(error) = self.adopt(program, digest, frozen_at) {
                    self.home.send(program_reply(id, Err(error)));
                }
            }
            ToGuest::KillBody { pid } => {
                // Other processes can learn of the kill through shared memory.
                if let Some(guest) = self.stage.supervisor().filter(|guest| guest.bodies.is_running(pid)) {
                    guest.bodies.uplink.on_outside_input();
                }
                self.arrivals.kill_body(&mut self.stage, pid);
            }
            ToGuest::Measure if let Ok(family) = self.stage.active_family() => {
                self.home.send(family.measure());
            }
            // Home may send this even though it receives nothing from here, so only its acknowledgements prove that the
            // link works.
            ToGuest::Pong => self.home.monitor.iter().for_each(|monitor| monitor.check_now()),
            // All other messages are handoff requests, or do not apply to the family in its current stage.
            _ => {}
        }
    }

    /// Feeds an event to the handoff state machine and performs the resulting actions. `message` is the request from
    /// home that caused the event, if any.
    pub(super) fn feed_handoff(&mut self, event: GuestEvent, mut message: Option<ToGuest>) {
        for action in self.state_machine.step(event) {
            match action {
                GuestAction::Execute(request) => {
                    if let Some(message) = message.take()
                        && let Err(error) = self.start_step(message)
                    {
                        self.finish_step(request, Err(error));
                    }
                }
                GuestAction::Reply(reply) => self.send_reply(reply),
                GuestAction::PingHome => {
                    self.home.ping(self.stage.family().map(|family| &family.transfer_thread))
                }
                GuestAction::Pause => {
                    tracing::warn!("the home node is unreachable; pausing the family until it responds");
                }
                GuestAction::Unpause => {
                    tracing::info!("the home node is reachable again; resuming the family");
                    if let Some(guest) = self.stage.supervisor() {
                        guest.thaw();
                    }
                }
                GuestAction::Exit(reason) => self.exit_reason = Some(reason),
            }
        }
    }

    fn start_step(&mut self, message: ToGuest) -> Result<(), StepError> {
        match message {
            ToGuest::Prepare(request) => {
                self.family_setup.query_clocks(request, OffsetEstimate::default(), &self.home)?;
            }
            ToGuest::Accept { epoch, digest, family: mut image, restrictions, transfer } => {
                for (process, restrictions) in image.processes.iter_mut().zip(restrictions) {
                    process.restrictions = restrictions;
                }
                self.await_memory(ArrivingImage { image, epoch, digest }, transfer);
            }
            ToGuest::Start { .. } => {
                priority::reset();
                if let Some(guest) = self.stage.supervisor() {
                    guest.resume_all();
                }
            }
            ToGuest::Copy { epoch, pages, key, transfer, rounds, point } => {
                let family = self.stage.active_family()?;
                self.departure.purpose = match point {
                    Some(_) => Purpose::RecoveryPoint,
                    None if key == self.context.offer.home_key => Purpose::MigrationHome,
                    None => Purpose::MigrationToGuest,
                };
                family.start_precopy(epoch, (pages, key), transfer, rounds);
                if let Some(point) = point {
                    family.transfer_thread.send_as_point(transfer, point.accepted_transfer);
                }
            }
            ToGuest::Stop { epoch, to_home } => {
                priority::raise();
                if let Ok(family) = self.stage.active_family() {
                    family.memory_watch.release(&mut family.supervisor);
                }
                self.departure.set_pending_step(PendingStep::Freeze { epoch, to_home });
            }
            ToGuest::Take { epoch, transfer } => {
                self.departure.set_pending_step(PendingStep::Capture { epoch, transfer })
            }
            ToGuest::Resume { .. } => {
                priority::reset();
                if let Some(step) = self.departure.pending_step() {
                    let thread_states = self.stage.supervisor().map(|guest| guest.bodies.thread_states());
                    let purpose = self.departure.purpose;
                    tracing::warn!(
                        ?purpose,
                        ?step,
                        ?thread_states,
                        "home gave up before this step could complete"
                    );
                }
                self.departure.cancel(&mut self.stage);
            }
            // `Discard` terminates the warden without a step, and the other messages are not handoff requests.
            _ => {}
        }
        Ok(())
    }

    /// Raises [`Event::MemoryReceived`] once all memory of a transfer has arrived.
    fn await_memory(&mut self, arrival: ArrivingImage, transfer: u64) {
        let Some(family) = self.stage.family() else { return };
        let received = family.transfer_thread.wait_complete(transfer);
        family.watch_transfer(await_reply(received), |memory| Event::MemoryReceived(arrival, memory));
    }

    /// Builds the bodies of a family, unless their digest differs from the source's.
    pub(super) async fn on_memory_received(
        &mut self,
        arrival: ArrivingImage,
        memory: Result<Transfer, TransferError>,
    ) {
        let ArrivingImage { image, epoch, digest: expected } = arrival;
        let result = match combined_digest(memory, &image) {
            Ok(digest) if digest == expected => self.activate_family(&image).await.map(|()| digest),
            // The state machine rejects a digest that does not match.
            other => other,
        };
        self.finish_step(HandoffRequest::Accept(epoch, expected), result.map(Some));
    }

    /// Turns the stub processes into frozen bodies, and opens their streams to home.
    async fn activate_family(&mut self, image: &FamilyImage) -> Result<(), StepError> {
        self.stage.complete_bodies(image)?;
        self.call_streams.open_page_fetch_stream().await?;
        self.perform_body_io();
        Ok(())
    }

    /// Reports the result of a migration step to the handoff state machine, with the digest of the family's image and
    /// memory if the step produced one.
    pub(super) fn finish_step(
        &mut self,
        request: HandoffRequest,
        result: Result<Option<StateDigest>, StepError>,
    ) {
        match result {
            Ok(digest) => self.feed_handoff(GuestEvent::RequestCompleted(request, digest), None),
            Err(error) => {
                tracing::error!(?request, reason = %describe(&error), "a migration step failed");
                if self.state_machine.handoff().in_progress() == Some(request) {
                    self.step_error = Some(error);
                }
                self.feed_handoff(GuestEvent::RequestFailed(request), None);
            }
        }
    }

    fn send_reply(&mut self, reply: HandoffReply) {
        let message = match reply {
            HandoffReply::Prepared(epoch) => {
                let Some(family) = self.stage.family() else { return };
                let pages = reachable_address(&self.home.connection, family.transfer_thread.addr());
                ToHome::Prepared {
                    epoch,
                    pages,
                    unix_ms: machine::clock::unix_ms(),
                    cpu_number_limit: migration::leave::cpu_number::cpu_number_limit(),
                }
            }
            HandoffReply::Copied(epoch) => {
                let (transfer, sent) = self.departure.last_precopy;
                ToHome::Copied { epoch, transfer, sent, is_evicted: self.departure.is_evicted }
            }
            HandoffReply::Stopped(epoch) => {
                let family = self.stage.active_family().ok();
                let clocks =
                    family.and_then(|family| family.clock_offset.to_family_clocks(Clocks::now().ok()?));
                ToHome::Stopped { epoch, clocks }
            }
            HandoffReply::Taken(..) => {
                let frames = &self.departure.capture_reply_frames;
                return frames.iter().for_each(|frame| self.home.send(frame.clone()));
            }
            HandoffReply::Accepted(epoch, digest) => ToHome::Accepted { epoch, digest },
            HandoffReply::Running(epoch) => ToHome::Runs { epoch },
            HandoffReply::Failed(request) => {
                // A wrong digest is the only failure that the state machine detects by itself.
                let error = self.step_error.take().unwrap_or(TransferError::DigestMismatch.into());
                ToHome::Failed { request, reason: describe(error).into() }
            }
        };
        self.home.send(message);
    }
}
