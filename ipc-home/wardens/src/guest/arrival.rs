//! Incoming memory transfers: that of the migrating family, and later those of the programs that it executes.

use std::collections::VecDeque;

use handoff::StateDigest;
use machine::pid::HomePid;
use migration::travel::digest::Transfer;
use migration::travel::image::{FamilyImage, ProcessImage};
use serde::Serialize;
use transport::Epoch;

use super::error::StepError;
use super::family::FamilyStage;
use crate::bulk::{MappingSetupRequest, TransferError};

/// The captured state of a family or newly executed program whose memory is arriving at this guest. `digest` is the
/// expected digest of the image and the memory together.
pub(super) enum ArrivingImage {
    Family { image: FamilyImage, epoch: Epoch, digest: StateDigest },
    Program { image: Box<ProcessImage>, transfer: u64, digest: StateDigest },
}

/// Sets up the processes whose memory is arriving at this guest.
#[derive(Default)]
pub(super) struct Arrivals {
    /// Queued requests to set up mappings for incoming pages. The first may have to wait for an old body to exit.
    pub(super) mapping_requests: VecDeque<MappingSetupRequest>,
    /// IDs of the latest transfers of newly executed programs that home cancelled. Their remaining frames are ignored.
    cancelled_transfers: VecDeque<u64>,
}

impl Arrivals {
    /// Creates the mappings that incoming pages need, serving the queued requests in order until one has to wait.
    pub(super) fn serve_mapping_requests(&mut self, stage: &mut FamilyStage) {
        while let Some(request) = self.mapping_requests.pop_front() {
            if self.cancelled_transfers.contains(&request.transfer) {
                let _ = request.done.send(Err(StepError::ProgramTransferCancelled.into()));
                continue;
            }
            let Some(family) = stage.family() else { return };
            let target = match request.plan.announced_shared_object() {
                Some((memory, bytes)) => {
                    family.allocate_shared(memory, bytes, &request.plan).map_err(StepError::Io)
                }
                None if family.body_supervisor.processes().contains_key(&request.pid) => {
                    // The process has called `execve`. Its old body must exit first, which arrives as an event.
                    family.body_supervisor.kill_process(request.pid);
                    return self.mapping_requests.push_front(request);
                }
                None => family.prepare_stub(request.pid, request.plan),
            };
            // The receiver is gone if the transfer was cancelled.
            let _ = request.done.send(target.map(Some).map_err(Into::into));
        }
    }

    /// Kills a body, and cancels the transfer of its new program if one is given.
    pub(super) fn kill_body(&mut self, stage: &mut FamilyStage, pid: HomePid, transfer: Option<u64>) {
        self.mapping_requests.retain(|request| request.pid != pid);
        let Some(family) = stage.family() else { return };
        if let Some(transfer) = transfer {
            // Its memory may still be in flight, and its mappings must not be created.
            family.transfer_thread.cancel_incoming(transfer);
            self.cancelled_transfers.push_back(transfer);
            if self.cancelled_transfers.len() > CANCELLED_TRANSFERS_MAX {
                self.cancelled_transfers.pop_front();
            }
        }
        family.body_supervisor.kill_process(pid);
        if let Some(stub) = family.stubs.remove(&pid) {
            stub.kill();
        }
    }
}

/// Returns the digest of an image and of the memory that was received for it.
pub(super) fn combined_digest(
    memory: Result<Transfer, TransferError>,
    image: &impl Serialize,
) -> Result<StateDigest, StepError> {
    Ok(StateDigest(memory?.finish_with(image)?))
}

/// Number of cancelled transfers to remember. It exceeds what can be in flight, because home sends programs one at a
/// time.
const CANCELLED_TRANSFERS_MAX: usize = 64;
