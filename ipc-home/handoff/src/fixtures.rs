//! Helpers shared by the unit tests.

use crate::{HandoffReply, HandoffRequest, StateDigest};

pub(crate) const SAMPLE_DIGEST: StateDigest = StateDigest(7);

/// Returns the reply of a location at which the request succeeds.
pub(crate) fn reply_to(request: HandoffRequest) -> Option<HandoffReply> {
    Some(match request {
        HandoffRequest::Prepare(epoch) => HandoffReply::Prepared(epoch),
        HandoffRequest::Copy(epoch) => HandoffReply::Copied(epoch),
        HandoffRequest::Stop(epoch) => HandoffReply::Stopped(epoch),
        HandoffRequest::Take(epoch) => HandoffReply::Taken(epoch, SAMPLE_DIGEST),
        HandoffRequest::Accept(epoch, digest) => HandoffReply::Accepted(epoch, digest),
        HandoffRequest::Start(epoch) | HandoffRequest::Resume { epoch, .. } => HandoffReply::Running(epoch),
        HandoffRequest::Discard(_) => return None,
    })
}
