//! Where the family runs, and the on-disk record of the epochs that may be in use. The record outlives the warden.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};

use handoff::decide::{HomeAction, HomeEvent};
use handoff::placement::{Placement, Verdict};
use handoff::{Incarnation, Location, decide};
use transport::Epoch;

use super::error::MoveError;
use crate::failpoints;
use crate::files::write_atomically;

/// The placement state machine, with its pending actions and its epoch file.
pub(super) struct Ownership {
    pub(super) decisions: decide::Home,
    /// Actions from the state machine that have not been performed yet.
    pub(super) pending_actions: VecDeque<HomeAction>,
    control_socket: PathBuf,
    epochs: EpochRecord,
}

impl Ownership {
    /// Starts at home, after the epochs that an earlier warden of this process has recorded.
    pub(super) fn load(control_socket: &Path) -> Ownership {
        let epochs = EpochRecord::read(control_socket);
        let (decisions, control_socket) = (decide::Home::new(epochs.up_to), control_socket.to_owned());
        Ownership { decisions, pending_actions: VecDeque::new(), control_socket, epochs }
    }

    pub(super) fn placement(&self) -> &Placement {
        self.decisions.placement()
    }

    /// Feeds an event to the state machine and queues the resulting actions.
    pub(super) fn decide(&mut self, event: HomeEvent) {
        let actions = self.decisions.step(event);
        self.pending_actions.extend(actions);
    }

    pub(super) fn is_away(&self) -> bool {
        self.placement().location() != Location::Home
    }

    /// Returns whether a migration home is in progress.
    pub(super) fn is_coming_home(&self) -> bool {
        self.placement().destination() == Some(Location::Home)
    }

    /// Returns whether this guest warden is active, so that its messages are accepted.
    pub(super) fn is_active_guest(&self, incarnation: Incarnation) -> bool {
        self.decisions.is_active(incarnation)
    }

    /// Decides whether a call that a body has made in this epoch may be executed.
    pub(super) fn check_call(&mut self, guest: Incarnation, epoch: Epoch) -> Verdict {
        let (verdict, actions) = self.decisions.on_call(guest, epoch);
        self.pending_actions.extend(actions);
        verdict
    }

    /// Records that every epoch up to this one may be in use, so that a later warden does not grant them again.
    pub(super) fn record_epochs(&mut self, up_to: Epoch) -> Result<(), MoveError> {
        self.write_record(EpochRecord { up_to, ..self.epochs })
            .map_err(|source| MoveError::EpochFile { next_to: self.control_socket.clone(), source })?;
        failpoints::hit("home", "recorded");
        Ok(())
    }

    /// Records the committed epoch. This is only informational.
    pub(super) fn record_commit(&mut self, epoch: Epoch) -> io::Result<()> {
        self.write_record(EpochRecord { committed: epoch, ..self.epochs })
    }

    fn write_record(&mut self, record: EpochRecord) -> io::Result<()> {
        let path = self.control_socket.with_extension(EPOCH_FILE);
        write_atomically(&path, format!("{} {}\n", record.committed.0, record.up_to.0))?;
        self.epochs = record;
        Ok(())
    }
}

/// The content of the epoch file.
#[derive(Clone, Copy, Debug, Default)]
struct EpochRecord {
    /// The epoch of the last move that was committed.
    committed: Epoch,
    /// Upper bound on every epoch that has been used.
    up_to: Epoch,
}

impl EpochRecord {
    /// Reads the record that an earlier home warden of this process left, or returns zeros.
    fn read(control: &Path) -> EpochRecord {
        let text = std::fs::read_to_string(control.with_extension(EPOCH_FILE)).unwrap_or_default();
        let mut numbers = text.split_whitespace().map(|word| Epoch(word.parse().unwrap_or(0)));
        let committed = numbers.next().unwrap_or_default();
        EpochRecord { committed, up_to: numbers.next().unwrap_or_default() }
    }
}

/// Extension of the file next to the control socket that holds the two numbers of [`EpochRecord`].
const EPOCH_FILE: &str = "epoch";
