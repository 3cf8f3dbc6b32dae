//! Receives the memory of a family that migrates to this guest, and later the programs that it executes.

use handoff::StateDigest;
use ipc_home::store::MappedContent;
use machine::pid::HomePid;
use migration::arrive::blank::BlankProcess;
use migration::arrive::cgroups::FamilyCgroups;
use migration::arrive::stub::BuildError;
use migration::travel::digest::Transfer;
use migration::travel::image::FamilyImage;
use migration::travel::program::ProgramImage;
use transport::Epoch;

use super::adoption::AdoptedBodies;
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

/// The parameters of [`ToGuest::NewProgram`](crate::messages::ToGuest::NewProgram).
pub(super) struct ArrivingProgram {
    pub(super) id: u64,
    pub(super) image: Box<ProgramImage>,
    pub(super) contents: Vec<MappedContent>,
    /// Whether the process is new to the family.
    pub(super) is_adopted: bool,
}

/// Starts the programs that the family has executed.
#[derive(Default)]
pub(super) struct Arrivals {
    /// The programs that wait for the previous body of their process to exit and free its PID.
    programs: Vec<ArrivingProgram>,
    /// The program that home has announced, until it is built or given up.
    expected: Option<ExpectedProgram>,
    adopted: AdoptedBodies,
}

/// A process whose body was killed before its new program arrived.
struct ExpectedProgram {
    pid: HomePid,
    /// The result of starting its next process, once the previous body has exited.
    blank: Option<Result<BlankProcess, BuildError>>,
}

impl Arrivals {
    /// Returns whether a process that has called `execve` still waits for its new body.
    pub(super) fn has_waiting_program(&self) -> bool {
        !self.programs.is_empty() || self.expected.is_some()
    }

    /// Kills the body of a process whose new program home is about to send, unless the family might miss it.
    pub(super) fn expect_program(&mut self, stage: &mut FamilyStage, pid: HomePid) {
        if !self.has_waiting_program()
            && let Some(guest) = stage.supervisor()
            && guest.bodies.can_spare_body(pid)
        {
            guest.bodies.kill_process(pid);
            self.expected = Some(ExpectedProgram { pid, blank: None });
        }
    }

    /// Accepts a new program, and kills the body that has executed it.
    pub(super) fn add_program(
        &mut self,
        stage: &mut FamilyStage,
        program: ArrivingProgram,
        digest: StateDigest,
    ) -> Result<(), StepError> {
        if StateDigest(program.image.digest()?) != digest {
            return Err(TransferError::DigestMismatch.into());
        }
        if self.programs.len() >= PROGRAMS_IN_FLIGHT_MAX {
            return Err(StepError::TooManyPrograms);
        }
        let guest = &mut stage.active_family()?.supervisor;
        if guest.bodies.processes.contains_key(&program.image.process.pid) {
            guest.bodies.kill_process(program.image.process.pid);
        }
        self.programs.push(program);
        Ok(())
    }

    /// Starts the programs whose previous body has exited, and reports the results to home.
    pub(super) async fn start_programs(
        &mut self,
        stage: &mut FamilyStage,
        home: &HomeLink,
        cgroups: &FamilyCgroups,
    ) {
        let Ok(family) = stage.active_family() else { return };
        self.adopted.report_ended(&family.supervisor.bodies, home);
        if let Some(ExpectedProgram { pid, blank }) = &mut self.expected
            && blank.is_none()
            && !family.supervisor.bodies.processes.contains_key(&*pid)
        {
            *blank = Some(family.spawn_blank(*pid));
        }
        let mut built = Vec::new();
        for program in std::mem::take(&mut self.programs) {
            let pid = program.image.process.pid;
            if family.supervisor.bodies.processes.contains_key(&pid) {
                self.programs.push(program);
                continue;
            }
            let prepared = self.expected.take_if(|expected| expected.pid == pid);
            let blank =
                prepared.and_then(|expected| expected.blank).unwrap_or_else(|| family.spawn_blank(pid));
            let result =
                blank.map_err(StepError::Build).and_then(|blank| family.build_program(blank, &program.image));
            if result.is_ok() {
                built.push((pid, program.contents));
                if program.is_adopted {
                    self.adopted.add(pid);
                }
            }
            home.send(program_reply(program.id, result));
        }
        self.adopted.update_cpu_weight(&family.supervisor.bodies, cgroups);
        if built.is_empty() {
            return;
        }
        // The rest cannot fail. Let the connection send the replies first, so that home makes the deputies meanwhile.
        tokio::task::yield_now().await;
        let guest = &mut family.supervisor;
        for (pid, contents) in built {
            guest.pager.describe_new_program(&mut guest.bodies, pid, &contents);
        }
        // A frozen family is resumed as a whole later.
        if !guest.bodies.is_freezing() {
            guest.resume_all();
        }
    }

    /// Kills a body, and drops the new program of its process if one is waiting.
    pub(super) fn kill_body(&mut self, stage: &mut FamilyStage, pid: HomePid) {
        self.programs.retain(|program| program.image.process.pid != pid);
        self.expected.take_if(|expected| expected.pid == pid);
        if let Some(guest) = stage.supervisor() {
            guest.bodies.kill_process(pid);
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
