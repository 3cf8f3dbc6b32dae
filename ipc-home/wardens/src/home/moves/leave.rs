//! The steps by which a program migrates away from home.

use std::time::{Duration, Instant};

use handoff::StateDigest;
use tokio::time::timeout;

use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::home::events::Event;
use crate::home::guests::replies::PRECOPY_TIMEOUT;

impl HomeWarden {
    /// Pre-copies memory while the processes run.
    pub(super) async fn precopy_from_home(&mut self) -> Result<(), MoveError> {
        let moving = self.current_move()?;
        let (pages, transfer) = (moving.receiver_address.ok_or(MoveError::NotPrepared)?, moving.transfer);
        let next = self.guests.at_location(self.handoff_state.placement().destination());
        let next = next.ok_or(MoveError::NoDestination)?;
        let dialled = self.transfers.ensure_thread()?.dial(next.reachable_address(pages), next.key_hash);
        // The pages thread connects while this one sets up the tracking.
        let moving = self.current_move.as_mut().ok_or(MoveError::NoMigration)?;
        let sources = moving.departure.start_write_tracking(&self.family).await?;
        self.wait_for_transfer(dialled).await?;
        if let Some((writer, memory)) = self.start_departure_point(transfer) {
            self.transfers.ensure_thread()?.copy_to(writer);
            self.current_move()?.point_memory = Some(memory);
        }
        let copied = self.transfers.ensure_thread()?.send_precopy_rounds(transfer, sources);
        let sent = timeout(PRECOPY_TIMEOUT, self.wait_for_transfer(copied)).await;
        self.current_move()?.transfer_stats += sent.map_err(|_| MoveError::CopyTimeout)??;
        self.check_downtime()
    }

    /// Captures the processes and sends their remaining memory. Returns the digest of the image and the memory.
    pub(super) async fn capture_and_send(&mut self) -> Result<StateDigest, MoveError> {
        let moving = self.current_move.as_mut().ok_or(MoveError::NoMigration)?;
        let captured = moving.departure.capture(&mut self.family, &mut self.transfers, moving.transfer);
        moving.image = moving.departure.image();
        self.family.rseq_bytes = moving.image.threads().map(|thread| thread.rseq.size).max().unwrap_or(0);
        let (sent, memory_digest) = self.wait_for_transfer(captured?).await?;
        let moving = self.current_move()?;
        moving.transfer_stats += sent;
        memory_digest.finish_with(&moving.image).map(StateDigest).map_err(MoveError::from)
    }

    /// Serves the first page faults of a large family that has just started at its guest, until anything else happens.
    ///
    /// A new body has no pages of its code, and home serves none while it turns the processes into deputies, which takes
    /// longer the more memory they have. To the handoff, this only delays the guest's report that the family runs.
    /// Other events must wait for that report: until then a request to come home, for example, would be ignored.
    pub(super) async fn serve_first_page_faults(&mut self) -> Result<(), MoveError> {
        let is_leaving_home = self.family.deputy.is_none();
        let moving = self.current_move()?;
        if !is_leaving_home || moving.transfer_stats.raw_bytes < FIRST_FAULTS_BYTES_MIN {
            return Ok(());
        }
        let now = Instant::now();
        moving.resumed_at = Some(now);
        let is_for_faults =
            |event: &Event| matches!(event, Event::FetchFilePages(..) | Event::StreamOpened(..));
        while let Some(event) = self.inbox.next_if((now + FIRST_FAULTS_TIME).into(), is_for_faults).await {
            self.handle(event);
        }
        Ok(())
    }

    /// Resumes the processes at home and discards all state of the aborted migration.
    pub(super) fn resume_at_home(&mut self) {
        self.family.shared_memory().release_space();
        if let Ok(moving) = self.current_move() {
            moving.departure.thaw();
        }
        self.clear_migration_state();
    }

    pub(super) fn clear_migration_state(&mut self) {
        if let Some(bulk) = &self.transfers.pages_thread {
            bulk.stop_sending();
        }
        self.family.abort_departure();
        self.calls.clear_deferred();
    }

    /// Completes the departure once the bodies run at the guest.
    pub(super) fn become_deputies(&mut self) -> Result<(), MoveError> {
        let moving = self.current_move.as_mut().ok_or(MoveError::NoMigration)?;
        if let Err(error) = moving.departure.become_deputies(&mut self.family) {
            // The bodies cannot continue without deputies.
            if let Some(incarnation) = self.current_incarnation() {
                self.guests.dismiss(incarnation, self.handoff_state.placement().issued_epoch_max());
            }
            return Err(error);
        }
        if self.family.recovery_dir().is_some() {
            let (image, transfer, memory) =
                (moving.image.clone(), moving.transfer, moving.point_memory.take());
            self.start_recovery(image, transfer, memory);
        }
        self.family.shared_memory().free_stale_content();
        // A process may already be blocked opening the shared memory.
        self.family.on_shm_open(self.handoff_state.is_away(), &mut self.auto_recall);
        // Stop tracking only now: the kernel drops tracking at once for memory that was moved aside, but needs 14 ms
        // per 256 MiB otherwise.
        self.transfers.ensure_thread()?.stop_dirty_tracking();
        Ok(())
    }
}

/// Amount of sent memory from which turning the processes into deputies takes more than about 2 ms.
const FIRST_FAULTS_BYTES_MIN: u64 = 256 << 20;

/// How long home serves only page faults of a new body: a few round trips on a LAN.
const FIRST_FAULTS_TIME: Duration = Duration::from_millis(5);
