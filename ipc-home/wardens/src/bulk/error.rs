//! The ways in which a memory transfer fails.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use machine::pid::HomePid;
use machine::sys::Errno;
use thiserror::Error;
use transport::endpoint::EndpointError;
use transport::frame::FrameError;
use transport::text::Text;
use transport::wire::WireError;

use super::PAGES_PER_BATCH;

/// Why sending or receiving the memory of a family failed.
#[derive(Debug, Error)]
pub(crate) enum TransferError {
    #[error("the memory transfer thread has exited")]
    ThreadExited,
    #[error("there is no connection for the memory transfer")]
    NotConnected,
    #[error("the connection for the memory transfer is closed")]
    ConnectionClosed,
    #[error("the home node did not open the connection for the memory transfer")]
    NotDialledByHome,
    #[error(transparent)]
    Connect(#[from] EndpointError),
    #[error(transparent)]
    Stream(#[from] FrameError),
    #[error(transparent)]
    Encode(#[from] WireError),
    #[error("sending memory pages timed out after {0:?}")]
    SendTimeout(Duration),
    #[error("the receiver did not acknowledge the memory pages within {0:?}")]
    AckTimeout(Duration),
    #[error("the memory receiver has disconnected")]
    ReceiverDisconnected,
    #[error("the memory receiver reported an invalid list of corrupted batches")]
    InvalidAck,
    /// The failure that the receiving node reported.
    #[error("{0}")]
    ReportedByReceiver(Text),
    #[error("cannot read the memory of process {pid:?} ({path})")]
    OpenMemory { pid: HomePid, path: String, source: io::Error },
    #[error("cannot scan the memory of process {pid:?} for changed pages")]
    ScanPages { pid: HomePid, source: Errno },
    #[error("cannot read memory pages of process {pid:?}")]
    ReadPages { pid: HomePid, source: io::Error },
    #[error("cannot open the shared memory of process {pid:?}")]
    OpenSharedMemory { pid: HomePid, source: io::Error },
    #[error("cannot read shared memory")]
    ReadSharedMemory(#[source] io::Error),
    #[error("process {pid:?} has {count} memory mappings, more than can be migrated")]
    TooManyMappings { pid: HomePid, count: usize },
    #[error("the memory transfer was cancelled")]
    Cancelled,
    /// Receiving the memory failed on this node. The error is in an `Arc` because it is also reported to the sender.
    #[error(transparent)]
    Receive(Arc<ReceiveError>),
    /// The received memory differs from what was sent, so the family must not run with it.
    #[error("memory digest mismatch: the received memory differs from what was sent")]
    DigestMismatch,
}

/// Why an incoming transfer failed.
#[derive(Debug, Error)]
pub(crate) enum ReceiveError {
    #[error("cannot set up the memory mappings of process {pid:?}")]
    SetUpMappings { pid: HomePid, source: MappingError },
    #[error("received a batch of more than {PAGES_PER_BATCH} memory pages")]
    BatchTooLarge,
    #[error("cannot write memory pages of process {pid:?}")]
    WritePages { pid: HomePid, source: io::Error },
    #[error("received a malformed memory message: a fragmented message contains another fragment")]
    NestedMessagePart,
    #[error("received memory that belongs to no recovery point")]
    NotPartOfPoint,
    #[error("more than {0} batches of memory pages arrived corrupted")]
    TooManyCorruptBatches(usize),
    #[error("memory pages arrived corrupted {0} times in a row")]
    RepeatedlyCorrupted(u32),
}

/// Why the warden's main thread could not create the memory mappings for incoming pages. Home and guest wardens each
/// have their own error type.
pub(crate) type MappingError = Box<dyn std::error::Error + Send + Sync>;

/// Why the receiver stops reading a page stream.
#[derive(Debug, Error)]
pub(super) enum PageStreamError {
    #[error("more than {0} memory transfers are open")]
    TooManyTransfers(usize),
    #[error("the warden is shutting down")]
    ShuttingDown,
    #[error(transparent)]
    Encode(#[from] WireError),
    #[error(transparent)]
    Acknowledge(#[from] FrameError),
}
