//! The errors of the guest warden.

use std::io;
use std::path::PathBuf;

use machine::pid::HomePid;
use machine::reason::Reason;
use machine::sys::Errno;
use migration::arrive::init::InitError;
use migration::arrive::stub::BuildError;
use migration::leave::capture::CaptureError;
use migration::process::tracee::TraceError;
use thiserror::Error;
use transport::endpoint::EndpointError;
use transport::frame::FrameError;
use transport::identity::IdentityError;
use transport::wire::WireError;

use crate::bulk::TransferError;
use crate::freezing::FREEZE_TIMEOUT;

/// Why the guest warden exits without home having asked it to.
#[derive(Debug, Error)]
pub(crate) enum GuestError {
    #[error(transparent)]
    WatchChildren(Errno),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the guest warden's standard {stream} is not a pipe to its agent")]
    NotAPipe { stream: &'static str, source: io::Error },
    #[error(transparent)]
    AgentPipe(#[from] FrameError),
    #[error("standard input closed before the migration offer arrived")]
    NoOffer,
    #[error(transparent)]
    GenerateKey(#[from] IdentityError),
    #[error(transparent)]
    Bind(#[from] EndpointError),
    #[error("cannot listen on {}", path.display())]
    Listen { path: PathBuf, source: io::Error },
    #[error("the home warden did not connect in time")]
    ConnectTimeout,
    #[error("the lease expired: the home node has not responded")]
    LeaseExpired,
    #[error("the home node is unreachable, and the family had not started on this guest yet")]
    HomeLostBeforeStart,
    #[error("the connection to the home warden was closed")]
    ConnectionClosed,
    #[error("the home warden was killed")]
    HomeWardenKilled,
    #[error("the home node has restarted and no longer knows this family")]
    HomeRestarted,
}

/// Why a migration step, or the start of a new program, failed. Home receives it as text.
#[derive(Debug, Error)]
pub(super) enum StepError {
    #[error("no process family is running on this guest")]
    NoFamily,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    EncodeForDigest(#[from] WireError),
    #[error("the home node did not report its clocks")]
    NoHomeClocks,
    #[error(transparent)]
    StartInit(#[from] InitError),
    #[error(
        "its --guest-memory is taken by the confined programs of another user or home; choose another node, or \
         wait until they have ended"
    )]
    MemoryHeldByConfined,
    #[error(transparent)]
    Build(#[from] BuildError),
    #[error("too many new programs are waiting to start")]
    TooManyPrograms,
    #[error("the family is paused or must leave this guest")]
    FamilyLeaving,
    #[error("the family's clocks have fallen behind the home node's")]
    ClocksBehind,
    #[error("received memory although no family is arriving")]
    UnexpectedMemory,
    #[error("received a family's image before home's request to prepare for that family")]
    NotPrepared,
    #[error("received registers for a process whose memory has not arrived")]
    MemoryNotReceived,
    #[error("cannot free unused shared memory")]
    FreeSharedMemory,
    #[error(transparent)]
    OpenFetchStream(#[from] FrameError),
    #[error(transparent)]
    Freeze(#[from] TraceError),
    #[error("a thread did not stop within {FREEZE_TIMEOUT:?}")]
    FreezeTimeout,
    #[error("a thread waits for the family to come home")]
    MustComeHome,
    #[error("process {pid:?}: {obstacle}")]
    UnmovableMapping { pid: HomePid, obstacle: Reason },
    #[error("cannot capture the family because it is not frozen")]
    NotFrozen,
    #[error("all processes of the family have exited")]
    AllExited,
    #[error("cannot capture a process that has no threads")]
    NoThreads,
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error("the family is too large to be moved ({0})")]
    ImageTooLarge(WireError),
}
