//! The copy of an attempt's [ledger of steps](crate::steps), which outlasts its private directory.

use std::fs;
use std::io;
use std::process::Command;

use super::TaskRecord;
use crate::if_exists;
use crate::scratch::TaskDirectory;
use crate::steps::{LEDGER_FILE, Ledger};

impl TaskRecord {
    /// Returns the lines of the attempt's steps, whether it runs or has ended.
    ///
    /// # Errors
    /// Fails if the record cannot be read.
    pub fn step_lines(&self) -> io::Result<Vec<u8>> {
        let live = self.task_directory().map(|directory| directory.read_ledger()).transpose()?;
        // The copy is complete before the directory is removed.
        Ok(if_exists(fs::read(self.dir.join(LEDGER_FILE)))?
            .or(live.map(|ledger| ledger.lines))
            .unwrap_or_default())
    }

    /// Keeps the ledger of an attempt that has ended, and removes its private directory, for which the caller may have to run a
    /// command. It can be repeated.
    pub(crate) fn close_task_directory(&self) -> io::Result<(Ledger, Option<Command>)> {
        let Some(directory) = self.task_directory() else { return Ok(Default::default()) };
        let (lines, refusal) = (self.dir.join(LEDGER_FILE), self.dir.join(REFUSAL_FILE));
        let mut ledger = directory.read_ledger()?;
        if ledger.has_refusal {
            fs::File::create(&refusal)?;
        }
        ledger.has_refusal = refusal.try_exists()?;
        match if_exists(fs::read(&lines))? {
            Some(kept) => ledger.lines = kept,
            None if ledger.lines.is_empty() => {}
            None => {
                let new = lines.with_extension("new");
                // A full disk must not keep the task's end from being reported.
                if fs::write(&new, &ledger.lines).and_then(|()| fs::rename(&new, &lines)).is_err() {
                    ledger.lines.clear();
                }
            }
        }
        Ok((ledger, directory.remove()?))
    }

    /// Removes the private directory of an attempt that has ended without its home, like a suspended one that is cancelled.
    pub(crate) fn discard_task_directory(&self) {
        match self.task_directory().map_or(Ok(None), |directory| directory.remove()) {
            Ok(None) => {}
            // The user's files can take long.
            Ok(Some(mut removal)) => drop(std::thread::Builder::new().spawn(move || removal.status())),
            Err(error) => {
                tracing::warn!(%error, "{}: cannot remove the scratch directory", self.dir.display())
            }
        }
    }

    fn task_directory(&self) -> Option<TaskDirectory> {
        TaskDirectory::of(&self.read_launch().ok()?)
    }
}

const REFUSAL_FILE: &str = "refused-step";
