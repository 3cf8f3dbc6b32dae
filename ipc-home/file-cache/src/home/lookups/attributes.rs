//! Promises the attributes of files and directories, and holds them open if the guest wants their content.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::{Access, AtFlags, CWD, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::{Guard, LookupThread, OpenedEntry};
use crate::home::inspect::{self, Status};
use crate::home::snapshots::first_bytes;
use crate::home::watches::{Interest, Subject, WatchId};
use crate::protocol::{Attributes, Detail, DirectoryId, Entry, HeldFile, Name, SNAPSHOT_BYTES_MAX, Update};
use crate::tree::Found;

impl LookupThread {
    /// A family of root gets no held files. They would make its `umount` fail, and root can enter a Landlock domain,
    /// which restricts `open`, without a trace.
    fn may_promise(&self, detail: Detail) -> bool {
        detail == Detail::Attributes || self.may_hold_files
    }

    pub(super) fn promise_directory(&self, id: DirectoryId, detail: Detail) -> Option<()> {
        match self.session.lock().tree.resolve(Some(id), b".", false, u64::MAX) {
            Ok(Found::Directory(_, attributes)) if self.may_promise(detail) && !detail.is_in(attributes) => {}
            _ => return None,
        }
        let directory = self.open_directory(id)?;
        let (inode, mount) = self.identify(directory.as_fd())?;
        (mount.has_stable_files() && !(inode.is_mount_root && mount.is_subtree)).then_some(())?;
        let guard = self.watch(directory.as_fd(), Interest::DirectoryAttributes)?;
        (self.directories.get(&id) == Some(&guard.watch)).then_some(())?;
        let Status { stat, is_access_time_due, .. } = inspect::status(directory.as_fd(), mount)?;
        let held = match detail {
            Detail::Attributes => None,
            Detail::Content if is_access_time_due => return None,
            Detail::Content => {
                let opened = Arc::new(File::from(inspect::open_for_listing(directory.as_fd()).ok()?));
                self.add_probe(guard, &opened, Some(stat.clone()))?;
                let (records, end) = inspect::read_dirents(opened.as_fd())?;
                Some(self.hold(opened, records, Some(end))?)
            }
        };
        let attributes = Box::new(Attributes { stat, is_executable: true, held });
        self.promise_or_release(&[guard], Update::SetAttributes(id, Some(attributes)), None)
    }

    pub(super) fn promise_file(&self, id: DirectoryId, name: Name, detail: Detail) -> Option<()> {
        // A queued name may have become a promised directory. Only a withdrawal may replace that entry.
        match self.session.lock().tree.resolve(Some(id), &name, false, u64::MAX) {
            Ok(Found::File(_, _, attributes)) if self.may_promise(detail) && !detail.is_in(attributes) => {}
            _ => return None,
        }
        let OpenedEntry { file, guard: parent_guard, .. } = self.open_entry(id, &name)?;
        let file = file.ok()?;
        let (inode, mount) = self.identify(file.as_fd()).filter(|(_, mount)| mount.has_stable_files())?;
        let give_up =
            || self.promise(&[parent_guard], Update::SetEntry(id, name.clone(), Entry::Opaque), None);
        if inode.file_type != FileType::RegularFile {
            return give_up();
        }
        // Opening a file withdraws its snapshots, so first check what can be checked without that.
        let expected = inspect::status(file.as_fd(), mount)?;
        let is_due = expected.is_access_time_due;
        let size = usize::try_from(expected.size).ok()?;
        if detail == Detail::Content && (is_due || size > SNAPSHOT_BYTES_MAX || !self.has_room(size)) {
            return None;
        }
        // Opening the same inode again cannot reach a device or FIFO that has taken its name.
        let link = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let Ok(opened) = rustix::fs::open(&link, flags, Mode::empty()) else { return give_up() };
        let opened = Arc::new(File::from(opened));
        let guard = self.watch(opened.as_fd(), Interest::File)?;
        let Some(Status { stat, size, is_access_time_due }) =
            inspect::status_without_writers(opened.as_fd(), mount)
        else {
            return give_up();
        };
        (is_access_time_due == is_due).then_some(())?;
        let is_executable = match rustix::fs::accessat(CWD, &link, Access::EXEC_OK, AtFlags::EACCESS) {
            Ok(()) => true,
            Err(Errno::ACCESS) => false,
            Err(_) => return give_up(),
        };
        let held = match detail {
            Detail::Attributes => None,
            Detail::Content => {
                // Without the probe, this read would count as a change.
                self.add_probe(guard, &opened, None)?;
                let content =
                    first_bytes(&opened, size, mount).filter(|content| content.len() as u64 == size)?;
                Some(self.hold(opened, content, None)?)
            }
        };
        let subject = Some((guard.watch, Subject::File(id, name.clone())));
        let entry = Entry::File(Some(Box::new(Attributes { stat, is_executable, held })));
        self.promise_or_release(&[parent_guard, guard], Update::SetEntry(id, name, entry), subject)
    }

    /// Adds a probe unless the file has changed, because it would hide that change from earlier promises.
    fn add_probe(&self, guard: Guard, file: &Arc<File>, directory_stat: Option<Vec<u8>>) -> Option<()> {
        let mut session = self.session.lock();
        session.read_events();
        session.probe_held_files();
        guard
            .is_unchanged(&session.watches)
            .then(|| session.watches.add_probe(guard.watch, file, directory_stat))
    }

    /// Returns whether another file of this size can be held. If not, the session starts afresh, since the program may have
    /// moved on to other files.
    fn has_room(&self, bytes: usize) -> bool {
        let has_room = self.held_files.has_room(bytes);
        if !has_room && self.started_at.elapsed() > FULL_SESSION_AGE_MIN {
            self.session.lock().end(Update::Reset);
        }
        has_room
    }

    fn hold(&self, file: Arc<File>, content: Vec<u8>, listing_end: Option<u64>) -> Option<HeldFile> {
        self.has_room(content.len()).then(|| HeldFile {
            id: self.held_files.insert(file, content.len()),
            content,
            listing_end,
        })
    }

    /// Like [`LookupThread::promise`], but closes a held file of which the guest will not learn.
    fn promise_or_release(
        &self,
        guards: &[Guard],
        update: Update,
        subject: Option<(WatchId, Subject)>,
    ) -> Option<()> {
        let held = update.held_file().map(|held| held.id);
        let promised = self.promise(guards, update, subject);
        if let (None, Some(id)) = (promised, held) {
            self.held_files.remove(id);
        }
        promised
    }
}

/// Minimum age of a session that starts afresh for lack of room. A younger one may still be waiting for the guest to
/// release the files of the previous one.
const FULL_SESSION_AGE_MIN: Duration = Duration::from_secs(1);
