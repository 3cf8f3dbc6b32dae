//! Helpers shared by the unit tests.

use crate::{Digest, HandoffReply, HandoffRequest};

pub(crate) const DIGEST: Digest = Digest(7);

/// Returns the reply of a location at which the request succeeds.
pub(crate) fn reply_to(request: HandoffRequest) -> Option<HandoffReply> {
    Some(match request {
        HandoffRequest::Prepare(epoch) => HandoffReply::Prepared(epoch),
        HandoffRequest::Copy(epoch) => HandoffReply::Copied(epoch),
        HandoffRequest::Stop(epoch) => HandoffReply::Stopped(epoch),
        HandoffRequest::Take(epoch) => HandoffReply::Taken(epoch, DIGEST),
        HandoffRequest::Accept(epoch, digest) => HandoffReply::Accepted(epoch, digest),
        HandoffRequest::Start(epoch) | HandoffRequest::Resume { epoch, .. } => HandoffReply::Running(epoch),
        HandoffRequest::Discard(_) => return None,
    })
}
