//! The on-disk record of the epochs that may be in use. It outlives the warden.

use std::io;
use std::path::Path;

use transport::Epoch;

use super::HomeWarden;
use crate::common::write_whole;
use crate::decide::HomeEvent;
use crate::fail;

impl HomeWarden {
    /// Records that every epoch up to this one may be in use, so that a later warden does not grant them again.
    pub(super) fn record(&mut self, up_to: Epoch) -> HomeEvent {
        match self.note(Record { up_to, ..self.record }) {
            Ok(()) => {
                fail::pass("home", "recorded");
                HomeEvent::Recorded
            }
            Err(error) => {
                self.trouble(format!(
                    "cannot write the epoch file next to {}: {error}",
                    self.settings.control.display()
                ));
                HomeEvent::NotRecorded
            }
        }
    }

    /// Records the committed epoch. This is only informational.
    pub(super) fn note_commit(&mut self, epoch: Epoch) -> io::Result<()> {
        self.note(Record { committed: epoch, ..self.record })
    }

    fn note(&mut self, record: Record) -> io::Result<()> {
        let path = self.settings.control.with_extension(EPOCH_FILE);
        write_whole(&path, format!("{} {}\n", record.committed.0, record.up_to.0))?;
        self.record = record;
        Ok(())
    }
}

/// The content of the epoch file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Record {
    /// The epoch of the last move that was committed.
    committed: Epoch,
    /// Upper bound on every epoch that has been used.
    pub(super) up_to: Epoch,
}

impl Record {
    /// Reads the record that an earlier home warden of this process left, or returns zeros.
    pub(super) fn read(control: &Path) -> Record {
        let text = std::fs::read_to_string(control.with_extension(EPOCH_FILE)).unwrap_or_default();
        let mut numbers = text.split_whitespace().map(|number| Epoch(number.parse().unwrap_or(0)));
        let committed = numbers.next().unwrap_or_default();
        Record { committed, up_to: numbers.next().unwrap_or_default() }
    }
}

/// Extension of the file next to the control socket that holds the two numbers of [`EpochRecord`].
const EPOCH_FILE: &str = "epoch";
