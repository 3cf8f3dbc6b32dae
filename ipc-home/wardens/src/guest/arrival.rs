//! Receives the memory of a family that migrates to this guest, and later the programs that it executes.

use handoff::StateDigest;
use ipc_home::store::MappedContent;
use machine::pid::HomePid;
use migration::travel::digest::Transfer;
use migration::travel::image::FamilyImage;
use migration::travel::program::ProgramImage;
use transport::Epoch;

use super::error::StepError;
use super::family::FamilyStage;
use super::home_link::HomeLink;
use crate::bulk::{MappingSetupRequest, TransferError};
use crate::describe;
use crate::messages::{PROGRAMS_IN_FLIGHT_MAX, ToHome};

/// The captured state of a family whose memory is arriving at this guest.
pub(super) struct ArrivingImage {
    pub(super) image: FamilyImage,
    pub(super) epoch: Epoch,
    /// The expected digest of the image and the memory together.
    pub(super) digest: StateDigest,
}

/// Starts the programs that the family has executed.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The programs that wait for the previous body of their process to exit and free its PID, with their IDs.
    programs: Vec<(u64, Box<ProgramImage>, Vec<MappedContent>)>,
}

impl Arrivals {
    /// Returns whether a process that has called `execve` still waits for its new body.
    pub(super) fn has_waiting_program(&self) -> bool {
        !self.programs.is_empty()
    }

    /// Accepts a new program, and kills the body that has executed it.
    pub(super) fn add_program(
        &mut self,
        stage: &mut FamilyStage,
        id: u64,
        program: Box<ProgramImage>,
        digest: StateDigest,
        contents: Vec<MappedContent>,
    ) -> Result<(), StepError> {
        if StateDigest(program.digest()?) != digest {
            return Err(TransferError::DigestMismatch.into());
        }
        if self.programs.len() >= PROGRAMS_IN_FLIGHT_MAX {
            return Err(StepError::TooManyPrograms);
        }
        let bodies = &mut stage.active_family()?.body_supervisor;
        if bodies.processes().contains_key(&program.process.pid) {
            bodies.kill_process(program.process.pid);
        }
        self.programs.push((id, program, contents));
        Ok(())
    }

    /// Starts the programs whose previous body has exited, and reports the results to home.
    pub(super) fn start_programs(&mut self, stage: &mut FamilyStage, home: &HomeLink) {
        let Ok(family) = stage.active_family() else { return };
        self.programs.retain(|(id, program, contents)| {
            let must_wait = family.body_supervisor.processes().contains_key(&program.process.pid);
            if !must_wait {
                home.send(program_reply(*id, family.start_program(program, contents)));
            }
            must_wait
        });
    }

    /// Kills a body, and drops the new program of its process if one is waiting.
    pub(super) fn kill_body(&mut self, stage: &mut FamilyStage, pid: HomePid) {
        self.programs.retain(|(_, program, _)| program.process.pid != pid);
        if let Some(bodies) = stage.supervisor() {
            bodies.kill_process(pid);
        }
    }
}

/// Returns the message that tells home whether a new program has started.
pub(super) fn program_reply(id: u64, result: Result<(), StepError>) -> ToHome {
    match result {
        Ok(()) => ToHome::ProgramRuns { id },
        Err(error) => ToHome::ProgramFailed { id, reason: describe(error).into() },
    }
}

/// Creates the mappings that the incoming pages of the family need.
pub(super) fn set_up_mappings(stage: &mut FamilyStage, request: MappingSetupRequest) {
    let target = match (stage, request.plan.announced_shared_object()) {
        (FamilyStage::Building(family), Some((memory, bytes))) => {
            family.allocate_shared(memory, bytes, &request.plan).map_err(StepError::Io)
        }
        (FamilyStage::Building(family), None) => family.prepare_stub(request.pid, request.plan),
        _ => Err(StepError::UnexpectedMemory),
    };
    // The receiver is gone if the transfer was cancelled.
    let _ = request.done.send(target.map(Some).map_err(Into::into));
}

/// Returns the digest of an image and of the memory that was received for it.
pub(super) fn combined_digest(
    memory: Result<Transfer, TransferError>,
    image: &FamilyImage,
) -> Result<StateDigest, StepError> {
    Ok(StateDigest(memory?.finish_with(image)?))
}
