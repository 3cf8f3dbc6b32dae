//! Executes home's handoff requests as directed by the [`Keeper`](migration::travel::handoff::Keeper) state machine.

use bytes::Bytes;
use machine::hurry;
use migration::travel::handoff::{Answer, Ask, Digest};
use migration::travel::image::FamilyImage;
use transport::Epoch;

use super::build::Preparation;
use super::clocks::{self, Estimate};
use super::{Arrival, GuestWarden, Stage};
use crate::bulk::Sent;
use crate::common::{NOT_AS_SENT, reached_by};
use crate::decide::{GuestAction, GuestEvent};
use crate::facts;
use crate::fail;
use crate::handoff::{ToGuest, ToHome};
use crate::parts;

/// A requested step that may have to wait until the family is ready.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wanted {
    /// Stop every thread.
    Stop {
        /// Epoch of the request.
        epoch: Epoch,
        /// Whether the destination is home.
        to_home: bool,
    },
    /// Send the remaining state to the destination.
    Take {
        /// Epoch of the request.
        epoch: Epoch,
        /// Transfer ID, included in every memory frame.
        transfer: u64,
    },
}

impl Wanted {
    pub(super) fn ask(self) -> Ask {
        match self {
            Wanted::Stop { epoch, .. } => Ask::Stop(epoch),
            Wanted::Take { epoch, .. } => Ask::Take(epoch),
        }
    }
}

/// The payloads of replies to home, kept so that the replies can be resent.
#[derive(Default)]
pub(super) struct Words {
    copied: Option<(u64, Sent)>,
    /// The frames of `Supplements` and `Taken`.
    taken: Vec<ToHome>,
    trouble: String,
}

impl GuestWarden {
    /// Handles a message from home's control stream.
    pub(super) fn control(&mut self, message: ToGuest) {
        tracing::debug!(step = message.name(), "received a control message from the home warden");
        fail::pass("guest", message.name());
        match message.ask() {
            Some(ask) => self.decide(GuestEvent::Asked(ask), Some(message)),
            None => self.hear(message),
        }
    }

    /// Handles a control message that is not a handoff request.
    fn hear(&mut self, message: ToGuest) {
        match message {
            ToGuest::Facts(home) => {
                self.home_vdso = facts::vdso(&home);
                self.terms = facts::terms(&home);
                self.has_large_moves = facts::has_large_moves(&home);
                self.control.send(ToHome::Facts(facts::own()), Bytes::new());
            }
            ToGuest::Way(way, order) => {
                if let Some(guest) = self.guest() {
                    guest.ways().order(way, order);
                }
            }
            ToGuest::Supplements(told) => self.supplements = told,
            ToGuest::Release(numbers) => self.release_shared(numbers),
            ToGuest::ReadShared { memory, from } => self.read_shared(memory, from),
            ToGuest::Clocks { question, clocks } => self.heard_clocks(question, clocks),
            ToGuest::NewProgram { image, transfer, digest } => {
                self.await_memory(Arrival::Program { image, transfer, digest }, transfer);
            }
            ToGuest::End { pid, transfer } => self.end(pid, transfer),
            // Home may send this even though it receives nothing from here, so only its acknowledgements prove that the
            // link works.
            ToGuest::Here => {
                if let Some(link) = &self.link {
                    link.look();
                }
            }
            // All other messages are handoff requests.
            _ => {}
        }
    }

    /// Reports to the state machine that a step has completed, with its digest if it has one.
    pub(super) fn did(&mut self, ask: Ask, result: Option<Digest>) {
        self.decide(GuestEvent::Did(ask, result), None);
    }

    /// Reports to the state machine that a step has failed.
    pub(super) fn could_not(&mut self, ask: Ask, reason: String) {
        tracing::error!(?ask, %reason, "a migration step failed");
        if self.decisions.keeper().busy() == Some(ask) {
            self.words.trouble = reason;
        }
        self.decide(GuestEvent::CouldNot(ask), None);
    }

    /// Feeds an event to the state machine and performs the resulting actions. `message` is the request that caused the
    /// event, if any.
    pub(super) fn decide(&mut self, event: GuestEvent, mut message: Option<ToGuest>) {
        for action in self.decisions.step(event) {
            match action {
                GuestAction::Do(ask) => {
                    if let Some(message) = message.take()
                        && let Err(reason) = self.begin(message)
                    {
                        self.could_not(ask, reason);
                    }
                }
                GuestAction::Say(answer) => self.say(answer),
                GuestAction::Knock => self.knock(),
                GuestAction::Hold => {
                    tracing::warn!(
                        "the home node is unreachable; pausing the family until it responds"
                    );
                }
                GuestAction::Release => self.release(),
                GuestAction::End(end) => self.end = Some(end),
            }
        }
    }

    fn begin(&mut self, message: ToGuest) -> Result<(), String> {
        match message {
            ToGuest::Prepare { epoch, foothold, transfer, pages_from, lease } => {
                let clocks = Estimate::default();
                return self.ask_clocks(Preparation { epoch, foothold, transfer, pages_from, lease, clocks });
            }
            ToGuest::Accept { epoch, digest, mut family, transfer } => {
                family.supplement(&std::mem::take(&mut self.supplements));
                self.await_memory(Arrival::Family(Ask::Accept(epoch, digest), family), transfer);
            }
            ToGuest::Start { .. } => {
                hurry::go_as_usual();
                if let Some(guest) = self.guest() {
                    guest.start();
                }
            }
            ToGuest::Copy { epoch, pages, key, transfer, rounds } => {
                return self.copy(epoch, (pages, key), transfer, rounds);
            }
            ToGuest::Stop { epoch, to_home } => {
                hurry::go_first();
                self.want(Wanted::Stop { epoch, to_home });
            }
            ToGuest::Take { epoch, transfer } => self.want(Wanted::Take { epoch, transfer }),
            ToGuest::GoOn { .. } => {
                hurry::go_as_usual();
                if let Some(wanted) = self.wanted {
                    let standings = self.guest().map(|guest| guest.standings());
                    tracing::warn!(?wanted, ?standings, "the migration was aborted before this step could complete");
                }
                self.go_on();
            }
            // These messages are not steps to execute, or they terminate the warden immediately.
            ToGuest::Discard { .. }
            | ToGuest::NewProgram { .. }
            | ToGuest::End { .. }
            | ToGuest::Here
            | ToGuest::Part(_)
            | ToGuest::Way(..)
            | ToGuest::Release(_)
            | ToGuest::ReadShared { .. }
            | ToGuest::Supplements(_)
            | ToGuest::Facts(_)
            | ToGuest::Clocks { .. } => {}
        }
        Ok(())
    }

    fn say(&mut self, answer: Answer) {
        let message = match answer {
            Answer::Prepared(epoch) => {
                let (Stage::Building(family) | Stage::Living(family)) = &self.stage else { return };
                ToHome::Prepared { epoch, pages: reached_by(&self.connection, family.bulk.addr()) }
            }
            Answer::Copied(epoch) => {
                let (transfer, sent) = self.words.copied.unwrap_or_default();
                ToHome::Copied { epoch, transfer, sent }
            }
            Answer::Stopped(epoch) => {
                if let Stage::Living(family) = &self.stage
                    && let Some(clocks) = clocks::own().ok().and_then(|now| family.clocks.of_family(now))
                {
                    self.report(ToHome::StoppedAt(clocks));
                }
                ToHome::Stopped { epoch }
            }
            Answer::Taken(..) => {
                return self
                    .words
                    .taken
                    .iter()
                    .for_each(|frame| self.control.send(frame.clone(), Bytes::new()));
            }
            Answer::Accepted(epoch, digest) => ToHome::Accepted { epoch, digest },
            Answer::Runs(epoch) => ToHome::Runs { epoch },
            Answer::Failed(ask) => {
                let reason = std::mem::take(&mut self.words.trouble);
                ToHome::Failed {
                    ask,
                    reason: if reason.is_empty() { NOT_AS_SENT.into() } else { reason.into() },
                }
            }
        };
        self.control.send(message, Bytes::new());
    }

    pub(super) fn has_copied(&mut self, ask: Ask, transfer: u64, sent: Sent) {
        self.words.copied = Some((transfer, sent));
        self.did(ask, None);
    }

    /// Sends a report, unless home is too old to understand it.
    pub(super) fn report(&self, message: ToHome) {
        if self.has_large_moves {
            self.control.send(message, Bytes::new());
        }
    }

    pub(super) fn has_taken(&mut self, ask: Ask, (family, sent): (FamilyImage, Sent), digest: Digest) {
        let Ask::Take(epoch) = ask else { return };
        let supplements = self.terms.supplements.then(|| ToHome::Supplements(family.supplements()));
        let messages = supplements.into_iter().chain([ToHome::Taken { epoch, digest, family, sent }]);
        // A message that home cannot decode would close this connection and so kill the family.
        let frames = messages.map(|message| parts::split(message, self.has_large_moves, ToHome::Part));
        match frames.collect::<Result<Vec<_>, _>>() {
            Ok(frames) => {
                self.words.taken = frames.into_iter().flatten().collect();
                self.did(ask, Some(digest));
            }
            Err(error) => self.could_not(ask, format!("the family is too large to be moved ({error})")),
        }
    }

    /// Drops the captured image, which is useless once the family resumes.
    pub(super) fn forget_taken(&mut self) {
        self.words.taken = Vec::new();
    }

    /// Returns the epoch of the family at this guest.
    pub(super) fn epoch(&self) -> Epoch {
        self.decisions.keeper().epoch().unwrap_or(Epoch(0))
    }
}
