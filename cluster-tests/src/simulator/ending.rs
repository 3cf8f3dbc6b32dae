//! Handles the termination of guest wardens, of families and of the home warden itself.

use ipc_home::replies::Replies;
use migration::travel::handoff::{Ask, Incarnation, Seat};
use transport::Epoch;
use wardens::control::FromWarden;
use wardens::decide::{self, HomeEvent};
use wardens::lease::{keep_alive, patience_of_home};

use super::at_home::{Home, Loss, Peer};
use super::orders::Asker;
use super::original::Original;
use super::plant::Bug;
use super::stage::Stage;
use super::witness::Job;
use super::word::{Address, Timer, Word};

impl Home {
    /// Tells a guest warden to exit. The request is repeated until the warden is known to be gone.
    pub(super) fn dismiss(&mut self, stage: &mut Stage, incarnation: u64, epoch: Epoch) {
        self.peers.remove(&incarnation);
        self.dismissed.insert(incarnation, (epoch, stage.clock()));
        stage.send(Address::Guest(incarnation), Word::Ask(Ask::Discard(epoch), None));
    }

    pub(super) fn gone(&mut self, stage: &mut Stage, incarnation: u64) {
        self.dismissed.remove(&incarnation);
        let seat = Seat::Guest(Incarnation(incarnation));
        let Some(peer) = self.peers.remove(&incarnation) else { return };
        let present = self.warden.residence().seat();
        let (seat, silence) = match present {
            Seat::Guest(Incarnation(other)) if stage.has(Bug::AnyDeathCounts) => {
                (present, self.peers.get(&other).map_or(0, |peer| stage.now - peer.heard_at))
            }
            _ => (seat, stage.now - peer.heard_at),
        };
        self.loss = Some(Loss { seat, silence });
        if let Seat::Guest(gone) = seat {
            self.decide(stage, HomeEvent::Gone(gone));
        }
    }

    pub(super) fn pulse(&mut self, stage: &mut Stage) {
        let (now, lease) = (stage.clock(), stage.lease);
        let silent = |peer: &Peer| now.duration_since(peer.heard) >= patience_of_home(lease);
        let lost: Vec<u64> =
            self.peers.iter().filter(|(_, peer)| silent(peer)).map(|(incarnation, _)| *incarnation).collect();
        for incarnation in lost {
            self.gone(stage, incarnation);
        }
        self.peers.keys().for_each(|peer| stage.send(Address::Guest(*peer), Word::Ping));
        // A guest warden that has received nothing for this long has exited by itself.
        self.dismissed.retain(|_, (_, since)| now.duration_since(*since) < lease * 2);
        for (incarnation, (epoch, _)) in &self.dismissed {
            stage.send(Address::Guest(*incarnation), Word::Ask(Ask::Discard(*epoch), None));
        }
        self.is_pulsing = !(self.peers.is_empty() && self.dismissed.is_empty());
        if self.is_pulsing {
            stage.after(keep_alive(lease), Timer::Pulse);
        }
    }

    pub(super) fn lost(&mut self, stage: &mut Stage) {
        if stage.has(Bug::LossIsSilent) {
            return;
        }
        if stage.has(Bug::SecondBody) {
            self.original = Original::Runs(self.image.clone().unwrap_or_default());
            return self.let_go(stage);
        }
        self.end(stage, Job::Lost);
    }

    pub(super) fn end(&mut self, stage: &mut Stage, job: Job) {
        if self.original == Original::Ended {
            return;
        }
        stage.witness.end(self.family, job);
        self.original = Original::Ended;
        self.run += 1;
        self.under_way.fill(None);
        let epoch = self.warden.residence().promised();
        for incarnation in self.peers.keys().copied().collect::<Vec<_>>() {
            self.dismiss(stage, incarnation, epoch);
        }
        let reason = format!("the program has exited: {job:?}").into();
        self.order_ends(stage, FromWarden::Failed { reason, goes_on: false });
    }

    /// Discards all state because the home node has died.
    pub(super) fn vanish(&mut self) {
        self.life += 1;
        self.original = Original::Ended;
        self.asker = None;
        self.peers.clear();
        self.dismissed.clear();
    }

    /// Kills the home warden. A program that is entirely at home recovers and continues natively; a deputy dies too.
    pub(super) fn die(&mut self, stage: &mut Stage) {
        self.life += 1;
        if let Some(Asker { agent, ticket }) = self.asker.take() {
            stage.send(agent, Word::WardenLost { ticket });
        }
        self.is_pulsing = false;
        self.step += 1;
        self.run += 1;
        self.former.extend(self.peers.keys().chain(self.dismissed.keys()));
        self.peers.clear();
        self.dismissed.clear();
        self.under_way.fill(None);
        (self.arrived, self.image) = (None, None);
        match std::mem::replace(&mut self.original, Original::Ended) {
            Original::Runs(body) | Original::Stands(body) => {
                let recorded = if stage.has(Bug::EpochsAreReused) { Epoch(0) } else { self.disk };
                self.warden = decide::Home::new(recorded);
                self.replies.fill(Replies::default());
                self.original = Original::Runs(body);
                self.let_go(stage);
            }
            Original::Deputy => stage.witness.end(self.family, Job::Lost),
            Original::Ended => {}
        }
    }
}
