//! The guest wardens that home has to do with: where the family is, where it goes, and those that were dismissed.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use ipc_home::guest::Terms;
use ipc_home::protocol::ToBody;
use migration::travel::handoff::{Incarnation, Seat};
use transport::endpoint::Connection;
use transport::{Epoch, KeyHash};

use super::HomeWarden;
use crate::backlog::Backlog;
use crate::clocks::Clocks;
use crate::control::Accept;
use crate::handoff::ToGuest;
use crate::link::Link;
use crate::parts;
use crate::streams::Outbox;

/// A guest warden that home is connected to.
pub(super) struct Guest {
    /// Tells one guest warden's late words from another's.
    pub(super) number: u64,
    pub(super) node: String,
    pub(super) accept: Accept,
    pub(super) connection: Connection,
    /// What it has said that it knows.
    pub(super) terms: Terms,
    /// For the image that it is about to send.
    pub(super) supplements: Vec<transport::Facts>,
    /// The guest warden accepts messages in parts.
    pub(super) takes_parts: bool,
    /// How many reports of progress it has sent.
    pub(super) progress_reports: u64,
    /// The family's clocks when it last stopped there.
    pub(super) stopped_at: Option<Clocks>,
    pub(super) link: Link,
    pub(super) control: Outbox<ToGuest>,
    /// What it makes home keep.
    pub(super) backlog: Arc<Backlog>,
    /// Where it listens for memory, once it does.
    pub(super) pages: Option<SocketAddr>,
    /// Streams to the threads of its body.
    pub(super) lines: HashMap<u32, Outbox<ToBody>>,
}

impl Guest {
    pub(super) fn seat(&self) -> Seat {
        Seat::Guest(Incarnation(self.number))
    }

    /// Sends a message that may exceed a frame.
    ///
    /// # Errors
    /// If it is too large for this guest.
    pub(super) fn send_large(&self, message: ToGuest) -> Result<(), String> {
        let frames = parts::split(message, self.takes_parts, ToGuest::Part).map_err(|error| {
            let next = if self.takes_parts { "" } else { "; upgrade homing there" };
            format!("the family is too large for {} ({error}){next}", self.node)
        })?;
        frames.into_iter().for_each(|frame| self.control.send(frame, Bytes::new()));
        Ok(())
    }

    /// Whether shared memory can go there.
    ///
    /// # Errors
    /// What to do about it.
    pub(super) fn check_sharing(&self) -> Result<(), String> {
        let old =
            || format!("{} has an older homing, which cannot take in shared memory; upgrade it", self.node);
        self.terms.shares_memory.then_some(()).ok_or_else(old)
    }
}

/// All of them, by number. Which of them has the family is what the residence says.
#[derive(Default)]
pub(super) struct Guests {
    /// The number of the last one that was dialled.
    last: u64,
    /// By which they are known to agents, also while they are dialled.
    keys: BTreeMap<u64, KeyHash>,
    /// One that is gone stays here until it is known what that means for the family.
    connected: BTreeMap<u64, Guest>,
    /// To those that were dismissed, and may not have heard it yet.
    parting: Vec<Connection>,
    /// The one whose death the agent has told of; 0: none.
    pub(super) told_dead: u64,
    /// The one that was given up since it did not answer; 0: none.
    pub(super) given_up: u64,
}

impl Guests {
    /// The number of one that is dialled.
    pub(super) fn dial(&mut self, key: KeyHash) -> u64 {
        self.last += 1;
        self.keys.insert(self.last, key);
        self.last
    }

    pub(super) fn connect(&mut self, guest: Guest) {
        self.connected.insert(guest.number, guest);
    }

    pub(super) fn with_key(&self, key: KeyHash) -> Option<u64> {
        self.keys.iter().find(|(_, known)| **known == key).map(|(number, _)| *number)
    }

    pub(super) fn get(&self, number: u64) -> Option<&Guest> {
        self.connected.get(&number)
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Guest> {
        self.connected.get_mut(&number)
    }

    /// The one at this seat; `None` at home, and where nobody is.
    pub(super) fn at(&self, seat: Option<Seat>) -> Option<&Guest> {
        match seat {
            Some(Seat::Guest(Incarnation(number))) => self.get(number),
            Some(Seat::Home) | None => None,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Guest> {
        self.connected.values()
    }

    /// Tells one something.
    ///
    /// # Errors
    /// When it was dismissed.
    pub(super) fn say(&self, number: u64, message: ToGuest) -> Result<(), String> {
        self.get(number).ok_or(GONE)?.control.send(message, Bytes::new());
        Ok(())
    }

    /// Nothing is told to this thread any more: it has ended, or has another program.
    pub(super) fn hang_up(&mut self, tid: u32) {
        self.connected.values_mut().for_each(|guest| drop(guest.lines.remove(&tid)));
    }

    /// Tells one that it is not needed any more: what is there of this epoch or an earlier one is to end.
    pub(super) fn dismiss(&mut self, number: u64, epoch: Epoch) {
        self.keys.remove(&number);
        let Some(guest) = self.connected.remove(&number) else { return };
        guest.control.send(ToGuest::Discard { epoch }, Bytes::new());
        self.parting.retain(|connection| connection.end().is_none());
        self.parting.push(guest.connection);
    }

    /// Keeps only this one.
    pub(super) fn forget_others(&mut self, kept: Option<u64>) {
        self.keys.retain(|number, _| Some(*number) == kept);
        self.connected.retain(|number, _| Some(*number) == kept);
    }

    /// Waits until all that were dismissed have heard it.
    pub(super) async fn part(&self) {
        for connection in &self.parting {
            connection.closed().await;
        }
    }
}

impl HomeWarden {
    pub(super) fn is_away(&self) -> bool {
        self.residence().seat() != Seat::Home
    }

    /// The guest warden where the body is; `None` at home.
    pub(super) fn present(&self) -> Option<&Guest> {
        self.guests.at(Some(self.residence().present()))
    }

    /// Whether the words of this guest warden count.
    pub(super) fn hears(&self, number: u64) -> bool {
        self.decisions.hears(Incarnation(number))
    }

    /// Tells a guest warden that it is not needed any more.
    pub(super) fn dismiss(&mut self, number: u64, epoch: Epoch) {
        self.unclaimed.retain(|(other, _)| *other != number);
        self.guests.dismiss(number, epoch);
    }
}

/// Why something could not be asked of a guest warden.
pub(super) const GONE: &str = "the guest warden is gone";
