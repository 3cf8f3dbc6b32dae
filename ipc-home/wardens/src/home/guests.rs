//! The guest wardens that home is connected to: the family's current guest, its destination, and dismissed ones.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use handoff::{Incarnation, Location};
use ipc_home::protocol::ToBody;
use transport::endpoint::Connection;
use transport::{Epoch, KeyHash};

use super::HomeWarden;
use crate::backlog::Backlog;
use crate::clocks::Clocks;
use crate::control::Accept;
use crate::link::LinkMonitor;
use crate::messages::ToGuest;
use crate::parts;
use crate::streams::Outbox;

/// A guest warden that home is connected to.
pub(super) struct Guest {
    /// Unique number of this guest warden, which distinguishes its late messages from another's.
    pub(super) number: u64,
    pub(super) node: String,
    pub(super) accept: Accept,
    pub(super) connection: Connection,
    /// Number of progress reports received from the guest warden.
    pub(super) progress_reports: u64,
    /// The family's clocks when it last stopped at this guest.
    pub(super) stopped_at: Option<Clocks>,
    pub(super) link: LinkMonitor,
    pub(super) control: Outbox<ToGuest>,
    /// Accounts for the memory that home holds for this guest warden's messages.
    pub(super) backlog: Arc<Backlog>,
    /// Address at which the guest warden receives memory, once it is listening.
    pub(super) pages: Option<SocketAddr>,
    /// Call streams to the body threads, by thread ID.
    pub(super) call_streams: HashMap<u32, Outbox<ToBody>>,
}

impl Guest {
    pub(super) fn location(&self) -> Location {
        Location::Guest(Incarnation(self.number))
    }

    /// Sends a message that may exceed a frame.
    ///
    /// # Errors
    /// Fails if the message is too large.
    pub(super) fn send_large(&self, message: ToGuest) -> Result<(), String> {
        let frames = parts::split(message, ToGuest::Part)
            .map_err(|error| format!("the family is too large for {} ({error})", self.node))?;
        frames.into_iter().for_each(|frame| self.control.send(frame, Bytes::new()));
        Ok(())
    }
}

/// All guest wardens by number. The placement state says which one has the family.
#[derive(Default)]
pub(super) struct Guests {
    /// The most recently assigned guest warden number.
    last: u64,
    /// The key by which agents identify each guest warden, including those still being connected to.
    keys: BTreeMap<u64, KeyHash>,
    /// The connected guest wardens. One that has died stays here until the consequences for the family are known.
    connected: BTreeMap<u64, Guest>,
    /// Connections to dismissed guest wardens that may not have received the dismissal yet.
    closing: Vec<Connection>,
    /// Number of the guest warden whose death the agent reported, or 0.
    pub(super) reported_dead: u64,
    /// Number of the guest warden that timed out, or 0.
    pub(super) timed_out: u64,
}

impl Guests {
    /// Assigns a number to a guest warden that home is about to connect to.
    pub(super) fn register(&mut self, key: KeyHash) -> u64 {
        self.last += 1;
        self.keys.insert(self.last, key);
        self.last
    }

    pub(super) fn connect(&mut self, guest: Guest) {
        self.connected.insert(guest.number, guest);
    }

    pub(super) fn with_key(&self, key: KeyHash) -> Option<u64> {
        self.keys.iter().find(|(_, candidate)| **candidate == key).map(|(number, _)| *number)
    }

    pub(super) fn get(&self, number: u64) -> Option<&Guest> {
        self.connected.get(&number)
    }

    pub(super) fn get_mut(&mut self, number: u64) -> Option<&mut Guest> {
        self.connected.get_mut(&number)
    }

    /// Returns the guest warden at this location, or `None` for home or an unknown location.
    pub(super) fn at(&self, location: Option<Location>) -> Option<&Guest> {
        match location {
            Some(Location::Guest(Incarnation(number))) => self.get(number),
            Some(Location::Home) | None => None,
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Guest> {
        self.connected.values()
    }

    /// Sends a control message to a guest warden.
    ///
    /// # Errors
    /// Fails if the guest warden has been dismissed.
    pub(super) fn send(&self, number: u64, message: ToGuest) -> Result<(), String> {
        self.get(number).ok_or(GUEST_GONE)?.control.send(message, Bytes::new());
        Ok(())
    }

    /// Closes the streams to a thread that has exited or called `execve`.
    pub(super) fn close_stream(&mut self, tid: u32) {
        self.connected.values_mut().for_each(|guest| drop(guest.call_streams.remove(&tid)));
    }

    /// Dismisses a guest warden, telling it to discard any bodies of this epoch or an earlier one.
    pub(super) fn dismiss(&mut self, number: u64, epoch: Epoch) {
        self.keys.remove(&number);
        let Some(guest) = self.connected.remove(&number) else { return };
        guest.control.send(ToGuest::Discard { epoch }, Bytes::new());
        self.closing.retain(|connection| connection.close_reason().is_none());
        self.closing.push(guest.connection);
    }

    /// Drops all guest wardens except `kept`.
    pub(super) fn retain_only(&mut self, kept: Option<u64>) {
        self.keys.retain(|number, _| Some(*number) == kept);
        self.connected.retain(|number, _| Some(*number) == kept);
    }

    /// Waits until all dismissed guest wardens have closed their connections.
    pub(super) async fn wait_for_dismissed(&self) {
        for connection in &self.closing {
            connection.closed().await;
        }
    }
}

impl HomeWarden {
    pub(super) fn is_away(&self) -> bool {
        self.placement().location() != Location::Home
    }

    /// Returns the guest warden that has the body, or `None` if the family is at home.
    pub(super) fn current_guest(&self) -> Option<&Guest> {
        self.guests.at(Some(self.placement().body_location()))
    }

    /// Returns whether this guest warden is active, so that its messages are accepted.
    pub(super) fn is_active_guest(&self, number: u64) -> bool {
        self.decisions.is_active(Incarnation(number))
    }

    /// Dismisses a guest warden and drops its queued replies.
    pub(super) fn dismiss(&mut self, number: u64, epoch: Epoch) {
        self.queued_replies.retain(|(other, _)| *other != number);
        self.guests.dismiss(number, epoch);
    }
}

/// Error for a request to a guest warden that has exited or been dismissed.
pub(super) const GUEST_GONE: &str = "the guest warden has exited or disconnected";
