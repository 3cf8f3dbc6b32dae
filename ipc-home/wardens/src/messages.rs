//! The migration messages that home and guest wardens exchange on the control stream.
//!
//! ```text
//! home                                     guest
//! Hello                      ───────────▶
//! Prepare(a new epoch)       ───────────▶
//!                            ◀───────────  AskClocks  ┐ several times
//! Clocks                     ───────────▶             ┘ creates the family's namespaces
//!                            ◀───────────  Prepared(where pages go)
//! mappings, rounds of pages  ═══════════▶  builds stub processes and fills them
//! [home freezes the program]
//! the remaining pages        ═══════════▶
//! Accept(registers, ...)     ───────────▶  completes the bodies once every page has arrived
//!                            ◀───────────  Accepted
//! [home commits the new epoch]
//! Start                      ───────────▶  runs
//!                            ◀───────────  Runs
//! [the source releases its copy; until here the migration can be rolled back]
//!
//! Copy(home or next guest)   ───────────▶
//!                            ◀═══════════  mappings, rounds of pages
//!                            ◀───────────  Copied
//! Stop                       ───────────▶  stops every thread
//!                            ◀───────────  Stopped
//! Take                       ───────────▶
//!                            ◀═══════════  the rest of the pages
//!                            ◀───────────  Taken(registers, ...)
//! Discard                    ───────────▶  exits
//! or, if the migration was aborted:
//! Resume(a new epoch)        ───────────▶  resumes
//!                            ◀───────────  Runs
//! ```
//! A recovery point takes the steps `Copy`, `Stop`, `Take` and `Resume`.
//!
//! The steps have the same names as in [`handoff`]. `handoff::placement` decides when home sends
//! each request, and `handoff::GuestHandoff` decides how a guest handles it. Every request and reply
//! carries its epoch.

mod convert;

use std::net::SocketAddr;
use std::time::Duration;

use handoff::{HandoffRequest, StateDigest};
use ipc_home::channels::protocol::{ChannelCommand, ChannelId, ChannelReport, ProcessFd};
use ipc_home::guest::{FamilyPermissions, TripSummary};
use ipc_home::store::MappedContent;
use machine::pid::HomePid;
use machine::time_namespace::Clocks;
use migration::process::reserved_region::ReservedRegion;
use migration::travel::image::{BodyRestrictions, FamilyImage};
use migration::travel::program::ProgramImage;
use migration::vdso;
use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use transport::text::Text;
use transport::{Epoch, KeyHash};

use super::bulk::{ProgressSnapshot, TransferStats};
use super::parts::MessagePart;

/// The parameters of [`ToGuest::Prepare`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PrepareRequest {
    /// The epoch that starts if the migration commits.
    pub(super) epoch: Epoch,
    /// The address range that homing reserves in every process.
    pub(super) reserved_region: ReservedRegion,
    /// Transfer ID, included in every memory frame.
    pub(super) transfer: u64,
    /// Key of the guest warden that sends the pages, or `None` if home sends them.
    pub(super) pages_from: Option<KeyHash>,
    /// How long the family may live without contact with home.
    pub(super) lease: Duration,
    /// Whether home keeps this transfer as a recovery point, whose unchanged pages the next one can omit.
    pub(super) is_point: bool,
}

/// A control message from the home warden to a guest warden.
#[derive(Clone, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum ToGuest {
    /// Prepare to receive the family.
    Prepare(PrepareRequest),
    /// Complete the bodies from this image, which holds all state except memory.
    Accept {
        /// The epoch of the family's new stay on this guest, as announced by `Prepare`.
        epoch: Epoch,
        /// Expected digest of the image and its memory.
        digest: StateDigest,
        /// The captured state of the family.
        family: FamilyImage,
        /// The restrictions of each process, in the order of `family`.
        restrictions: Vec<BodyRestrictions>,
        /// ID of the transfer that carries the memory.
        transfer: u64,
    },
    /// The migration is committed: start the family.
    Start {
        /// The epoch of the family's new stay on this guest, as announced by `Prepare`.
        epoch: Epoch,
    },
    /// Pre-copy memory to the destination while the family runs.
    Copy {
        /// The epoch of the family's current stay on this guest.
        epoch: Epoch,
        /// Address of the memory receiver.
        pages: SocketAddr,
        /// Key hash of the memory receiver.
        key: KeyHash,
        /// Transfer ID, included in every memory frame.
        transfer: u64,
        /// Whether to send pre-copy rounds. If false, only connect, because the receiver cannot accept pages yet.
        rounds: bool,
        /// Set if the memory becomes a recovery point, after which the family resumes here.
        point: Option<PointRequest>,
    },
    /// Stop every thread.
    Stop {
        /// The epoch of the family's current stay on this guest.
        epoch: Epoch,
        /// Whether the destination is home, which cannot continue a large read or write that is forwarded in
        /// several pieces.
        to_home: bool,
    },
    /// Capture the frozen family, and send the memory that changed since pre-copy to the receiver named in `Copy`.
    Take {
        /// The epoch of the family's current stay on this guest.
        epoch: Epoch,
        /// Transfer ID, included in every memory frame.
        transfer: u64,
    },
    /// Resume the family on this guest, because its migration away was aborted.
    #[strum(serialize = "go on")]
    Resume {
        /// The epoch in which the aborted migration was requested.
        former: Epoch,
        /// A new epoch, so that earlier messages cannot be mistaken for later ones.
        epoch: Epoch,
    },
    /// Kill the bodies and exit, because the family runs elsewhere.
    Discard {
        /// Applies to bodies of this epoch or an earlier one.
        epoch: Epoch,
    },
    /// A process of the family has called `execve`: replace its body with this one.
    #[strum(serialize = "new program")]
    NewProgram {
        /// The number by which the reply refers to this message.
        id: u64,
        /// The captured state and the written pages of the new program.
        program: Box<ProgramImage>,
        /// Expected digest of the image and its memory.
        digest: StateDigest,
        /// The program's mappings whose pages the guest's page store may have.
        contents: Vec<MappedContent>,
    },
    /// Kill one body, because its process has exited or now runs at home. A new program of that process is not started.
    #[strum(serialize = "kill body")]
    KillBody {
        /// PID of the process.
        pid: HomePid,
    },
    /// The reply to `Ping`. Home also sends it to probe a silent link.
    Pong,
    /// The reply to `AskClocks`.
    Clocks {
        /// ID of the `AskClocks` query that this message answers.
        query_id: u64,
        /// Home's clocks, read between the query and this reply.
        clocks: Clocks,
    },
    /// Home's first message, with what the guest must know before it prepares for the family.
    Hello {
        /// Home's version of homing, for the log.
        version: Text,
        /// The permissions that home grants the family.
        terms: FamilyPermissions,
        /// The vDSO of home's kernel, which the family's programs expect.
        vdso: vdso::Image,
    },
    /// These shared memory objects can no longer be opened: free those that no process has mapped.
    Release(Vec<u64>),
    /// Send the next written range of a shared memory object that outlives the exited family.
    #[strum(serialize = "read shared")]
    ReadShared {
        /// ID of the shared memory object.
        memory: u64,
        /// Offset to continue from. Home already has everything before it.
        from: u64,
    },
    /// A command for a direct channel.
    #[strum(serialize = "direct channel")]
    DirectChannel(ChannelId, ChannelCommand),
    /// One piece of a control message that is too large for a single frame.
    Part(MessagePart),
    /// A process has executed a new program, so the guest may begin to replace its body. The next message is
    /// `NewProgram` or `KillBody` for this process.
    #[strum(serialize = "expect program")]
    ExpectProgram {
        /// PID of the process.
        pid: HomePid,
    },
    /// Changes to what home promises about files.
    #[strum(serialize = "file updates")]
    FileUpdates(Vec<file_cache::Update>),
    /// The family may not come home yet, so keep it frozen.
    #[strum(serialize = "await recall")]
    AwaitRecall {
        /// Whether it may run again as soon as the guest has enough memory.
        is_for_memory: bool,
    },
    /// The frame's tail is a part of the page content of the next `Adopt`.
    #[strum(serialize = "adopted pages")]
    AdoptedPages {
        /// Whether the content starts here.
        is_first: bool,
    },
    /// A process at home joins the family. The replies are those to `NewProgram`.
    Adopt {
        /// The number by which the reply refers to this message.
        id: u64,
        /// The captured state of the process. Its page content travels in `AdoptedPages`.
        program: Box<ProgramImage>,
        /// Expected digest of the image and its memory.
        digest: StateDigest,
        /// The process's mappings whose pages the guest's page store may have.
        contents: Vec<MappedContent>,
        /// The restrictions of the process.
        restrictions: Box<BodyRestrictions>,
        /// Home's clocks when the process was frozen.
        frozen_at: Clocks,
    },
    /// Asks for the figures with which home decides whether to take a recovery point.
    Measure,
    /// Like [`ToBody::MappedFileChanged`](ipc_home::protocol::ToBody::MappedFileChanged), for the control stream.
    #[strum(serialize = "mapped file changed")]
    MappedFileChanged,
}

/// A control message from a guest warden to the home warden.
#[derive(Clone, Debug, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum ToHome {
    /// The guest is ready to receive the family.
    Prepared {
        /// The epoch of the family's new stay on this guest, as announced by `Prepare`.
        epoch: Epoch,
        /// Address to which the pages must be sent.
        pages: SocketAddr,
        /// The guest's wall clock, in milliseconds since the Unix epoch.
        unix_ms: u64,
        /// The guest's CPUs have numbers below this one.
        cpu_number_limit: u32,
    },
    /// The bodies are complete and still frozen.
    Accepted {
        /// The epoch of the family's new stay on this guest, as announced by `Prepare`.
        epoch: Epoch,
        /// Digest of the received image and memory.
        digest: StateDigest,
    },
    /// The family is running.
    Runs {
        /// The epoch in which the family runs.
        epoch: Epoch,
    },
    /// Pre-copy has finished, because further rounds would not shrink the remaining memory.
    Copied {
        /// The epoch of the family's current stay on this guest.
        epoch: Epoch,
        /// ID of the memory transfer.
        transfer: u64,
        /// Statistics of the pre-copy rounds.
        sent: TransferStats,
        /// Whether the family cannot stay, so that any pause is better than a refusal.
        is_evicted: bool,
    },
    /// Every thread has stopped.
    Stopped {
        /// The epoch of the family's current stay on this guest.
        epoch: Epoch,
        /// The family's clocks after its last thread has stopped, if they could be read.
        clocks: Option<Clocks>,
    },
    /// The captured family. Its memory has been sent separately.
    Taken {
        /// The epoch of the family's current stay on this guest.
        epoch: Epoch,
        /// Digest of the image and its memory, which the destination must match.
        digest: StateDigest,
        /// The captured state of the family, without its memory.
        family: FamilyImage,
        /// Statistics of the memory sent after the freeze.
        sent: TransferStats,
    },
    /// A new program has started at the guest.
    #[strum(serialize = "program runs")]
    ProgramRuns {
        /// The ID from `NewProgram`.
        id: u64,
    },
    /// A new program could not be built at the guest.
    #[strum(serialize = "program failed")]
    ProgramFailed {
        /// The ID from `NewProgram`.
        id: u64,
        /// Why it failed, as text for the user.
        reason: Text,
    },
    /// Name and count of each system call that this guest has refused so far.
    Refused(Vec<(String, u64)>),
    /// A migration step failed at the guest. The effects of earlier steps remain.
    Failed {
        /// The request that failed.
        request: HandoffRequest,
        /// Why it failed, as text for the user.
        reason: Text,
    },
    /// Queries home's clocks. The value is the ID of the query.
    #[strum(serialize = "ask clocks")]
    AskClocks(u64),
    /// Probes a home that has been silent for a while. A reply proves that home is reachable, and makes both sides
    /// retransmit lost packets long before QUIC's own timers would.
    Ping,
    /// Requests a recall, because a thread is blocked at a call that only the program itself can make at home. Sent
    /// only to homes that accept recalls.
    #[strum(serialize = "come home")]
    ComeHome {
        /// Description of the call or feature that needs home.
        what: Text,
        /// Whether that is a use of shared memory that has stayed at home.
        is_for_home_shared: bool,
    },
    /// The reply to `Release`: the IDs of the shared memory objects that the guest has freed.
    Released(Vec<u64>),
    /// The reply to `ReadShared`: the next chunk of the shared memory object, or `None` if this guest never had the
    /// object.
    Shared(Option<SharedMemoryChunk>),
    /// Requests a direct channel for a heavily used descriptor.
    #[strum(serialize = "request channel")]
    RequestChannel(ProcessFd),
    /// A report about a direct channel.
    #[strum(serialize = "direct channel")]
    DirectChannel(ChannelId, ChannelReport),
    /// One piece of a control message that is too large for a single frame.
    Part(MessagePart),
    /// The current migration step is still transferring memory, so home should not time it out. The counters
    /// are only shown to the user.
    Progress(ProgressSnapshot),
    /// The time that the family has spent on remote accesses, sent about once a second while it makes any.
    Trips(TripSummary),
    /// Asks for promises about a path.
    #[strum(serialize = "look up file")]
    LookUpFile(file_cache::Lookup),
    /// Lets home close files that it holds for this guest.
    #[strum(serialize = "release files")]
    ReleaseFiles(Vec<file_cache::FileId>),
    /// The guest machine has ended the family's bodies. Home treats this like the death of the guest warden.
    Killed(GuestKill),
    /// Requests a recall, because the guest is running out of memory.
    #[strum(serialize = "low on memory")]
    LowOnMemory {
        /// The memory that the family uses.
        bytes: u64,
    },
    /// The guest's agent has turned the file cache off.
    #[strum(serialize = "file cache off")]
    FileCacheOff,
    /// The first body of an adopted process has exited.
    #[strum(serialize = "adopted ended")]
    AdoptedEnded {
        /// PID of the process.
        pid: HomePid,
        /// The CPU time in microseconds and the peak memory in KiB, unless the body has crashed.
        usage: Option<(u64, u64)>,
    },
    /// The reply to `Measure`.
    Measured {
        /// The resident memory of the family.
        bytes: u64,
        /// Its CPU time at this guest.
        cpu_time: Duration,
        /// Whether more shared memory is here than a recovery point can hold.
        has_large_shared_memory: bool,
    },
}

/// The parameters of a request for a recovery point.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PointRequest {
    /// The transfer of an earlier point whose pages home still has.
    pub(super) accepted_transfer: Option<u64>,
}

/// How a guest machine has ended a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GuestKill {
    /// With this signal, which came from neither home nor the program.
    Signal(i32),
    /// With its OOM killer.
    OutOfMemory,
}

/// A chunk of shared memory. The bytes between the requested offset and `start` are zero.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SharedMemoryChunk {
    pub(super) offset: u64,
    #[serde(with = "transport::wire::bytes")]
    pub(super) content: Vec<u8>,
}

/// Maximum number of `NewProgram` messages that a guest has not answered yet.
pub(super) const PROGRAMS_IN_FLIGHT_MAX: usize = 8;
