//! Decides when home may close a held file: once it is withdrawn, and no descriptor of it can still reach home.

use foldhash::HashMap;
use machine::pid::HomePid;

use crate::protocol::FileId;

#[derive(Debug, Default)]
pub(super) struct Releases {
    withdrawn: Vec<FileId>,
    /// The files of the descriptors that each process has sent, until home confirms them. A release uses another stream.
    unconfirmed: HashMap<HomePid, Vec<FileId>>,
}

impl Releases {
    pub(super) fn on_withdrawn(&mut self, files: impl IntoIterator<Item = FileId>) {
        self.withdrawn.extend(files);
    }

    pub(super) fn on_open_sent(&mut self, pid: HomePid, file: FileId) {
        self.unconfirmed.entry(pid).or_default().push(file);
    }

    pub(super) fn on_confirmed(&mut self, pid: HomePid) {
        self.unconfirmed.remove(&pid);
    }

    /// Returns whether a process may open another file. This bounds its queue of changes at home.
    pub(super) fn has_room(&self, pid: HomePid) -> bool {
        self.unconfirmed.get(&pid).is_none_or(|files| files.len() < UNCONFIRMED_OPENS_MAX)
    }

    /// Returns the files that can be released now. `is_needed` tells whether one has a descriptor that was not sent yet.
    pub(super) fn take(&mut self, is_needed: impl Fn(FileId) -> bool) -> Vec<FileId> {
        let is_in_flight = |file: &FileId| self.unconfirmed.values().any(|files| files.contains(file));
        self.withdrawn.extract_if(.., |file| !is_needed(*file) && !is_in_flight(file)).collect()
    }
}

const UNCONFIRMED_OPENS_MAX: usize = 16;
