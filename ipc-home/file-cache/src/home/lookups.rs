//! The thread that looks up paths with the program's permissions, and promises what it finds.
//!
//! Each step watches an inode, looks at it, and promises the result unless an event was read in between. An event that
//! is still unread withdraws the promise before a thread may use it.

mod attributes;
mod unasked;

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use machine::pid::{HomePid, LocalPid};
use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use self::unasked::{Reason, UnaskedFiles};
use super::SESSION_AGE_MAX;
use super::held_files::HeldFiles;
use super::identity::Identity;
use super::inspect::{self, Inode};
use super::lists::Lists;
use super::mounts::{Mount, Mounts};
use super::session::SharedSession;
use super::watches::{Interest, Subject, WatchId, Watches};
use crate::protocol::{Context, DirectoryId, Entry, Lookup, Name, Update, Wanted};
use crate::tree::{Found, Gap};

pub(super) struct LookupThread {
    identity: Identity,
    root: OwnedFd,
    session: SharedSession,
    mounts: Arc<Mounts>,
    /// The watch of every directory that this session has added. The number of entries gives the next ID.
    directories: HashMap<DirectoryId, WatchId>,
    held_files: HeldFiles,
    may_hold_files: bool,
    unasked: UnaskedFiles,
    started_at: Instant,
}

/// The state of the tree with respect to one path.
enum Progress {
    AtDirectory(DirectoryId),
    AtFile(DirectoryId, Name),
    /// Nothing more can be promised.
    Finished,
}

/// A name in a promised directory, opened after the directory's changes were counted.
struct OpenedEntry {
    directory: OwnedFd,
    file: Result<OwnedFd, Errno>,
    guard: Guard,
}

/// A watch, and the number of its changes before a look.
#[derive(Clone, Copy)]
struct Guard {
    watch: WatchId,
    interest: Interest,
    changes: u64,
}

impl Guard {
    fn is_unchanged(self, watches: &Watches) -> bool {
        watches.counts(self.watch).is_some_and(|counts| counts.of(self.interest) == self.changes)
    }
}

impl LookupThread {
    pub(super) fn new(
        tid: LocalPid,
        identity: Identity,
        session: SharedSession,
        held_files: HeldFiles,
        may_hold_files: bool,
        lists: io::Result<Lists>,
    ) -> io::Result<LookupThread> {
        let root = rustix::fs::open(format!("/proc/{tid}/root"), DIRECTORY_PATH, Mode::empty())?;
        if Inode::at(&root, "")? != identity.root {
            return Err(io::Error::other("the program's root has changed"));
        }
        let mounts = Arc::clone(&session.lock().mounts);
        let (directories, unasked, started_at) = (HashMap::new(), UnaskedFiles::new(lists), Instant::now());
        Ok(LookupThread {
            identity,
            root,
            session,
            mounts,
            directories,
            held_files,
            may_hold_files,
            unasked,
            started_at,
        })
    }

    /// Serves lookups until their sender is dropped. Calls `wake` when the session has updates. The returned channel
    /// is closed once the thread has no file open.
    pub(super) fn spawn(
        mut self,
        lookups: Receiver<Lookup>,
        wake: Arc<dyn Fn() + Send + Sync>,
    ) -> io::Result<Receiver<()>> {
        let (working, finished) = mpsc::channel();
        let serve = move || {
            let served = self.identity.credentials.clone().run_as(|| self.serve(&lookups, &*wake));
            match served {
                Ok(()) => self.session.lock().end(Update::Reset),
                Err(error) => self.session.lock().refuse(error.to_string()),
            }
            drop((self.root, working));
            wake();
            lookups.iter().for_each(drop);
        };
        thread::Builder::new().name("file lookups".into()).spawn(serve).map(|_| finished)
    }

    fn serve(&mut self, lookups: &Receiver<Lookup>, wake: &dyn Fn()) -> io::Result<()> {
        // None of these affects a lookup. They permit file leases, `O_NOATIME` and the links in `/proc/PID`.
        let mut sets = capabilities(None)?;
        sets.effective = CapabilitySet::LEASE | CapabilitySet::FOWNER | CapabilitySet::SYS_PTRACE;
        sets.effective.set(CapabilitySet::DAC_OVERRIDE, self.identity.is_root());
        // Most containers lack CAP_LEASE, which the owner of a file does not need.
        sets.effective &= sets.permitted | !CapabilitySet::LEASE;
        set_capabilities(None, sets)?;
        let unlisted = |errno| io::Error::other(format!("the root directory cannot be listed: {errno}"));
        inspect::open_for_listing(self.root.as_fd()).map_err(unlisted)?;
        self.unasked.load_lists();
        let mut worked_at = Instant::now();
        while !self.session.lock().has_ended() && self.started_at.elapsed() + IDLE_TIMEOUT < SESSION_AGE_MAX {
            let timeout = match (self.unasked.is_empty(), self.held_files.is_empty()) {
                (false, _) => Duration::ZERO,
                (true, false) => EVENT_CHECK_INTERVAL,
                (true, true) => IDLE_TIMEOUT.saturating_sub(worked_at.elapsed()),
            };
            match lookups.recv_timeout(timeout) {
                Ok(lookup) => {
                    self.look_up(&lookup);
                    worked_at = Instant::now();
                }
                Err(RecvTimeoutError::Timeout)
                    if let Some((id, name, detail)) = self.unasked.pop(&self.held_files) =>
                {
                    self.promise_file(id, name, detail);
                    worked_at = Instant::now();
                }
                Err(RecvTimeoutError::Timeout) if worked_at.elapsed() < IDLE_TIMEOUT => {
                    self.session.lock().read_events()
                }
                Err(_) => break,
            }
            if self.session.lock().pending_updates() > 0 {
                wake();
            }
        }
        Ok(())
    }

    /// Makes the promises for one lookup. `None` means that something changed meanwhile; the guest will ask again.
    fn look_up(&mut self, lookup: &Lookup) -> Option<()> {
        if !self.session.lock().tree.has_root() {
            self.add_directory(self.root.try_clone().ok()?.as_fd(), None).ok()??;
        }
        let cwd = self.context_of(lookup.tid)?.cwd;
        let progress = self.walk(cwd, &lookup.path, lookup.follows)?;
        if let (Progress::AtFile(id, name), Some(detail)) = (&progress, lookup.wanted.detail()) {
            let directory = (*id, self.session.lock().tree.path_of(*id)?);
            self.unasked.on_file_miss(lookup.tid.to_local_at_home(), directory, (name, detail));
        }
        match (progress, lookup.wanted) {
            (Progress::AtDirectory(id), Wanted::Directory(detail) | Wanted::File(detail)) => {
                self.promise_directory(id, detail)
            }
            (Progress::AtFile(id, name), Wanted::File(detail)) => self.promise_file(id, name, detail),
            (Progress::AtFile(id, _), Wanted::FileAndSiblings(detail)) => {
                let mut names: Vec<Name> = self.session.lock().tree.file_names(id).cloned().collect();
                names.sort();
                self.unasked.push(id, names.into_iter().map(|name| (name, detail)), Reason::Scan);
                Some(())
            }
            _ => Some(()),
        }
    }

    /// Returns a thread's context, after promising it if necessary.
    fn context_of(&mut self, tid: HomePid) -> Option<Context> {
        let generation = {
            let session = self.session.lock();
            match session.tree.context(tid, u64::MAX) {
                Ok(context) if context.cwd.is_none_or(|cwd| session.tree.has_directory(cwd)) => {
                    return Some(context);
                }
                Err(Gap::Unusable) => return None,
                _ => session.context_generation,
            }
        };
        let local_tid = tid.to_local_at_home();
        let context = match Identity::of_thread(local_tid) {
            Ok(identity) if identity == self.identity => {
                let (uid, gid) = (identity.credentials.uid, identity.credentials.gid);
                Some(Context { cwd: self.find_cwd(local_tid)?, uid, gid })
            }
            // A promise about a thread that has exited would never be withdrawn.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            _ => None,
        };
        let mut session = self.session.lock();
        (session.context_generation == generation)
            .then(|| session.promise(Update::SetThread(tid, context)))?;
        context
    }

    /// Returns a thread's working directory, or `Some(None)` if it has no path that can be promised.
    fn find_cwd(&mut self, tid: LocalPid) -> Option<Option<DirectoryId>> {
        let link = format!("/proc/{tid}/cwd");
        let path = fs::read_link(&link).ok()?.into_os_string().into_vec();
        let inode = Inode::at(CWD, &link).ok()?;
        let progress = self.walk(None, &path, true)?;
        let is_cut_off = !matches!(progress, Progress::AtDirectory(_));
        let on_path = is_cut_off.then_some("a directory on the path cannot be listed or watched");
        self.session.lock().cwd_refusal = self.mounts.why_unsupported(inode.mount_id).or(on_path);
        let Progress::AtDirectory(id) = progress else { return Some(None) };
        let is_same = Inode::at(self.open_directory(id)?, "").ok()? == Inode::at(CWD, &link).ok()?;
        Some(is_same.then_some(id))
    }

    /// Promises the entries on a path.
    fn walk(&mut self, cwd: Option<DirectoryId>, path: &[u8], follows: bool) -> Option<Progress> {
        for _ in 0..STEPS_PER_LOOKUP_MAX {
            let (id, name) = match self.session.lock().tree.resolve(cwd, path, follows, u64::MAX) {
                Err(Gap::Entry(id, name)) => (id, name.to_vec()),
                Err(Gap::Context) => return None,
                Ok(Found::Directory(id, _)) => return Some(Progress::AtDirectory(id)),
                Ok(Found::File(id, name, _)) => return Some(Progress::AtFile(id, name.to_vec())),
                _ => return Some(Progress::Finished),
            };
            self.promise_entry(id, name)?;
        }
        None
    }

    fn promise_entry(&mut self, id: DirectoryId, name: Name) -> Option<()> {
        let OpenedEntry { directory, file, guard } = self.open_entry(id, &name)?;
        let entry = match file {
            Err(Errno::NOENT) if self.identify(directory.as_fd()).is_some() => Entry::Missing,
            Err(_) => Entry::Opaque,
            Ok(file) => match self.promised_type(file.as_fd(), id, &name) {
                Some(FileType::Directory) => match self.add_directory(file.as_fd(), Some((id, &name, guard)))
                {
                    Ok(added) => return added,
                    Err(_) => Entry::Opaque,
                },
                Some(FileType::Symlink) if inspect::may_protect_symlinks(directory.as_fd()) => Entry::Opaque,
                Some(FileType::Symlink) => rustix::fs::readlinkat(&file, c"", Vec::new())
                    .map_or(Entry::Opaque, |target| Entry::Symlink(target.into_bytes())),
                Some(_) => Entry::File(None),
                None => Entry::Opaque,
            },
        };
        self.promise(&[guard], Update::SetEntry(id, name, entry), None)
    }

    /// Returns the type of a directory's entry, if that may be promised. On a file system without promises, only the way
    /// to other mounts is, and only if it is local or the root: a silent server of that stops the program anyway.
    fn promised_type(&self, file: BorrowedFd<'_>, directory: DirectoryId, name: &[u8]) -> Option<FileType> {
        let inode = Inode::at(file, "").ok()?;
        let leads_to_mount = || {
            let path = self.session.lock().tree.path_of(directory);
            inode.file_type == FileType::Directory
                && (inode.mount_id == self.identity.root.mount_id || self.mounts.is_local(inode.mount_id))
                && path.is_some_and(|path| self.mounts.has_mount_below(&path, name))
        };
        (self.mounts.get(inode.mount_id).is_some() || leads_to_mount()).then_some(inode.file_type)
    }

    /// Promises a directory with its listing. Fails if that is impossible, and returns `None` if it changed meanwhile.
    fn add_directory(
        &mut self,
        directory: BorrowedFd<'_>,
        parent: Option<(DirectoryId, &Name, Guard)>,
    ) -> Result<Option<()>, Errno> {
        let guard = self.watch(directory, Interest::Entries).ok_or(Errno::ACCESS)?;
        let opened = inspect::open_for_listing(directory)?;
        let identified = self.identify(directory);
        let listing = identified.and_then(|_| inspect::list(opened, &self.mounts));
        let id = DirectoryId(self.directories.len() as u64);
        let guards = [guard, parent.map_or(guard, |(_, _, guard)| guard)];
        let parent = parent.map(|(parent, name, _)| (parent, name.clone()));
        let subject = Some((guard.watch, Subject::Directory(id)));
        let inode = identified.filter(|(_, mount)| mount.has_stable_files());
        let inode = inode.map(|(inode, _)| inode.id());
        let added = self.promise(&guards, Update::AddDirectory { id, inode, parent, listing }, subject);
        Ok(added.map(|()| _ = self.directories.insert(id, guard.watch)))
    }

    fn open_entry(&self, id: DirectoryId, name: &[u8]) -> Option<OpenedEntry> {
        let watch = *self.directories.get(&id)?;
        let changes = self.session.lock().watches.counts(watch)?.of(Interest::Entries);
        let directory = self.open_directory(id)?;
        let file = rustix::fs::openat(
            &directory,
            name,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        );
        Some(OpenedEntry { directory, file, guard: Guard { watch, interest: Interest::Entries, changes } })
    }

    /// Opens the path of a promised directory. If that now leads elsewhere, an event withdraws the directory.
    fn open_directory(&self, id: DirectoryId) -> Option<OwnedFd> {
        let path = self.session.lock().tree.path_of(id)?;
        let relative = [b".", &path[..]].concat();
        rustix::fs::openat2(&self.root, relative, DIRECTORY_PATH, Mode::empty(), ResolveFlags::NO_SYMLINKS)
            .ok()
    }

    /// Returns a file's inode and mount, if promises are possible there.
    fn identify(&self, file: BorrowedFd<'_>) -> Option<(Inode, Mount)> {
        let inode = Inode::at(file, "").ok()?;
        Some((inode, self.mounts.get(inode.mount_id)?))
    }

    fn watch(&self, file: BorrowedFd<'_>, interest: Interest) -> Option<Guard> {
        let mut session = self.session.lock();
        let watch = session.watch(file, interest)?;
        Some(Guard { watch, interest, changes: session.watches.counts(watch)?.of(interest) })
    }

    /// Makes a promise, unless one of the guarded inodes has changed or the session has ended.
    fn promise(&self, guards: &[Guard], update: Update, subject: Option<(WatchId, Subject)>) -> Option<()> {
        let mut session = self.session.lock();
        session.read_events();
        guards.iter().all(|guard| guard.is_unchanged(&session.watches)).then_some(())?;
        if let Some((watch, subject)) = subject {
            session.watches.attach(watch, subject);
        }
        session.promise(update);
        (!session.has_ended()).then_some(())
    }
}

const DIRECTORY_PATH: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// A session ends after this time without a lookup, which frees its watches.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the events are read while files are held. The kernel reports `IN_DELETE_SELF` to other watchers only once
/// a deleted file is closed. Waiting for events instead would wake this thread for every read in a watched directory.
const EVENT_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of entries that one lookup promises.
const STEPS_PER_LOOKUP_MAX: usize = 64;
