//! The on-disk record of the epochs that may be in use. It outlives the warden.

use std::io;
use std::path::Path;

use handoff::decide::HomeEvent;
use transport::Epoch;

use super::HomeWarden;
use crate::common::write_atomically;
use crate::failpoints;

impl HomeWarden {
    /// Records that every epoch up to this one may be in use, so that a later warden does not grant them again.
    pub(super) fn record_epochs(&mut self, up_to: Epoch) -> HomeEvent {
        match self.write_record(EpochRecord { up_to, ..self.record }) {
            Ok(()) => {
                failpoints::hit("home", "recorded");
                HomeEvent::Recorded
            }
            Err(error) => {
                self.set_move_error(format!(
                    "cannot write the epoch file next to {}: {error}",
                    self.settings.control.display()
                ));
                HomeEvent::NotRecorded
            }
        }
    }

    /// Records the committed epoch. This is only informational.
    pub(super) fn record_commit(&mut self, epoch: Epoch) -> io::Result<()> {
        self.write_record(EpochRecord { committed: epoch, ..self.record })
    }

    fn write_record(&mut self, record: EpochRecord) -> io::Result<()> {
        let path = self.settings.control.with_extension(EPOCH_FILE);
        write_atomically(&path, format!("{} {}\n", record.committed.0, record.up_to.0))?;
        self.record = record;
        Ok(())
    }
}

/// The content of the epoch file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EpochRecord {
    /// The epoch of the last move that was committed.
    committed: Epoch,
    /// Upper bound on every epoch that has been used.
    pub(super) up_to: Epoch,
}

impl EpochRecord {
    /// Reads the record that an earlier home warden of this process left, or returns zeros.
    pub(super) fn read(control: &Path) -> EpochRecord {
        let text = std::fs::read_to_string(control.with_extension(EPOCH_FILE)).unwrap_or_default();
        let mut numbers = text.split_whitespace().map(|number| Epoch(number.parse().unwrap_or(0)));
        let committed = numbers.next().unwrap_or_default();
        EpochRecord { committed, up_to: numbers.next().unwrap_or_default() }
    }
}

/// Extension of the file next to the control socket that holds the two numbers of [`EpochRecord`].
const EPOCH_FILE: &str = "epoch";
