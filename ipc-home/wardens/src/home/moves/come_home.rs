//! The steps of a migration from a guest to home, in which the deputies become the program again.

use std::sync::Arc;

use handoff::{Incarnation, StateDigest};
use machine::procfs;
use migration::cpu;
use migration::travel::image::FamilyImage;

use super::staging::StagingMappings;
use crate::bulk::{TransferError, USE_HOME_CONNECTION_ADDR, timeout_unless_progressing};
use crate::describe;
use crate::endpoints::reachable_address;
use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::home::guests::replies::STEP_TIMEOUT;
use crate::home::recovery::Recovery;
use crate::messages::ToGuest;

impl HomeWarden {
    /// Prepares to receive memory. Home opens the connection itself, because it may not be reachable from outside.
    pub(in crate::home) async fn prepare_to_receive_memory(&mut self) -> Result<(), MoveError> {
        self.check_for_truncation(false)?;
        let transfer = self.current_move()?.transfer;
        let current_guest = self.current_guest().ok_or(MoveError::AlreadyHome)?;
        let (guest, guest_address) = (current_guest.key_hash, current_guest.reachable_transfer_address());
        let connection = current_guest.connection.clone();
        let bulk = self.transfers.ensure_thread()?;
        bulk.allow_peer(guest);
        bulk.ignore_transfers_before(transfer);
        let mut pages = reachable_address(&connection, bulk.addr());
        if let Some(guest_address) = guest_address {
            let dialled = bulk.dial(guest_address, guest);
            match self.wait_for_transfer(dialled).await {
                Ok(()) => pages = USE_HOME_CONNECTION_ADDR,
                Err(reason) => tracing::info!(
                    reason = describe(&reason),
                    "cannot connect to the guest to fetch memory; the guest must connect to home instead"
                ),
            }
        }
        self.current_move()?.receiver_address = Some(pages);
        Ok(())
    }

    /// Stops the deputies from executing calls, now that the bodies are frozen.
    pub(super) fn suspend_deputies(&mut self, guest: Incarnation) -> Result<(), MoveError> {
        self.family.deputy.as_mut().ok_or(MoveError::NoDeputies)?.recall()?;
        // Processes that have died in the meantime must not be restored at home.
        self.family.collect_wait_statuses();
        self.apply_deputy_effects();
        for pid in std::mem::take(&mut self.calls.exited_pids) {
            self.guests.send(guest, ToGuest::KillBody { pid: pid.to_home_pid_at_home() })?;
        }
        Ok(())
    }

    /// Waits until the memory has arrived and been verified, and until every thread at home is stopped and ready. No
    /// thread runs yet.
    pub(super) async fn accept_at_home(&mut self, expected_digest: StateDigest) -> Result<(), MoveError> {
        let moving = self.current_move()?;
        let (transfer, family) = (moving.transfer, moving.image.clone());
        let received = self.transfers.ensure_thread()?.wait_complete(transfer);
        // Use a timeout, because nothing else detects a broken memory connection while the guest warden is alive.
        let (progress, received) = (Arc::clone(&self.transfers.progress), self.wait_for_transfer(received));
        let received =
            timeout_unless_progressing(STEP_TIMEOUT, 1, || progress.snapshot().bytes, received).await;
        let memory_digest = received.ok_or(MoveError::NoMemoryArrived)??;
        if memory_digest.finish_with(&family).map(StateDigest)? != expected_digest {
            return Err(TransferError::DigestMismatch.into());
        }
        cpu::check_registers(&family)?;
        self.check_deputies(&family).await?;
        if self.wait_for_clock_catch_up().await? {
            // Signals may have arrived meanwhile.
            self.check_deputies(&family).await?;
        }
        if self.family.shared_memory().has_openable_objects() {
            // The program could not execute a file that is still open for writing.
            let closed = self.transfers.ensure_thread()?.finish_receiving(transfer);
            self.wait_for_transfer(closed).await?;
        }
        // No more is written, so a later truncation has its usual effect.
        self.check_for_truncation(true)
    }

    /// Checks that the deputies can take over the family's threads and signals.
    async fn check_deputies(&mut self, family: &FamilyImage) -> Result<(), MoveError> {
        self.wait_for_matching_threads(family).await?;
        // A thread that is not ready when the others are released would stay stopped forever.
        self.wait_for_threads(MoveError::ThreadsNotStopped, |deputy| deputy.threads.unstopped()).await?;
        let deputy = self.family.deputy.as_ref().ok_or(MoveError::NoDeputies)?;
        Ok(deputy.check_signal_queue_space(family)?)
    }

    /// Lets the processes run. A task that comes home without a reservation here is stopped instead.
    pub(super) fn start_at_home(&mut self) -> Result<(), MoveError> {
        let (image, mark) = (std::mem::take(&mut self.current_move()?.image), self.context.away_mark());
        let to_stop = if mark.exists() { &image.processes[..] } else { &[] };
        let mut pids: Vec<u32> = to_stop.iter().map(|process| process.pid.to_local_at_home().get()).collect();
        // Parents stop first, so that none finds its children stopped.
        pids.sort_by_cached_key(|pid| (procfs::start_ticks(*pid).ok(), *pid));
        self.family.restore_processes(image)?;
        pids.into_iter().for_each(|pid| mark.stop_process(pid));
        Ok(())
    }

    /// Drops the deputies, call streams and incoming transfers once the family runs natively at home.
    pub(crate) fn finish_homecoming(&mut self) {
        self.family.finish_homecoming();
        // Otherwise the next warden would see this one as an outsider that has the shared memory open.
        self.transfers.stop_receiving();
        self.staging = StagingMappings::default();
        self.calls.clear();
        self.recovery = Recovery::default();
    }

    /// Aborts a migration home, so that the deputies execute calls again.
    pub(super) fn resume_deputies(&mut self) {
        if let Some(deputy) = &mut self.family.deputy {
            deputy.cancel_recall();
        }
        self.staging.free_all(&mut self.family, &self.transfers);
        self.apply_deputy_effects();
    }
}
