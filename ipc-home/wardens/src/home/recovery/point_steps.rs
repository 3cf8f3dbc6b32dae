//! Takes one recovery point of a family at its guest.
//!
//! The guest freezes the family and sends its image and changed pages. The family resumes once home has accepted or
//! refused them, so home's files are in the state that belongs to the image.

use std::sync::Arc;
use std::time::{Duration, Instant};

use handoff::decide::HomeEvent;
use handoff::point_schedule::POINT_TIME_MAX;
use handoff::{HandoffReply, HandoffRequest, Incarnation, StateDigest};
use machine::pid::LocalPid;
use machine::priority::PriorityBoost;
use migration::cpu;
use migration::travel::image::FamilyImage;
use tokio::time::timeout_at;
use transport::Epoch;

use super::Point;
use super::kept_pages::KeptPages;
use crate::bulk::{PointSink, TransferError};
use crate::failpoints;
use crate::files::TransientLock;
use crate::home::HomeWarden;
use crate::home::adoption::AdoptionRequest;
use crate::home::error::MoveError;
use crate::home::moves::Migration;
use crate::messages::{PointRequest, ToGuest, ToHome};
use crate::point_store::{Destination, PendingMemory, PointWriter, StoreError, StoredMemory};

/// A point that is being taken.
pub(in crate::home) struct PointAttempt {
    /// When the family must resume without it. That step itself has no deadline.
    deadline: Option<Instant>,
    /// The user's turn. It ends with the deadline, so that a silent guest does not keep it.
    turn: Option<TransientLock>,
    memory: Option<PendingMemory>,
    pub(in crate::home) deferred_adoptions: Vec<AdoptionRequest>,
}

impl PointAttempt {
    pub(in crate::home) fn abandon(&mut self) {
        self.deadline = self.deadline.map(|_| Instant::now());
    }

    pub(in crate::home) fn is_overdue(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }
}

impl HomeWarden {
    /// Takes a point, and returns the number of bytes that the guest has sent.
    pub(super) async fn run_point(
        &mut self,
        deadline: Instant,
        turn: TransientLock,
    ) -> Result<u64, MoveError> {
        let _priority_boost = PriorityBoost::start();
        let point = PointAttempt {
            deadline: Some(deadline),
            turn: Some(turn),
            memory: None,
            deferred_adoptions: Vec::new(),
        };
        self.current_move = Some(Migration::for_point(self.transfers.next_id(), point));
        failpoints::set_in_point(true);
        let outcome = self.run_handoff(HomeEvent::PointRequested).await;
        failpoints::set_in_point(false);
        self.transfers.stop_receiving();
        // An open connection's keep-alives would wake both wardens.
        self.transfers.pages_thread.iter().for_each(|bulk| bulk.stop_sending());
        let done = self.current_move.take().ok_or(MoveError::NoMigration)?;
        self.replay_deferred_calls();
        let adoptions = done.point.into_iter().flat_map(|point| point.deferred_adoptions);
        adoptions.for_each(|request| self.on_adoption_request(request));
        outcome.map(|()| done.transfer_stats.wire_bytes)
    }

    /// Executes one step of a point.
    pub(in crate::home) async fn step_of_point(
        &mut self,
        guest: Incarnation,
        request: HandoffRequest,
    ) -> Result<Option<HandoffReply>, MoveError> {
        self.guests.replies.drop_step_replies(guest);
        let done = match request {
            HandoffRequest::Copy(epoch) => {
                self.connect_for_point(guest, epoch).await.map(|()| Some(HandoffReply::Copied(epoch)))
            }
            HandoffRequest::Stop(_) => self.step_at_guest(guest, request).await,
            HandoffRequest::Take(epoch) => {
                self.receive_point(guest, epoch).await.map(|digest| Some(HandoffReply::Taken(epoch, digest)))
            }
            _ => {
                let point = self.current_point()?;
                point.deadline = None;
                drop(point.turn.take());
                return self.step_at_guest(guest, request).await;
            }
        };
        let is_overdue = self.current_point()?.is_overdue();
        done.map_err(|error| if is_overdue { MoveError::NoAnswer(POINT_TIME_MAX) } else { error })
    }

    fn current_point(&mut self) -> Result<&mut PointAttempt, MoveError> {
        self.current_move()?.point.as_mut().ok_or(MoveError::NoMigration)
    }

    async fn connect_for_point(&mut self, guest: Incarnation, epoch: Epoch) -> Result<(), MoveError> {
        let transfer = self.current_move()?.transfer;
        let point = Some(PointRequest { accepted_transfer: self.recovery.pages.inheritable_transfer() });
        let destination = match self.recovery.pages.written() {
            Ok(memory) => Destination::Beside(Arc::clone(memory)),
            Err(_) => self.new_point_file(transfer)?,
        };
        let (writer, memory) = PointWriter::start(destination)?;
        self.current_point()?.memory = Some(memory);
        self.prepare_to_receive_memory().await?;
        let pids = self.family.pids().into_iter().map(LocalPid::to_home_pid_at_home).collect();
        self.transfers.ensure_thread()?.expect_point(PointSink::new(transfer, pids, writer));
        let (pages, key) = (self.current_move()?.receiver_address, self.context.key.hash());
        let pages = pages.ok_or(MoveError::NotPrepared)?;
        self.guests.send(guest, ToGuest::Copy { epoch, pages, key, transfer, rounds: false, point })?;
        self.wait_for_reply(guest, HandoffRequest::Copy(epoch)).await.map(drop)
    }

    /// Captures the frozen family, and makes that state its point if it fits the deputies.
    async fn receive_point(&mut self, guest: Incarnation, epoch: Epoch) -> Result<StateDigest, MoveError> {
        let transfer = self.current_move()?.transfer;
        self.guests.send(guest, ToGuest::Take { epoch, transfer })?;
        let reply = self.wait_for_reply(guest, HandoffRequest::Take(epoch)).await?;
        let ToHome::Taken { digest, family: mut image, sent, .. } = reply else {
            return Err(MoveError::NoImage);
        };
        self.current_move()?.transfer_stats += sent;
        cpu::check_registers(&image)?;
        let deadline = self.current_point()?.deadline.ok_or(MoveError::NoMigration)?;
        let memory = timeout_at(deadline.into(), self.wait_for_point_memory(&image, digest)).await;
        let memory = memory.map_err(|_| StoreError::Incomplete)??;
        let has_caught_up =
            |home: &mut HomeWarden| home.family.deputy.as_ref()?.has_caught_up_with(&image).then_some(());
        self.run_until_deadline((Instant::now() + CATCH_UP_TIME_MAX).into(), has_caught_up).await;

        // No event is handled from here on, so the checks stay true.
        let is_unchanged = !self.is_cancelled() && !self.execs.has_waiting() && !self.execs.has_in_flight();
        let deputy = self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        if !is_unchanged || !deputy.fit_point(&mut image) {
            return Err(MoveError::PointOutdated);
        }
        deputy.start_coverage(&image);
        let clocks = self.guests.get_mut(guest).and_then(|guest| guest.clocks_at_freeze.take());
        self.recovery.point = Some(Point::new(image, clocks));
        self.recovery.pages = KeptPages::of_later_point(transfer, memory);
        (self.recovery.uncovered_for, self.recovery.memory_claim) = (None, None);
        Ok(digest)
    }

    /// Waits until the memory that belongs to this image has arrived intact and has been written.
    async fn wait_for_point_memory(
        &mut self,
        image: &FamilyImage,
        digest: StateDigest,
    ) -> Result<StoredMemory, MoveError> {
        let transfer = self.current_move()?.transfer;
        let received = self.transfers.ensure_thread()?.wait_complete(transfer);
        if self.wait_for_transfer(received).await?.finish_with(image).map(StateDigest)? != digest {
            return Err(TransferError::DigestMismatch.into());
        }
        let written = self.current_point()?.memory.take().ok_or(MoveError::NotPrepared)?;
        self.run_unless_cancelled(async { Ok(written.await.map_err(|_| StoreError::Incomplete)??) }).await
    }
}

/// How long a frozen family waits for its last messages to reach the deputies.
const CATCH_UP_TIME_MAX: Duration = Duration::from_millis(20);
