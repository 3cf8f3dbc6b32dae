//! The recovery points of a simulated home, and the recovery of a lost family. Every call is an effect.

use handoff::decide::{self, HomeEvent};
use handoff::{HandoffReply, HandoffRequest, Location};
use machine::reason::ReasonCode;
use protocol::control::FromWarden;

use super::body::Body;
use super::bugs::Bug;
use super::context::SimContext;
use super::home_driver::Home;
use super::messages::Timer;
use super::original::OriginalProcess;
use super::plan::FAULT_WINDOW_END;

impl Home {
    /// Drops the point, and schedules the next. None is taken in the quiet end of a run, where a migration must succeed.
    pub(super) fn on_effect(&mut self, ctx: &mut SimContext) {
        if !ctx.has_bug(Bug::RecoveryIgnoresEffects) {
            self.point = None;
        }
        if ctx.has_recovery && self.original == OriginalProcess::Deputy && ctx.now < FAULT_WINDOW_END {
            let quiet_time = ctx.random_duration_ms(10, 500);
            ctx.set_timer(quiet_time, Timer::PointDue);
        }
    }

    /// Makes the image in a reply the point, if home has asked for one and no result is missing from it.
    pub(super) fn accept_point(
        &mut self,
        ctx: &SimContext,
        from: Location,
        reply: HandoffReply,
        image: Option<&Body>,
    ) {
        let (HandoffReply::Taken(epoch, _), Some(image)) = (reply, image) else { return };
        let mut threads = image.threads.iter().zip(&self.replies);
        if self.warden.placement().is_taking_point()
            && self.warden.awaits_reply(from, HandoffRequest::Take(epoch))
            && (threads.all(|(thread, replies)| replies.get(thread.seq()).is_none())
                || ctx.has_bug(Bug::PointOmitsCall))
        {
            self.point = Some(image.clone());
        }
    }

    /// Starts to recover a lost family, and returns false if it is not covered.
    pub(super) fn start_recovery(&mut self, ctx: &mut SimContext) -> bool {
        let Some(point) = self.point.take() else { return false };
        // An interrupted call has had no effect.
        self.calls_in_progress.fill(None);
        self.restored_point = Some(point);
        self.finish_request(
            ctx,
            FromWarden::Failed {
                reason: "lost".into(),
                still_runs: true,
                is_obstacle: false,
                code: ReasonCode::Other,
            },
        );
        let lost_epoch = self.warden.placement().epoch();
        self.decide(ctx, HomeEvent::PointRestored);
        if ctx.has_bug(Bug::RecoveryKeepsEpoch) {
            self.warden = decide::HomeMachine::new(lost_epoch);
            self.run_from_point(ctx);
        }
        true
    }

    pub(super) fn run_from_point(&mut self, ctx: &mut SimContext) {
        ctx.checker.recoveries += 1;
        ctx.checker.record_grant(self.family, self.warden.placement().epoch(), Location::Home);
        let body = self.restored_point.take().expect("a recovery starts from a point");
        self.original = OriginalProcess::Running(body);
        self.resume_threads(ctx);
    }
}
