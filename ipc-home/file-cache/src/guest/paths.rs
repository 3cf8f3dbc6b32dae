//! Answers calls with a path, and asks home for the promises that they lack.

use std::time::Instant;

use machine::pid::HomePid;

use super::{Cache, Output};
use crate::call::{Answer, PathCall, PathQuestion};
use crate::protocol::{Attributes, Detail, DirectoryId, Lookup, Want, Wanted};
use crate::tree::{Found, Gap};

impl Cache {
    /// Returns the directory at which a relative path of this call would begin.
    fn start_of(
        &self,
        tid: HomePid,
        call: &PathCall,
        visible: u64,
    ) -> Result<Option<DirectoryId>, Gap<'static>> {
        let cwd = self.tree.context(tid, visible)?.cwd;
        Ok(call.start.map_or(cwd, |fd| self.tree.directory_with(self.tables.directory(tid, fd)?)))
    }

    pub(super) fn answer_path(&self, tid: HomePid, call: &PathCall, visible: u64) -> Option<Answer> {
        let start = self.start_of(tid, call, visible).ok()?;
        let found = self.tree.resolve(start, &call.path, call.follows, visible).ok()?;
        let attributes = attributes_of(&found);
        match (call.question, found) {
            (_, Found::Error(errno)) => Some(Answer::error(errno)),
            (PathQuestion::FailsIfMissing, _) => None,
            (PathQuestion::Open { flags }, _) => {
                let is_directory = attributes?.held.as_ref()?.listing_end.is_some();
                (is_directory || flags & libc::O_DIRECTORY == 0).then_some(())?;
                self.answer_with_new_descriptor(tid, 0)
            }
            (PathQuestion::Stat { buffer }, _) => Some(Answer::stat(buffer, &attributes?.stat)),
            (PathQuestion::ReadLink { buffer, size }, Found::Symlink(target)) => {
                Some(Answer::bytes(buffer, &target[..size.min(target.len())]))
            }
            (PathQuestion::ReadLink { .. }, _) => Some(Answer::error(libc::EINVAL)),
            (PathQuestion::Access { mode: libc::F_OK }, _) => Some(Answer::result(0)),
            // A file system can become read-only, and a file immutable, without an event.
            (PathQuestion::Access { mode }, _) if mode & libc::W_OK != 0 => None,
            (PathQuestion::Access { mode }, _) if attributes?.is_executable || mode & libc::X_OK == 0 => {
                Some(Answer::result(0))
            }
            (PathQuestion::Access { .. }, _) => Some(Answer::error(libc::EACCES)),
        }
    }

    /// Creates the descriptor with which [`Cache::answer_path`] has just answered an `open`.
    pub(super) fn open_locally(
        &mut self,
        tid: HomePid,
        call: &PathCall,
        (fd, flags): (i32, i32),
    ) -> Option<()> {
        let start = self.start_of(tid, call, u64::MAX).ok()?;
        let found = self.tree.resolve(start, &call.path, call.follows, u64::MAX).ok()?;
        self.files.add_local(tid, (fd, flags), attributes_of(&found)?, self.applied);
        let directory = if let Found::Directory(id, _) = found { self.tree.inode_of(id) } else { None };
        self.tables.on_local_open(tid, fd, directory);
        Some(())
    }

    /// Asks for the promises that could have answered a call.
    pub(super) fn on_path_miss(&mut self, tid: HomePid, call: &PathCall, now: Instant) -> Option<Want> {
        if self.is_refused || !(self.tree.has_root() || self.lookups.is_busy(now)) {
            return None;
        }
        let mut wants = None;
        let lookup = self.lookup_for(tid, call, &mut wants);
        self.outputs.extend(lookup.map(Output::Lookup));
        wants
    }

    /// Returns the lookup for a missed call, and sets `wants` if the call lacked the descriptor table.
    fn lookup_for(&mut self, tid: HomePid, call: &PathCall, wants: &mut Option<Want>) -> Option<Lookup> {
        let detail = match call.question {
            PathQuestion::Open { .. } => Some(Detail::Content),
            PathQuestion::Stat { .. } => Some(Detail::Attributes),
            PathQuestion::Access { mode } if mode != libc::F_OK && mode & libc::W_OK == 0 => {
                Some(Detail::Attributes)
            }
            _ => None,
        };
        let start = self.start_of(tid, call, u64::MAX);
        let directory = start.as_ref().ok().copied().flatten();
        let found = start.and_then(|start| self.tree.resolve(start, &call.path, call.follows, u64::MAX));
        let is_held = Detail::Content.is_in(found.as_ref().ok().and_then(attributes_of));
        let needs_table = call.start.is_some() || is_held && detail == Some(Detail::Content);
        if needs_table && self.tables.is_report_useful(tid, call.start) {
            *wants = Some(Want::DescriptorTable);
        }
        let wanted = match (found, detail) {
            (Err(Gap::Context | Gap::Entry(..)), _) => detail.map_or(Wanted::Names, Wanted::Directory),
            (Ok(Found::Directory(id, attributes)), Some(detail)) if !detail.is_in(attributes) => {
                self.lookups.on_directory_miss(id, detail)?
            }
            (Ok(Found::File(id, name, attributes)), Some(detail)) if !detail.is_in(attributes) => {
                self.lookups.on_file_miss((id, name), self.tree.entry_count(id), detail)?
            }
            _ => return None,
        };
        // Home may not have the descriptor when it makes the lookup. Without the directory, only the context can help.
        let path = match (call.start, directory.and_then(|id| self.tree.path_of(id))) {
            (None, _) => call.path.clone(),
            (Some(_), Some(directory)) => [&directory, &b"/"[..], &call.path].concat(),
            (Some(_), None) => b"/".to_vec(),
        };
        Some(Lookup { tid, path, follows: call.follows, wanted })
    }
}

fn attributes_of<'a>(found: &Found<'a>) -> Option<&'a Attributes> {
    match *found {
        Found::Directory(_, attributes) | Found::File(_, _, attributes) => attributes,
        Found::Symlink(_) | Found::Error(_) => None,
    }
}
