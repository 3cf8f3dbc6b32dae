//! Where the family runs, and the on-disk record of the epochs that may be in use. The record outlives the warden.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use handoff::decide::{HomeAction, HomeEvent};
use handoff::placement::{CallVerdict, Placement};
use handoff::{HandoffRequest, Incarnation, Location, decide};
use transport::Epoch;

use super::{MoveError, MoveResult};
use crate::failpoints;
use crate::files::{EPOCH_FILE_EXTENSION, write_atomically};

/// The state machine that tracks where the family runs, with its pending actions and the file that persists its epochs.
pub(super) struct HandoffState {
    state_machine: decide::HomeMachine,
    /// Actions from the placement state machine that have not been performed yet.
    pending_actions: VecDeque<HomeAction>,
    control_socket: PathBuf,
    /// The epoch of the last migration that was committed, as recorded in the epoch file.
    committed_epoch: Epoch,
    /// Upper bound on every epoch that has been used, as recorded in the epoch file.
    highest_epoch: Epoch,
    /// The epoch before the recovery points that were taken since the last attempt to migrate.
    epoch_before_points: Option<Epoch>,
}

impl HandoffState {
    /// Creates the placement of a family at home. Its epochs follow those that an earlier warden of this process has
    /// recorded on disk.
    pub(super) fn load(control_socket: &Path) -> HandoffState {
        let text =
            std::fs::read_to_string(control_socket.with_extension(EPOCH_FILE_EXTENSION)).unwrap_or_default();
        let mut epochs = text.split_whitespace().map(|word| Epoch(word.parse().unwrap_or(0)));
        let committed_epoch = epochs.next().unwrap_or_default();
        let highest_epoch = epochs.next().unwrap_or_default();
        let (state_machine, control_socket) =
            (decide::HomeMachine::new(highest_epoch), control_socket.to_owned());
        let pending_actions = VecDeque::new();
        HandoffState {
            state_machine,
            pending_actions,
            control_socket,
            committed_epoch,
            highest_epoch,
            epoch_before_points: None,
        }
    }

    pub(super) fn placement(&self) -> &Placement {
        self.state_machine.placement()
    }

    /// Feeds an event to the placement state machine and queues the resulting actions.
    pub(super) fn decide(&mut self, event: HomeEvent) {
        match event {
            HomeEvent::PointRequested => self.epoch_before_points = Some(self.epoch_of_stay()),
            HomeEvent::MigrationRequested(_) => self.epoch_before_points = None,
            _ => {}
        }
        let actions = self.state_machine.step(event);
        self.pending_actions.extend(actions);
    }

    pub(super) fn next_action(&mut self) -> Option<HomeAction> {
        self.pending_actions.pop_front()
    }

    /// Returns the epoch by which agents know the family's stay. Recovery points do not change it.
    pub(super) fn epoch_of_stay(&self) -> Epoch {
        self.epoch_before_points.filter(|_| self.is_away()).unwrap_or(self.placement().epoch())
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
        self.state_machine.is_active(incarnation)
    }

    /// Returns whether the placement state machine still awaits the reply to this request from this location.
    pub(super) fn awaits_reply(&self, location: Location, request: HandoffRequest) -> bool {
        self.state_machine.awaits_reply(location, request)
    }

    /// Decides whether a call that a body has made in this epoch may be executed.
    pub(super) fn check_call(&mut self, guest: Incarnation, epoch: Epoch) -> CallVerdict {
        let (verdict, actions) = self.state_machine.on_call(guest, epoch);
        self.pending_actions.extend(actions);
        verdict
    }

    /// Records that every epoch up to this one may be in use, so that a later warden does not grant them again.
    pub(super) fn reserve_epochs(&mut self, up_to: Epoch) -> MoveResult {
        self.write_epoch_file(self.committed_epoch, up_to).map_err(|source| self.file_error(source))?;
        failpoints::trigger_if_set("home", "recorded");
        Ok(())
    }

    /// Makes home the location of a lost family that it has restored, in a new epoch.
    pub(super) fn commit_recovery(&mut self) -> MoveResult {
        // The next migration must not find the report of the loss.
        self.pending_actions.clear();
        for action in self.state_machine.step(HomeEvent::PointRestored) {
            if let HomeAction::RecordEpoch(epoch) = action {
                let written = self.write_epoch_file(epoch, epoch.max(self.highest_epoch));
                self.state_machine.step(if written.is_ok() {
                    HomeEvent::EpochRecorded
                } else {
                    HomeEvent::EpochNotRecorded
                });
                return written.map_err(|source| self.file_error(source));
            }
        }
        Err(MoveError::StepFailed)
    }

    /// Writes the committed epoch to the epoch file. Safety does not depend on this number.
    pub(super) fn record_commit(&mut self, epoch: Epoch) -> io::Result<()> {
        self.write_epoch_file(epoch, self.highest_epoch)
    }

    fn file_error(&self, source: io::Error) -> MoveError {
        MoveError::EpochFile { control_socket: self.control_socket.clone(), source }
    }

    fn write_epoch_file(&mut self, committed: Epoch, highest: Epoch) -> io::Result<()> {
        let path = self.control_socket.with_extension(EPOCH_FILE_EXTENSION);
        let text = format!("{} {}\n", committed.0, highest.0);
        // A family must be able to leave its guest while the file system is full. Epochs only grow, so one short write
        // replaces the whole text.
        let overwrite = || File::options().write(true).open(&path)?.write_all(text.as_bytes());
        write_atomically(&path, &text).or_else(|error| overwrite().map_err(|_| error))?;
        (self.committed_epoch, self.highest_epoch) = (committed, highest);
        Ok(())
    }
}
