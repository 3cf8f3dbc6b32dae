//! Handles the termination of guest wardens, of families and of the home warden itself.

use handoff::decide::{self, HomeEvent};
use handoff::lease::{body_lost_timeout, keep_alive};
use handoff::replies::ReplyCache;
use handoff::{HandoffRequest, Incarnation, Location};
use machine::reason::ReasonCode;
use protocol::control::FromWarden;
use transport::Epoch;

use super::bugs::Bug;
use super::checker::JobState;
use super::context::SimContext;
use super::home_driver::{Home, Loss, Peer};
use super::messages::{Address, SimMessage, Timer};
use super::original::OriginalProcess;
use super::requests::Requester;

impl Home {
    /// Tells a guest warden to exit. The request is repeated until the warden is known to be gone.
    pub(super) fn dismiss(&mut self, ctx: &mut SimContext, incarnation: u64, epoch: Epoch) {
        self.peers.remove(&incarnation);
        self.dismissed.insert(incarnation, (epoch, ctx.clock()));
        ctx.send(
            Address::Guest(incarnation),
            SimMessage::HandoffRequest(HandoffRequest::Discard(epoch), None),
        );
    }

    pub(super) fn on_guest_gone(&mut self, ctx: &mut SimContext, incarnation: u64) {
        self.dismissed.remove(&incarnation);
        let location = Location::Guest(Incarnation(incarnation));
        let Some(peer) = self.peers.remove(&incarnation) else { return };
        let current = self.warden.placement().location();
        let (location, silence) = match current {
            Location::Guest(Incarnation(other)) if ctx.has_bug(Bug::AnyDeathCounts) => {
                (current, self.peers.get(&other).map_or(0, |peer| ctx.now - peer.last_seen_time))
            }
            _ => (location, ctx.now - peer.last_seen_time),
        };
        self.loss = Some(Loss { location, silence });
        if let Location::Guest(gone) = location {
            self.decide(ctx, HomeEvent::GuestGone(gone));
        }
    }

    pub(super) fn heartbeat(&mut self, ctx: &mut SimContext) {
        let (now, lease) = (ctx.clock(), ctx.lease);
        let silent = |peer: &Peer| now.duration_since(peer.last_seen_clock) >= body_lost_timeout(lease);
        let lost: Vec<u64> =
            self.peers.iter().filter(|(_, peer)| silent(peer)).map(|(incarnation, _)| *incarnation).collect();
        for incarnation in lost {
            self.on_guest_gone(ctx, incarnation);
        }
        self.peers.keys().for_each(|peer| ctx.send(Address::Guest(*peer), SimMessage::Ping));
        // A guest warden that has received nothing for this long has exited by itself.
        self.dismissed.retain(|_, (_, since)| now.duration_since(*since) < lease * 2);
        for (incarnation, (epoch, _)) in &self.dismissed {
            ctx.send(
                Address::Guest(*incarnation),
                SimMessage::HandoffRequest(HandoffRequest::Discard(*epoch), None),
            );
        }
        self.is_heartbeat_running = !(self.peers.is_empty() && self.dismissed.is_empty());
        if self.is_heartbeat_running {
            ctx.set_timer(keep_alive(lease), Timer::Heartbeat);
        }
    }

    pub(super) fn on_family_lost(&mut self, ctx: &mut SimContext) {
        if self.start_recovery(ctx) || ctx.has_bug(Bug::LossIsSilent) {
            return;
        }
        if ctx.has_bug(Bug::SecondBody) {
            self.original = OriginalProcess::Running(self.image.clone().unwrap_or_default());
            return self.resume_threads(ctx);
        }
        self.end_job(ctx, JobState::Lost);
    }

    pub(super) fn end_job(&mut self, ctx: &mut SimContext, job: JobState) {
        if self.original == OriginalProcess::Exited {
            return;
        }
        ctx.checker.record_end(self.family, job);
        self.original = OriginalProcess::Exited;
        self.run_id += 1;
        self.calls_in_progress.fill(None);
        let epoch = self.warden.placement().issued_epoch_max();
        for incarnation in self.peers.keys().copied().collect::<Vec<_>>() {
            self.dismiss(ctx, incarnation, epoch);
        }
        let reason = format!("the program has exited: {job:?}").into();
        self.finish_request(
            ctx,
            FromWarden::Failed { reason, still_runs: false, is_obstacle: false, code: ReasonCode::Other },
        );
    }

    /// Discards all state because the home node has died.
    pub(super) fn on_node_death(&mut self) {
        self.generation += 1;
        self.original = OriginalProcess::Exited;
        self.requester = None;
        self.peers.clear();
        self.dismissed.clear();
    }

    /// Kills the home warden. A program that is entirely at home recovers and continues natively; a deputy dies too.
    pub(super) fn die(&mut self, ctx: &mut SimContext) {
        self.generation += 1;
        if let Some(Requester { agent, ticket }) = self.requester.take() {
            ctx.send(agent, SimMessage::WardenLost { ticket });
        }
        self.is_heartbeat_running = false;
        self.step += 1;
        self.run_id += 1;
        self.former_peers.extend(self.peers.keys().chain(self.dismissed.keys()));
        self.peers.clear();
        self.dismissed.clear();
        self.calls_in_progress.fill(None);
        (self.received_body, self.image) = (None, None);
        match std::mem::replace(&mut self.original, OriginalProcess::Exited) {
            OriginalProcess::Running(body) | OriginalProcess::Stopped(body) => {
                let recorded =
                    if ctx.has_bug(Bug::EpochsAreReused) { Epoch(0) } else { self.persisted_epoch };
                self.warden = decide::HomeMachine::new(recorded);
                self.replies.fill(ReplyCache::default());
                self.original = OriginalProcess::Running(body);
                self.resume_threads(ctx);
            }
            OriginalProcess::Deputy => ctx.checker.record_end(self.family, JobState::Lost),
            OriginalProcess::Exited => {}
        }
    }
}
