//! The requests and replies of the handoff protocol, with which home moves a family from one location to another.
//!
//! Only home makes decisions. It sends one request at a time to one *location*. A location executes each request at
//! most once, however often it receives it, and repeats its reply to a repeated request. The protocol therefore
//! tolerates lost, duplicated and reordered messages.
//!
//! ```text
//! destination location (epoch n)         home                  source location (epoch p)
//!              │◀───── Prepare(n) ────────│
//!              │────── Prepared(n) ──────▶│
//!              │                          │────── Copy(p) ──────────▶│   the family keeps running
//!              │                          │◀───── Copied(p) ─────────│
//!              │                          │────── Stop(p) ──────────▶│   every thread stops
//!              │                          │◀───── Stopped(p) ────────│
//!              │                          │────── Take(p) ──────────▶│   the rest of the memory, registers
//!              │                          │◀───── Taken(p, digest) ──│
//!              │◀───── Accept(n, digest) ─│
//!              │─── Accepted(n, digest) ─▶│
//!              │                 home commits: epoch n is valid
//!              │◀───── Start(n) ──────────│
//!              │────── Running(n) ───────▶│
//!              │                          │────── Discard(p) ───────▶│
//! ```
//! A failure before the commit is rolled back by `Resume(p, u)` with another new epoch u, so that a late `Stop(p)` is
//! ignored. The same applies to a failure after the commit, as long as the family has done nothing at the destination.
//! A source that has not received any request yet needs no rollback.
//!
//! Home is a location too. It executes the requests to itself directly.
//!
//! The wardens' actual messages also carry the image. The home warden is driven by the placement state machine
//! ([`placement`], which also explains the design), and the guest warden by [`GuestHandoff`].
#![forbid(unsafe_code)]

pub mod adoption;
pub mod decide;
#[cfg(test)]
mod fixtures;
mod guest_side;
pub mod heartbeat;
pub mod lease;
pub mod placement;
pub mod point_schedule;
pub mod replies;

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;
use transport::Epoch;

pub use guest_side::{GuestHandoff, State};

/// A place where a family can run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Location {
    /// The family's home node.
    Home,
    /// A guest warden.
    Guest(Incarnation),
}

/// Identifies one instance of a guest warden. A node that is restarted or visited again gets a new incarnation, which
/// never receives messages addressed to an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// Digest of a family's complete state at one instant. Equal digests mean equal states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StateDigest(pub u64);

/// A request from home to a location, to execute one step of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum HandoffRequest {
    /// Prepare to receive a family that may run here in this epoch.
    Prepare(Epoch),
    /// Pre-copy memory to the destination while the family runs.
    Copy(Epoch),
    /// Stop every thread of the family.
    Stop(Epoch),
    /// Capture the stopped family, and send the registers and memory that the destination still lacks.
    Take(Epoch),
    /// Restore the family from the received state, which must match this digest.
    Accept(Epoch, StateDigest),
    /// Home has committed this epoch: run the family.
    Start(Epoch),
    /// The migration was aborted: continue to run the family here, in a new epoch.
    #[strum(serialize = "go on")]
    Resume {
        /// The epoch in which the aborted migration started.
        former: Epoch,
        /// The new epoch.
        epoch: Epoch,
    },
    /// The family runs elsewhere: kill the local copy if its epoch is this one or older.
    Discard(Epoch),
}

/// A location's reply to a [`HandoffRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HandoffReply {
    /// The location is ready to receive the family.
    Prepared(Epoch),
    /// Pre-copy has finished: the remaining pages change as fast as they can be sent.
    Copied(Epoch),
    /// All threads are stopped.
    Stopped(Epoch),
    /// All state has been sent. The destination must compute this digest.
    Taken(Epoch, StateDigest),
    /// The family is fully restored.
    Accepted(Epoch, StateDigest),
    /// The family is running.
    Running(Epoch),
    /// This request failed. The migration steps that the location completed earlier remain in effect.
    Failed(HandoffRequest),
}

impl HandoffRequest {
    /// Returns the name of the request, as logs and failpoints spell it.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns the epoch that the request applies to. For `Resume` this is the new epoch.
    fn epoch(self) -> Epoch {
        match self {
            Self::Prepare(epoch) | Self::Accept(epoch, _) | Self::Start(epoch) => epoch,
            Self::Copy(epoch) | Self::Stop(epoch) | Self::Take(epoch) => epoch,
            Self::Resume { epoch, .. } | Self::Discard(epoch) => epoch,
        }
    }

    /// Returns the reply that reports the success of this request. There is none for `Discard`, or for `Take` without
    /// the digest of what was `taken`.
    #[must_use]
    pub fn success_reply(self, taken: Option<StateDigest>) -> Option<HandoffReply> {
        Some(match self {
            Self::Prepare(epoch) => HandoffReply::Prepared(epoch),
            Self::Copy(epoch) => HandoffReply::Copied(epoch),
            Self::Stop(epoch) => HandoffReply::Stopped(epoch),
            Self::Take(epoch) => HandoffReply::Taken(epoch, taken?),
            Self::Accept(epoch, digest) => HandoffReply::Accepted(epoch, digest),
            Self::Start(epoch) | Self::Resume { epoch, .. } => HandoffReply::Running(epoch),
            Self::Discard(_) => return None,
        })
    }

    /// Returns whether `reply` is a success or failure reply to this request.
    #[must_use]
    pub fn is_answered_by(self, reply: HandoffReply) -> bool {
        let digest = if let HandoffReply::Taken(_, digest) = reply { Some(digest) } else { None };
        reply == HandoffReply::Failed(self) || self.success_reply(digest) == Some(reply)
    }
}
