//! The storage of [`Families`]. Every second the agent looks up each process several times,
//! so a search through all families would take quadratic time.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use protocol::control::WardenRole;
use transport::ProcessId;

use super::families::Family;

/// Families, ordered by the path of their warden's socket.
#[derive(Debug, Default)]
pub(crate) struct Families {
    entries: Vec<(PathBuf, Family)>,
    /// Built by the first lookup after a change.
    index: OnceLock<Index>,
}

/// Positions in the table. If several families have the same key, the first one counts.
#[derive(Debug, Default)]
struct Index {
    away_by_pid: HashMap<u32, usize>,
    away_by_first_process: HashMap<ProcessId, usize>,
    hosted_by_first_process: HashMap<ProcessId, usize>,
}

impl Families {
    pub(super) fn get(&self, socket: &Path) -> Option<&Family> {
        self.at(self.position(socket).ok())
    }

    pub(super) fn get_mut(&mut self, socket: &Path) -> Option<&mut Family> {
        let position = self.position(socket).ok()?;
        Some(&mut self.entries_mut()[position].1)
    }

    pub(super) fn insert(&mut self, socket: PathBuf, family: Family) {
        match self.position(&socket) {
            Ok(position) => self.entries_mut()[position].1 = family,
            Err(position) => self.entries_mut().insert(position, (socket, family)),
        }
    }

    /// Removes the family of a warden that has exited.
    pub(crate) fn remove(&mut self, socket: &Path) {
        if let Ok(position) = self.position(socket) {
            self.entries_mut().remove(position);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&PathBuf, &Family)> {
        self.entries.iter().map(|(socket, family)| (socket, family))
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (&PathBuf, &mut Family)> {
        self.entries_mut().iter_mut().map(|(socket, family)| (&*socket, family))
    }

    /// Like [`Families::iter_mut`], for a caller that changes no family's status. The index stays valid.
    pub(super) fn iter_mut_keeping_status(&mut self) -> impl Iterator<Item = (&PathBuf, &mut Family)> {
        self.entries.iter_mut().map(|(socket, family)| (&*socket, family))
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Family> {
        self.iter().map(|(_, family)| family)
    }

    /// Returns the family that contains the process with this PID, among those whose home is this node.
    pub(crate) fn by_home_pid(&self, pid: u32) -> Option<&Family> {
        self.at(self.index().away_by_pid.get(&pid).copied())
    }

    /// Returns the family of this node whose first process is `first`. That process may have exited before the others.
    pub(crate) fn by_first_process(&self, first: &ProcessId) -> Option<&Family> {
        self.at(self.index().away_by_first_process.get(first).copied())
    }

    /// Returns the family of another home whose first process is `first`.
    pub(crate) fn hosted_by_first_process(&self, first: &ProcessId) -> Option<&Family> {
        self.at(self.index().hosted_by_first_process.get(first).copied())
    }

    fn at(&self, position: Option<usize>) -> Option<&Family> {
        Some(&self.entries.get(position?)?.1)
    }

    /// Compares the paths as bytes, which is several times faster than by components.
    fn position(&self, socket: &Path) -> Result<usize, usize> {
        self.entries.binary_search_by(|(known, _)| known.as_os_str().cmp(socket.as_os_str()))
    }

    fn entries_mut(&mut self) -> &mut Vec<(PathBuf, Family)> {
        self.index = OnceLock::new();
        &mut self.entries
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| {
            let mut index = Index::default();
            for (position, family) in self.values().enumerate() {
                if family.status.role == WardenRole::Guest {
                    index.hosted_by_first_process.entry(family.status.process).or_insert(position);
                } else if family.is_away_or_moving() {
                    index.away_by_first_process.entry(family.status.process).or_insert(position);
                    for pid in family.pids() {
                        index.away_by_pid.entry(pid).or_insert(position);
                    }
                }
            }
            index
        })
    }
}
