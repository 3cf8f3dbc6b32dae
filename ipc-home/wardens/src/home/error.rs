//! The errors of a home warden.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use ipc_home::deputy::{OpenForWriting, ProtectError, SignalQueueFull};
use machine::pid::LocalPid;
use machine::reason::{Reason, ReasonCode};
use machine::sys::Errno;
use migration::arrive::stub::BuildError;
use migration::cpu::{MicroarchLevel, UnsupportedRegisters};
use migration::leave::capture::CaptureError;
use migration::leave::freeze::FreezeError;
use migration::process::tracee::TraceError;
use migration::travel::home_shared::NeededAtGuest;
use migration::travel::program::ProgramReadError;
use migration::travel::shared_space::SpaceError;
use transport::endpoint::EndpointError;
use transport::frame::FrameError;
use transport::identity::IdentityError;
use transport::text::Text;
use transport::wire::WireError;

use super::family::claims::AlreadyMigrating;
use super::family::loss::LossCause;
use super::guests::replies::{PRECOPY_TIMEOUT, STEP_TIMEOUT};
use crate::bulk::TransferError;
use crate::point_store::StoreError;

/// Why a home warden exited abnormally.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HomeError {
    #[error("process {0} has ended, and its PID was reused")]
    PidReused(LocalPid),
    #[error("cannot listen on {}", .path.display())]
    Listen { path: PathBuf, source: io::Error },
    #[error(transparent)]
    FamilyLost(LossCause),
    #[error("{0}; some processes did not exit in time")]
    ExitTimeout(LossCause),
    #[error(transparent)]
    GenerateKey(#[from] IdentityError),
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Errno(#[from] Errno),
}

/// Why a migration, one of its steps, a recovery point or the sending of a new program failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum MoveError {
    #[error("the family has had an effect that its new recovery point does not include")]
    PointOutdated,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("busy: moving")]
    MigrationInProgress,
    #[error("the family is already on that node")]
    AlreadyThere,
    #[error("the family is already at home")]
    AlreadyHome,
    #[error("the family has been lost with its guest")]
    FamilyLost,
    #[error("another process has truncated its shared memory")]
    SharedMemoryTruncated,
    #[error("the program has ended")]
    FamilyEnded,
    #[error("it is confined, and code returning from the guest would run unconfined on the home node")]
    ConfinedCannotReturn,
    #[error("a step of the migration has failed")]
    StepFailed,

    // The program cannot leave home.
    /// Something about a process prevents it from migrating. The text is the explanation for the user.
    #[error("{0}")]
    Obstacle(Reason),
    #[error("{0}")]
    UnmovableMapping(Reason),
    #[error("it shares memory with process {pid} ({name}), which cannot leave")]
    SharerCannotLeave { pid: LocalPid, name: String, source: Box<MoveError> },
    #[error(
        "it is confined, and so cannot use shared memory that stays at home; move it together with its sharers, once \
         all of them are at home"
    )]
    ConfinedCannotLeaveAlone,
    #[error(transparent)]
    NeededAtGuest(#[from] NeededAtGuest),
    #[error("the process has exited")]
    ProcessExited,
    #[error("process {0} has ended, and its PID was reused")]
    PidReused(LocalPid),
    #[error("{0}, and anyone who controls the guest node could abuse these privileges on the home node")]
    ExtraPrivileges(&'static str),
    #[error("it was started for {}, but is currently using CPU features beyond that level", .0.name())]
    CpuLevelExceeded(MicroarchLevel),
    #[error("no free address range for homing's reserved region")]
    NoSpaceForReservedRegion,
    #[error("the program has just mapped memory in homing's reserved address range; try again")]
    ReservedRegionOccupied,
    #[error("the new program has a mapping in homing's reserved address range")]
    ProgramInReservedRegion,
    #[error("the new program has left its dynamic linker before it could be captured")]
    ProgramNotCapturable,
    #[error("another process has just opened the program's shared memory; try again")]
    SharedMemoryOpened,
    #[error("{0}")]
    ProtectSharedMemory(ProtectError),
    #[error(transparent)]
    SharedMemorySpace(#[from] SpaceError),
    #[error(transparent)]
    AlreadyMigrating(#[from] AlreadyMigrating),
    #[error(transparent)]
    OpenForWriting(#[from] OpenForWriting),

    // The guest warden or the network has failed.
    /// The failure that the guest warden reported.
    #[error("{0}")]
    GuestFailed(Text),
    #[error("the target's wall clock differs from home's by {} s; synchronize both, for example with NTP", .0.as_secs())]
    WallClockSkew(Duration),
    /// An obstacle that does not apply to every guest.
    #[error("{0}")]
    UnsuitableGuest(String),
    #[error("the guest warden has exited or disconnected")]
    GuestGone,
    #[error("the guest warden did not connect back to the home node")]
    NoReverseConnection,
    #[error("the guest warden did not answer within {}s", .0.as_secs())]
    NoAnswer(Duration),
    #[error("the guest warden replied for a different memory transfer")]
    WrongTransferId,
    #[error("the guest warden did not send the family's image")]
    NoImage,
    #[error("the family is too large for {node} ({error})")]
    FamilyTooLarge { node: String, error: WireError },
    #[error("the network is too slow: copying memory did not finish within {} min", PRECOPY_TIMEOUT.as_secs() / 60)]
    CopyTimeout,
    #[error("no memory has arrived from the guest for {} s", STEP_TIMEOUT.as_secs())]
    NoMemoryArrived,
    #[error(
        "its memory changes faster than the network can transfer it: the program would be frozen for {} s",
        .0.as_secs()
    )]
    DowntimeTooLong(Duration),
    #[error(
        "data in transit between it and a program at {0} could not be returned to the home node; try again \
         when both nodes respond"
    )]
    ChannelFallbackTimeout(Text),
    #[error("the guest and the home node disagree about which threads exist: {}", .0.join(", "))]
    ThreadMismatch(Vec<String>),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error(transparent)]
    Stream(#[from] FrameError),

    // An operation at home has failed.
    #[error("cannot write the epoch file next to {}", .control_socket.display())]
    EpochFile { control_socket: PathBuf, source: io::Error },
    #[error("some threads at home did not stop in time: {}", .0.join(", "))]
    ThreadsNotStopped(Vec<String>),
    #[error(transparent)]
    SignalQueueFull(#[from] SignalQueueFull),
    #[error(transparent)]
    UnsupportedRegisters(#[from] UnsupportedRegisters),
    #[error(transparent)]
    Freeze(#[from] FreezeError),
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error(transparent)]
    ReadProgram(#[from] ProgramReadError),
    #[error(transparent)]
    BuildBody(#[from] BuildError),
    #[error(transparent)]
    Trace(#[from] TraceError),
    #[error(transparent)]
    Encode(#[from] WireError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Errno(#[from] Errno),

    // A step was requested in the wrong state.
    #[error("no migration is in progress")]
    NoMigration,
    #[error("no migration home is in progress")]
    NotComingHome,
    #[error("the family is not running on a guest")]
    NotAtGuest,
    #[error("the family has no deputy processes at home")]
    NoDeputies,
    #[error("the migration has no destination guest")]
    NoDestination,
    #[error("the destination node has not been prepared")]
    NotPrepared,
    #[error("homing's reserved address range has not been chosen")]
    NoReservedRegion,
    #[error("cannot capture the program because it is not frozen")]
    NotFrozen,
    #[error("the program has not been captured")]
    NotCaptured,
}

impl MoveError {
    pub(super) fn code(&self) -> ReasonCode {
        match self {
            MoveError::Obstacle(reason) | MoveError::UnmovableMapping(reason) => reason.code,
            MoveError::SharerCannotLeave { source, .. } => source.code(),
            MoveError::MigrationInProgress => ReasonCode::Migrating,
            MoveError::AlreadyMigrating(_) => ReasonCode::Superseded,
            MoveError::ConfinedCannotReturn | MoveError::ConfinedCannotLeaveAlone => ReasonCode::Confined,
            MoveError::ExtraPrivileges(_) => ReasonCode::Privileges,
            MoveError::Capture(CaptureError::HomeSetting(_)) => ReasonCode::ProcessState,
            _ => ReasonCode::Other,
        }
    }

    pub(super) fn into_reason(self) -> Reason {
        self.code().because(crate::describe(self))
    }

    /// Returns whether the capture has found process state that prevents migration.
    pub(super) fn is_lasting_obstacle(&self) -> bool {
        match self {
            MoveError::SharerCannotLeave { source, .. } => source.is_lasting_obstacle(),
            MoveError::Capture(
                CaptureError::CpuTimerRunning
                | CaptureError::WritableCodeWithMdwe
                | CaptureError::HomeSetting(_),
            ) => true,
            _ => false,
        }
    }
}
