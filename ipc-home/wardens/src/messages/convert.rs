//! Maps control messages to handoff requests and replies, and to their names.

use handoff::{HandoffReply, HandoffRequest};

use super::{ToGuest, ToHome};

impl ToGuest {
    /// Returns the handoff request that this message carries, if any.
    #[must_use]
    pub(crate) fn handoff_request(&self) -> Option<HandoffRequest> {
        match *self {
            ToGuest::Prepare(ref request) => Some(HandoffRequest::Prepare(request.epoch)),
            ToGuest::Accept { epoch, digest, .. } => Some(HandoffRequest::Accept(epoch, digest)),
            ToGuest::Start { epoch } => Some(HandoffRequest::Start(epoch)),
            ToGuest::Copy { epoch, .. } => Some(HandoffRequest::Copy(epoch)),
            ToGuest::Stop { epoch, .. } => Some(HandoffRequest::Stop(epoch)),
            ToGuest::Take { epoch, .. } => Some(HandoffRequest::Take(epoch)),
            ToGuest::Resume { former, epoch } => Some(HandoffRequest::Resume { former, epoch }),
            ToGuest::Discard { epoch } => Some(HandoffRequest::Discard(epoch)),
            _ => None,
        }
    }

    /// Returns the message's name, for logs and failpoints.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        self.into()
    }
}

impl ToHome {
    /// Returns the message's name, for logs and failpoints.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        self.into()
    }

    /// Returns the handoff reply that this message carries, if any.
    #[must_use]
    pub(crate) fn handoff_reply(&self) -> Option<HandoffReply> {
        match *self {
            ToHome::Prepared { epoch, .. } => Some(HandoffReply::Prepared(epoch)),
            ToHome::Accepted { epoch, digest } => Some(HandoffReply::Accepted(epoch, digest)),
            ToHome::Runs { epoch } => Some(HandoffReply::Running(epoch)),
            ToHome::Copied { epoch, .. } => Some(HandoffReply::Copied(epoch)),
            ToHome::Stopped { epoch, .. } => Some(HandoffReply::Stopped(epoch)),
            ToHome::Taken { epoch, digest, .. } => Some(HandoffReply::Taken(epoch, digest)),
            ToHome::Failed { request, .. } => Some(HandoffReply::Failed(request)),
            _ => None,
        }
    }
}
