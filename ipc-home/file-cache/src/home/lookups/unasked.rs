//! Chooses the files that are promised before the guest asks for them.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use machine::clock;
use machine::pid::LocalPid;
use rustix::fs::CWD;

use crate::home::held_files::HeldFiles;
use crate::home::inspect::Inode;
use crate::home::lists::{ListKey, Lists};
use crate::protocol::{Detail, DirectoryId, Name};

/// The files that are promised while no lookup waits.
pub(super) struct UnaskedFiles {
    queue: VecDeque<(DirectoryId, Name, Detail, Reason)>,
    /// The user's lists, unless their file has failed.
    lists: Option<Lists>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// The family is working through the file's directory.
    Scan,
    /// An earlier family has used the file.
    List,
}

impl UnaskedFiles {
    pub(super) fn new(lists: io::Result<Lists>) -> UnaskedFiles {
        UnaskedFiles { queue: VecDeque::new(), lists: lists.inspect_err(log_failure).ok() }
    }

    pub(super) fn load_lists(&mut self) {
        self.lists.take_if(|lists| lists.load(now()).inspect_err(log_failure).is_err());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns the next file. What other families have used must leave room for the files of this one.
    pub(super) fn pop(&mut self, held_files: &HeldFiles) -> Option<(DirectoryId, Name, Detail)> {
        let (id, name, detail, reason) = self.queue.pop_front()?;
        let is_held = reason == Reason::Scan || held_files.is_mostly_empty();
        Some((id, name, if is_held { detail } else { Detail::Attributes }))
    }

    /// Queues files of a directory ahead of the others. A program that starts on another directory has probably finished
    /// the previous one.
    pub(super) fn push(
        &mut self,
        id: DirectoryId,
        files: impl DoubleEndedIterator<Item = (Name, Detail)>,
        reason: Reason,
    ) {
        files.rev().for_each(|(name, detail)| self.queue.push_front((id, name, detail, reason)));
        self.queue.truncate(QUEUED_FILES_MAX);
    }

    /// Adds a file that a thread has missed to the list of its executable, and queues the files that are on that list.
    pub(super) fn on_file_miss(
        &mut self,
        tid: LocalPid,
        (id, directory): (DirectoryId, Vec<u8>),
        file: (&[u8], Detail),
    ) -> Option<()> {
        let lists = self.lists.as_mut()?;
        let executable = Inode::at(CWD, &format!("/proc/{tid}/exe")).ok()?.id();
        let key = ListKey { executable: (executable.mount_id, executable.number), directory };
        let listed = lists.take(&key);
        self.lists.take_if(|lists| lists.add(&key, file, now()).inspect_err(log_failure).is_err());
        self.push(id, listed.into_iter(), Reason::List);
        Some(())
    }
}

fn now() -> Duration {
    Duration::from_millis(clock::unix_ms())
}

fn log_failure(error: &io::Error) {
    tracing::debug!(%error, "cannot remember the files that the family uses");
}

const QUEUED_FILES_MAX: usize = 2048;
