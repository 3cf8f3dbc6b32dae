//! Handles the requests that agents send to a simulated home warden.

use migration::travel::handoff::{Incarnation, Seat};
use wardens::control::{FromWarden, ToWarden};
use wardens::decide::{HomeAction, HomeEvent};
use wardens::lease::keep_alive;

use super::agent;
use super::at_home::{Home, Peer};
use super::original::Original;
use super::plant::Bug;
use super::stage::Stage;
use super::word::{Address, Timer, Word};

/// The agent that is waiting for the result of a migration request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub(super) agent: Address,
    pub(super) ticket: u64,
}

impl Home {
    pub(super) fn asked(&mut self, stage: &mut Stage, asker: Asker, message: &ToWarden) {
        if self.original == Original::Ended {
            let reason = "the program has exited".into();
            return answer(stage, asker, FromWarden::Failed { reason, goes_on: false });
        }
        let to = match message {
            ToWarden::Prepare => return answer(stage, asker, agent::offer(self.family)),
            ToWarden::Recall => Seat::Home,
            ToWarden::Move { accept, .. } => {
                let incarnation = agent::incarnation(accept);
                self.peers.insert(incarnation, Peer { heard: stage.clock(), heard_at: stage.now });
                self.decide(stage, HomeEvent::Joined(Incarnation(incarnation)));
                Seat::Guest(Incarnation(incarnation))
            }
            ToWarden::Status
            | ToWarden::Partners
            | ToWarden::Split(_)
            | ToWarden::Requirements { .. }
            | ToWarden::PeerGone { .. }
            | ToWarden::NodeGone { .. }
            | ToWarden::NodeAt { .. } => return,
        };
        if !std::mem::replace(&mut self.is_pulsing, true) {
            stage.after(keep_alive(stage.lease), Timer::Pulse);
        }
        let actions = self.warden.step(HomeEvent::Ordered(to));
        let refused = actions.iter().find_map(|action| match action {
            HomeAction::Refused(reason) => Some(format!("{reason:?}").into()),
            _ => None,
        });
        match refused {
            Some(_) if stage.has(Bug::AskerIsForgotten) && self.asker.is_some() => self.asker = Some(asker),
            Some(reason) => answer(stage, asker, FromWarden::Failed { reason, goes_on: true }),
            None => self.asker = Some(asker),
        }
        self.act(stage, actions);
    }

    pub(super) fn order_ends(&mut self, stage: &mut Stage, said: FromWarden) {
        self.step += 1;
        if let Some(asker) = self.asker.take() {
            answer(stage, asker, said);
        }
    }
}

fn answer(stage: &mut Stage, Asker { agent, ticket }: Asker, message: FromWarden) {
    stage.send(agent, Word::FromWarden { ticket, message });
}
