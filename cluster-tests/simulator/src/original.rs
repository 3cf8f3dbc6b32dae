//! The state of the original process at home, and the handoff steps that home's driver executes on it.

use handoff::{HandoffReply, HandoffRequest};

use super::body::Body;
use super::context::SimContext;
use super::home_driver::Home;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum OriginalProcess {
    Running(Body),
    Stopped(Body),
    Deputy,
    Exited,
}

impl Home {
    /// Executes a handoff request at home and returns its reply, if it has one.
    pub(super) fn execute_locally(
        &mut self,
        ctx: &mut SimContext,
        request: HandoffRequest,
    ) -> Option<HandoffReply> {
        let original = std::mem::replace(&mut self.original, OriginalProcess::Deputy);
        let (original, reply) = match (request, original) {
            (HandoffRequest::Prepare(epoch), original) => (original, Some(HandoffReply::Prepared(epoch))),
            (HandoffRequest::Copy(epoch), original) => (original, Some(HandoffReply::Copied(epoch))),
            (HandoffRequest::Stop(epoch), OriginalProcess::Running(body)) => {
                self.run_id += 1;
                // An interrupted call has had no effect.
                self.calls_in_progress.fill(None);
                (OriginalProcess::Stopped(body), Some(HandoffReply::Stopped(epoch)))
            }
            (HandoffRequest::Take(epoch), OriginalProcess::Stopped(body)) => {
                self.image = Some(body.clone());
                let digest = body.digest();
                (OriginalProcess::Stopped(body), Some(HandoffReply::Taken(epoch, digest)))
            }
            (HandoffRequest::Accept(epoch, expected), OriginalProcess::Deputy) => {
                self.received_body = self.image.take();
                let digest = self.received_body.as_ref().map(Body::digest);
                let digest_matches = digest == Some(expected);
                let reply = if digest_matches {
                    HandoffReply::Accepted(epoch, expected)
                } else {
                    HandoffReply::Failed(request)
                };
                (OriginalProcess::Deputy, Some(reply))
            }
            (HandoffRequest::Start(epoch), OriginalProcess::Deputy) => {
                self.point = None;
                let body = self.received_body.take();
                let reply = body.is_some().then_some(HandoffReply::Running(epoch));
                (body.map_or(OriginalProcess::Deputy, OriginalProcess::Running), reply)
            }
            (
                HandoffRequest::Resume { epoch, .. },
                OriginalProcess::Stopped(body) | OriginalProcess::Running(body),
            ) => (OriginalProcess::Running(body), Some(HandoffReply::Running(epoch))),
            (HandoffRequest::Discard(_), OriginalProcess::Deputy) => {
                self.received_body = None;
                (OriginalProcess::Deputy, None)
            }
            (HandoffRequest::Discard(_), OriginalProcess::Running(body) | OriginalProcess::Stopped(body)) => {
                self.point = ctx.has_recovery.then_some(body);
                (OriginalProcess::Deputy, None)
            }
            (_, OriginalProcess::Exited) => (OriginalProcess::Exited, None),
            (_, original) => (original, Some(HandoffReply::Failed(request))),
        };
        self.original = original;
        if matches!(request, HandoffRequest::Start(_) | HandoffRequest::Resume { .. }) {
            self.resume_threads(ctx);
        }
        reply
    }
}
