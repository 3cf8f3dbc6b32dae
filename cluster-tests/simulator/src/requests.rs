//! Handles the requests that agents send to a simulated home warden.

use handoff::decide::{HomeAction, HomeEvent};
use handoff::lease::keep_alive;
use handoff::{Incarnation, Location};
use machine::reason::ReasonCode;
use protocol::control::{FromWarden, ToWarden};

use super::agent;
use super::bugs::Bug;
use super::context::SimContext;
use super::home_driver::{Home, Peer};
use super::messages::{Address, SimMessage, Timer};
use super::original::OriginalProcess;

/// The agent that is waiting for the result of a migration request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    pub(super) agent: Address,
    pub(super) ticket: u64,
}

impl Home {
    pub(super) fn on_agent_request(
        &mut self,
        ctx: &mut SimContext,
        requester: Requester,
        message: &ToWarden,
    ) {
        if self.original == OriginalProcess::Exited {
            let reason = "the program has exited".into();
            return reply_to(
                ctx,
                requester,
                FromWarden::Failed { reason, still_runs: false, is_obstacle: false, code: ReasonCode::Other },
            );
        }
        let to = match message {
            ToWarden::Prepare | ToWarden::PrepareAlone => {
                return reply_to(ctx, requester, agent::offer(self.family));
            }
            ToWarden::Recall => Location::Home,
            ToWarden::Move { accept, .. } => {
                let incarnation = agent::incarnation(accept);
                self.peers
                    .insert(incarnation, Peer { last_seen_clock: ctx.clock(), last_seen_time: ctx.now });
                self.decide(ctx, HomeEvent::GuestJoined(Incarnation(incarnation)));
                Location::Guest(Incarnation(incarnation))
            }
            ToWarden::Status
            | ToWarden::Watch
            | ToWarden::Partners
            | ToWarden::Traffic
            | ToWarden::CheckMemory
            | ToWarden::MustLeave
            | ToWarden::Linger(_)
            | ToWarden::Adopt { .. }
            | ToWarden::SharerLost { .. }
            | ToWarden::Split(_)
            | ToWarden::Requirements { .. }
            | ToWarden::PeerGone { .. }
            | ToWarden::NodeGone { .. }
            | ToWarden::NodeAt { .. } => return,
        };
        if !std::mem::replace(&mut self.is_heartbeat_running, true) {
            ctx.set_timer(keep_alive(ctx.lease), Timer::Heartbeat);
        }
        let actions = self.warden.step(HomeEvent::MigrationRequested(to));
        let refused = actions.iter().find_map(|action| match action {
            HomeAction::MigrationRefused(reason) => Some(format!("{reason:?}").into()),
            _ => None,
        });
        match refused {
            Some(_) if ctx.has_bug(Bug::AskerIsForgotten) && self.requester.is_some() => {
                self.requester = Some(requester)
            }
            Some(reason) => reply_to(
                ctx,
                requester,
                FromWarden::Failed { reason, still_runs: true, is_obstacle: false, code: ReasonCode::Other },
            ),
            None => self.requester = Some(requester),
        }
        self.execute_actions(ctx, actions);
    }

    pub(super) fn finish_request(&mut self, ctx: &mut SimContext, result: FromWarden) {
        self.step += 1;
        if let Some(requester) = self.requester.take() {
            reply_to(ctx, requester, result);
        }
    }
}

fn reply_to(ctx: &mut SimContext, Requester { agent, ticket }: Requester, message: FromWarden) {
    ctx.send(agent, SimMessage::FromWarden { ticket, message: Box::new(message) });
}
