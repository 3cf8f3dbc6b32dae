//! Maps control messages to handoff requests and replies, and to their names.

use handoff::{HandoffReply, HandoffRequest};

use super::{ToGuest, ToHome};

impl ToGuest {
    /// Returns the handoff request that this message carries, if any.
    #[must_use]
    pub(crate) fn request(&self) -> Option<HandoffRequest> {
        match *self {
            ToGuest::Prepare { epoch, .. } => Some(HandoffRequest::Prepare(epoch)),
            ToGuest::Accept { epoch, digest, .. } => Some(HandoffRequest::Accept(epoch, digest)),
            ToGuest::Start { epoch } => Some(HandoffRequest::Start(epoch)),
            ToGuest::Copy { epoch, .. } => Some(HandoffRequest::Copy(epoch)),
            ToGuest::Stop { epoch, .. } => Some(HandoffRequest::Stop(epoch)),
            ToGuest::Take { epoch, .. } => Some(HandoffRequest::Take(epoch)),
            ToGuest::Resume { former, epoch } => Some(HandoffRequest::Resume { former, epoch }),
            ToGuest::Discard { epoch } => Some(HandoffRequest::Discard(epoch)),
            ToGuest::NewProgram { .. }
            | ToGuest::KillBody { .. }
            | ToGuest::Pong
            | ToGuest::Part(_)
            | ToGuest::DirectChannel(..)
            | ToGuest::Release(_)
            | ToGuest::ReadShared { .. }
            | ToGuest::Clocks { .. }
            | ToGuest::Hello { .. } => None,
        }
    }

    /// Returns the message's name, for logs and failpoints.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            ToGuest::NewProgram { .. } => "new program",
            ToGuest::KillBody { .. } => "kill body",
            ToGuest::Pong => "pong",
            ToGuest::Part(_) => "part",
            ToGuest::DirectChannel(..) => "direct channel",
            ToGuest::Clocks { .. } => "clocks",
            ToGuest::Hello { .. } => "hello",
            ToGuest::Release(_) => "release",
            ToGuest::ReadShared { .. } => "read shared",
            other => other.request().map_or("", HandoffRequest::name),
        }
    }
}

impl ToHome {
    /// Returns the message's name, for logs and failpoints.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            ToHome::ProgramRuns { .. } => "program runs",
            ToHome::ProgramFailed { .. } => "program failed",
            ToHome::Refused(_) => "refused",
            ToHome::AskClocks(_) => "ask clocks",
            ToHome::Ping => "ping",
            ToHome::OutOfMemory => "out of memory",
            ToHome::Part(_) => "part",
            ToHome::Progress => "progress",
            ToHome::RequestChannel(_) => "request channel",
            ToHome::DirectChannel(..) => "direct channel",
            ToHome::Released(_) => "released",
            ToHome::Shared(_) => "shared",
            ToHome::ComeHome { .. } => "come home",
            other => other.reply().map_or("", HandoffReply::name),
        }
    }

    /// Returns the handoff reply that this message carries, if any.
    #[must_use]
    pub(crate) fn reply(&self) -> Option<HandoffReply> {
        match *self {
            ToHome::Prepared { epoch, .. } => Some(HandoffReply::Prepared(epoch)),
            ToHome::Accepted { epoch, digest } => Some(HandoffReply::Accepted(epoch, digest)),
            ToHome::Runs { epoch } => Some(HandoffReply::Running(epoch)),
            ToHome::Copied { epoch, .. } => Some(HandoffReply::Copied(epoch)),
            ToHome::Stopped { epoch, .. } => Some(HandoffReply::Stopped(epoch)),
            ToHome::Taken { epoch, digest, .. } => Some(HandoffReply::Taken(epoch, digest)),
            ToHome::Failed { request, .. } => Some(HandoffReply::Failed(request)),
            ToHome::ProgramRuns { .. }
            | ToHome::ProgramFailed { .. }
            | ToHome::Refused(_)
            | ToHome::AskClocks(_)
            | ToHome::Ping
            | ToHome::OutOfMemory
            | ToHome::Part(_)
            | ToHome::Progress
            | ToHome::RequestChannel(_)
            | ToHome::DirectChannel(..)
            | ToHome::Released(_)
            | ToHome::Shared(_)
            | ToHome::ComeHome { .. } => None,
        }
    }
}
