//! What home warden and guest warden say to each other about moves, on the control stream.
//!
//! ```text
//! home                                    guest
//!  Facts                     ───────────▶
//!                            ◀───────────  Facts
//!  Prepare(a new epoch)      ───────────▶
//!                            ◀───────────  AskClocks  ┐ several times
//!  Clocks                    ───────────▶             ┘ makes the family's namespaces
//!                            ◀───────────  Prepared(where pages go)
//!  mappings, rounds of pages ═══════════▶   builds empty processes, fills them
//!  [home stops the program]
//!  the rest of the pages     ═══════════▶
//!  Accept(registers, ...)    ───────────▶   completes them once every page is there
//!                            ◀───────────  Accepted
//!  [home commits: this epoch counts]
//!  Start                     ───────────▶   runs
//!                            ◀───────────  Runs
//!  [now what is left where it was is let go; until here the family can be taken back]
//!
//!  Copy(to home or next guest)──────────▶
//!            ◀══════════════ mappings, rounds of pages
//!                            ◀───────────  Copied
//!  Stop                      ───────────▶   stops every thread
//!                            ◀───────────  Stopped
//!  Take                      ───────────▶
//!            ◀══════════════ the rest of the pages
//!                            ◀───────────  Taken(registers, ...)
//!  Discard                   ───────────▶   ends
//!  or, if the move did not happen:
//!  GoOn(a new epoch)         ───────────▶   goes on
//!                            ◀───────────  Runs
//! ```
//! Each step has the name that it has in [`migration::travel::handoff`]. What home asks for when is what `ipc_home::residence`
//! says, what a guest does about it what `migration::travel::handoff::Keeper` says. Each deed and each answer names its epoch.

mod meaning;

use std::net::SocketAddr;
use std::time::Duration;

use ipc_home::ways::protocol::{Descriptor, Order, Report, WayId};
use migration::process::foothold::Foothold;
use migration::travel::handoff::{Ask, Digest};
use migration::travel::image::{FamilyImage, ProcessImage};
use serde::{Deserialize, Serialize};
use transport::text::Text;
use transport::{Epoch, Facts, KeyHash};

use super::bulk::Sent;
use super::clocks::Clocks;
use super::parts::Part;

/// From the home warden to a guest warden.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ToGuest {
    /// Make room for the family.
    Prepare {
        /// The epoch that will begin.
        epoch: Epoch,
        /// The address range that is homing's own in every process.
        foothold: Foothold,
        /// Stands in every frame of its memory.
        transfer: u64,
        /// Whoever sends the pages, if it is not home.
        pages_from: Option<KeyHash>,
        /// For how long the family lives on without a word from home.
        lease: Duration,
    },
    /// Everything that is not memory.
    Accept {
        /// As prepared.
        epoch: Epoch,
        /// What it must come to with the memory.
        digest: Digest,
        /// The family.
        family: FamilyImage,
        /// The transfer that brings its memory.
        transfer: u64,
    },
    /// The family counts there from now on: run.
    Start {
        /// As prepared.
        epoch: Epoch,
    },
    /// Send memory there while the family runs.
    Copy {
        /// The present one.
        epoch: Epoch,
        /// Where to.
        pages: SocketAddr,
        /// Whose key it has.
        key: KeyHash,
        /// Stands in every frame.
        transfer: u64,
        /// False: only get ready to; nothing can be taken in yet.
        rounds: bool,
    },
    /// Stop every thread.
    Stop {
        /// The present one.
        epoch: Epoch,
        /// The family comes home, where calls in pieces cannot go on.
        to_home: bool,
    },
    /// Send what has changed since to the same place.
    Take {
        /// The present one.
        epoch: Epoch,
        /// Stands in every frame.
        transfer: u64,
    },
    /// Go on: the move did not happen.
    GoOn {
        /// In which it was asked to leave.
        former: Epoch,
        /// In an epoch of its own, so that nothing that was said before is taken for what is said from now on.
        epoch: Epoch,
    },
    /// The family is elsewhere: end.
    Discard {
        /// What is here of this epoch or an earlier one.
        epoch: Epoch,
    },
    /// A process of the family has a new program: this replaces its body.
    NewProgram {
        /// The process.
        image: Box<ProcessImage>,
        /// The transfer that brings its memory.
        transfer: u64,
        /// What it must come to with the memory.
        digest: Digest,
    },
    /// A process of the family runs at home from now on, or is gone: end its body.
    End {
        /// The process.
        pid: u32,
        /// The transfer of a program that was to run there, and does not.
        transfer: Option<u64>,
    },
    /// The answer to `AreYouThere`.
    Here,
    /// The answer to `AskClocks`.
    Clocks {
        /// Its number.
        question: u64,
        /// Home's clocks between question and answer.
        clocks: Clocks,
    },
    /// What home's warden is and can do, as its first words, from version 2 on.
    Facts(Facts),
    /// Of the processes of the `Accept` that follows. For guests whose facts name supplements.
    Supplements(Vec<Facts>),
    /// Nobody can open the shared memory of these numbers any more: give back what nobody has mapped.
    Release(Vec<u64>),
    /// The family has ended, and this shared memory outlives it: send the next stretch that was written.
    ReadShared {
        /// Its number.
        memory: u64,
        /// Home has what lies before this offset.
        from: u64,
    },
    /// About a direct way. For guests whose facts name ways.
    Way(WayId, Order),
    /// A piece of a large message. For guests with the capability.
    Part(Part),
}

/// From a guest warden to the home warden.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ToHome {
    /// There is room for the family.
    Prepared {
        /// As asked.
        epoch: Epoch,
        /// Where the pages go.
        pages: SocketAddr,
    },
    /// The body is complete and stands still.
    Accepted {
        /// As prepared.
        epoch: Epoch,
        /// What it has come to.
        digest: Digest,
    },
    /// It runs.
    Runs {
        /// In which epoch.
        epoch: Epoch,
    },
    /// Further rounds would not make the rest smaller.
    Copied {
        /// The present one.
        epoch: Epoch,
        /// Of which transfer.
        transfer: u64,
        /// What was sent.
        sent: Sent,
    },
    /// Every thread stands still.
    Stopped {
        /// The present one.
        epoch: Epoch,
    },
    /// Everything that is not memory; the memory is on its way.
    Taken {
        /// The present one.
        epoch: Epoch,
        /// What the family must come to.
        digest: Digest,
        /// The family.
        family: FamilyImage,
        /// What was sent since every thread stands still.
        sent: Sent,
    },
    /// A new program runs.
    ProgramRuns {
        /// By which it has come.
        transfer: u64,
    },
    /// It could not be built here.
    ProgramFailed {
        /// By which it has come.
        transfer: u64,
        /// What building it said.
        reason: Text,
    },
    /// Calls refused here so far, by name.
    Refused(Vec<(String, u64)>),
    /// Something could not be done; what was asked before still holds.
    Failed {
        /// The step that was asked for.
        ask: Ask,
        /// What was in its way.
        reason: Text,
    },
    /// What time is it at home? With the question's number.
    AskClocks(u64),
    /// Nothing was heard of home for a while: an answer would show that it is there, and have both sides repeat at once
    /// what was lost, long before QUIC's own timers would.
    AreYouThere,
    /// The guest's kernel has killed a process of the family for want of memory.
    OutOfMemory,
    /// The answer to home's facts: those of the guest's warden.
    Facts(Facts),
    /// A thread stands before a call that only the program itself can make, at home: take the family back. For homes whose facts
    /// say that they do.
    ComeHome {
        /// The call, or the use of one.
        what: Text,
    },
    /// Of the processes of the `Taken` that follows. For homes whose facts name supplements.
    Supplements(Vec<Facts>),
    /// The answer to `Release`: these are given back.
    Released(Vec<u64>),
    /// The answer to `ReadShared`; none for memory that has never come here.
    Shared(Option<Stretch>),
    /// This descriptor is busy: a direct way would pay. For homes whose facts name ways.
    Wish(Descriptor),
    /// About a direct way.
    Way(WayId, Report),
    /// A piece of a large message. For homes with the capability, as are the next two.
    Part(Part),
    /// The current step is still transferring memory.
    Progress,
    /// The family's clocks after its last thread has stopped.
    StoppedAt(Clocks),
}

/// A part of shared memory. Between what was asked for and its start all is zero.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stretch {
    pub(super) start: u64,
    #[serde(with = "transport::wire::bytes")]
    pub(super) content: Vec<u8>,
}
