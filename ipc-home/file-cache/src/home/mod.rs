//! Home's side: makes promises, and withdraws them when their subject changes.
//!
//! Promises exist only during a *session*, which has an inotify instance and a thread. That thread looks up paths with
//! the program's permissions, so the warden's event loop never waits for a directory to be read.

mod descriptor_table;
mod empty_files;
mod held_files;
mod identity;
mod inspect;
mod lists;
mod lookups;
mod mounts;
mod session;
mod snapshots;
mod watches;

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};

use machine::pid::{HomePid, LocalPid};
use machine::reason::{Reason, ReasonCode};
use machine::sys::lease;
use parking_lot::Mutex;
use rustix::fs::CWD;

pub use self::held_files::HeldDescriptor;
use self::held_files::HeldFiles;
use self::identity::Identity;
use self::inspect::Inode;
use self::lists::Lists;
use self::lookups::LookupThread;
use self::session::{Session, SharedSession};
pub use self::watches::open_inotify;
use crate::budget::{Budget, Claim, RETRY_INTERVAL};
use crate::protocol::{DescriptorTable, FileId, Lookup, PATH_BYTES_MAX, Snapshot, Update, Wanted};

/// The promises that home has made to one guest warden. It needs the privileges of root.
///
/// [`Promiser::take_updates`] must be called before each message to a thread of the family.
#[derive(derive_more::Debug)]
pub struct Promiser {
    /// The order of the pair leaves the last reference to the lookup thread, because closing an inotify instance takes
    /// milliseconds.
    session: Option<(SharedSession, SyncSender<Lookup>)>,
    /// Whether the family was started by root, even if some of its processes now belong to users.
    is_roots: bool,
    /// A channel that is closed once the latest lookup thread has no file open.
    lookups_finished: Option<Receiver<()>>,
    held_files: HeldFiles,
    lists_dir: PathBuf,
    budget: Budget,
    /// When the latest session could not start for lack of room in the budget.
    over_budget_at: Option<Instant>,
    /// Why the family gets no more promises.
    refusal: Option<String>,
    updates: Vec<Update>,
    /// Number of the last update, and of the last one that withdrew a promise.
    last_update: u64,
    last_withdrawal: u64,
    /// The threads that are in a call that can change a context.
    changing_threads: HashSet<HomePid>,
    #[debug(skip)]
    wake: Arc<dyn Fn() + Send + Sync>,
}

impl Promiser {
    /// Creates a promiser without promises. Another thread calls `wake` when there are updates to take.
    ///
    /// All promisers of a node share `wardens_dir`, where they count their memory and remember the files that programs
    /// have used.
    pub fn new(wardens_dir: &Path, is_roots: bool, wake: impl Fn() + Send + Sync + 'static) -> Promiser {
        if is_roots {
            lease::protect_roots_writers();
        }
        Promiser {
            is_roots,
            session: None,
            lookups_finished: None,
            held_files: HeldFiles::default(),
            lists_dir: wardens_dir.join("file-lists"),
            budget: Budget::of_node(wardens_dir),
            over_budget_at: None,
            refusal: None,
            updates: Vec::new(),
            last_update: 0,
            last_withdrawal: 0,
            changing_threads: HashSet::new(),
            wake: Arc::new(wake),
        }
    }

    /// Starts a lookup for a thread, which the caller must know to belong to the family. Excess lookups are dropped.
    pub fn look_up(&mut self, lookup: Lookup) {
        if self.refusal.is_some() || lookup.path.len() >= PATH_BYTES_MAX {
            return;
        }
        if self.session.is_none()
            && self.over_budget_at.is_none_or(|at| at.elapsed() >= RETRY_INTERVAL)
            && let Err(error) = self.start_session(lookup.tid.to_local_at_home())
        {
            self.refuse(error.to_string());
        }
        if let Some((_, lookups)) = &self.session {
            let _ = lookups.try_send(lookup);
        }
    }

    /// Returns why the family gets no promises, or none in its working directory, if it has asked for one.
    #[must_use]
    pub fn refusal(&self) -> Option<Reason> {
        let over_budget = self
            .over_budget_at
            .map(|_| ReasonCode::Memory.because("the user's share of home's memory for it is full"));
        self.refusal.as_ref().map(|reason| ReasonCode::Other.because(reason)).or(over_budget).or_else(|| {
            let reason = self.session.as_ref()?.0.lock().cwd_refusal?;
            Some(ReasonCode::Other.because(format!("{reason} (only for the working directory)")))
        })
    }

    /// Withdraws all promises for good.
    fn refuse(&mut self, reason: String) {
        let updates = self.take_updates();
        (self.session, self.refusal, self.updates) = (None, Some(reason), updates);
        self.push([Update::Refuse], true);
    }

    fn start_session(&mut self, tid: LocalPid) -> io::Result<()> {
        let identity = Identity::of_thread(tid)?;
        if identity.is_root() && !self.is_roots {
            return Err(io::Error::other("the program has become root"));
        }
        // A session keeps the thread's root busy, and root may unmount that as soon as the program has exited.
        if self.is_roots && Inode::at(CWD, &format!("/proc/{tid}/root/.."))? != identity.root {
            return Err(io::Error::other("the program was started by root, and runs in a chroot"));
        }
        let claim = self.claim_memory(identity.credentials.uid);
        self.over_budget_at = claim.is_none().then(Instant::now);
        let Some(claim) = claim else { return Ok(()) };
        let session = Arc::new(Mutex::new(Session::open(tid, identity.credentials.uid, claim)?));
        let (sender, lookups) = mpsc::sync_channel(QUEUED_LOOKUPS_MAX);
        let lists = Lists::open(&self.lists_dir, identity.credentials.uid);
        let finished = LookupThread::new(
            tid,
            identity,
            session.clone(),
            self.held_files.clone(),
            !self.is_roots,
            lists,
        )?
        .spawn(lookups, Arc::clone(&self.wake))?;
        self.lookups_finished = Some(finished);
        self.session = Some((session, sender));
        Ok(())
    }

    /// Returns the claim for a new session, if the budget has room for one.
    fn claim_memory(&self, uid: u32) -> Option<Claim> {
        self.held_files.count_against(&self.budget, uid);
        let mut claim = self.budget.claim(uid).ok()?;
        claim.grow_to(1).then_some(claim)
    }

    /// Returns whether a snapshot of a file that this thread has opened could be promised.
    #[must_use]
    pub fn serves_thread(&self, tid: HomePid) -> bool {
        self.session.as_ref().is_some_and(|(session, _)| session.lock().tree.context(tid, u64::MAX).is_ok())
    }

    /// Starts the lookup after which [`Promiser::serves_thread`] can be true.
    pub fn start_serving(&mut self, tid: HomePid) {
        self.look_up(Lookup { tid, path: b"/".to_vec(), follows: true, wanted: Wanted::Names });
    }

    /// Reads the descriptor table of a stopped thread, and starts lookups of its directories. No other process may share
    /// the table, and no other thread may be changing it.
    pub fn read_descriptor_table(&mut self, tid: HomePid) -> Option<DescriptorTable> {
        let pid = tid.to_local_at_home();
        let mounts = Arc::clone(&self.session.as_ref()?.0.lock().mounts);
        let table = self.serves_thread(tid).then(|| descriptor_table::read(pid, &mounts))??;
        for (fd, inode) in &table.directories {
            if self.session.as_ref()?.0.lock().tree.directory_with(*inode).is_none()
                && let Some(path) = descriptor_table::path_of(pid, *fd)
            {
                self.look_up(Lookup { tid, path, follows: true, wanted: Wanted::Names });
            }
        }
        Some(table)
    }

    /// Returns a file that was promised and that the guest has not released.
    #[must_use]
    pub fn held_file(&self, id: FileId) -> Option<HeldDescriptor> {
        self.held_files.get(id)
    }

    /// Closes a held file that the guest no longer needs.
    pub fn release_file(&mut self, id: FileId) {
        self.held_files.remove(id);
    }

    /// Promises the attributes and first bytes of `file`, a duplicate of the descriptor `fd` of a process. If that is
    /// read-only, no other descriptor may share its offset. It waits for no I/O.
    pub fn take_snapshot(&mut self, pid: HomePid, fd: i32, file: &File) -> Option<(Snapshot, Vec<u8>)> {
        snapshots::take(&mut self.session.as_ref()?.0.lock(), (pid, fd), file, self.last_update)
    }

    /// Stops watching the file of a descriptor that the guest has closed.
    pub fn on_descriptor_closed(&mut self, pid: HomePid, fd: i32) {
        if let Some((session, _)) = &self.session {
            session.lock().release_snapshot((pid, fd));
        }
    }

    /// Withdraws all contexts if a thread is about to make a call that can change one. Ends all promises before
    /// root unmounts a file system, which a lookup would keep busy.
    pub fn on_call(&mut self, tid: HomePid, nr: u32) {
        if i64::from(nr) == libc::SYS_umount2
            && self.is_roots
            && let Some(finished) = self.lookups_finished.take()
        {
            self.session.iter().for_each(|(session, _)| session.lock().end(Update::Reset));
            self.refuse("the program has called umount since its migration".into());
            let _ = finished.recv_timeout(LAST_LOOKUP_TIMEOUT);
        }
        if changes_context(nr) {
            self.changing_threads.insert(tid);
            self.forget_threads();
        }
    }

    /// Ends all promises if a thread is about to create a process that shares its working directory or descriptors.
    pub fn on_clone(&mut self, flags: u64) {
        let has = |wanted: i32| flags & u64::from(wanted.unsigned_abs()) != 0;
        if has(libc::CLONE_FS | libc::CLONE_FILES) && !has(libc::CLONE_THREAD) && self.refusal.is_none() {
            self.refuse("two processes share their descriptors or working directory".into());
        }
    }

    /// Ends the session after a call has failed with EIO, because a file system shuts down without an event.
    pub fn on_io_error(&mut self) {
        self.session.iter().for_each(|(session, _)| session.lock().end(Update::Reset));
    }

    /// Withdraws the contexts that were promised while the thread's call, which has now ended, was changing them.
    pub fn on_call_ended(&mut self, tid: HomePid) {
        if self.changing_threads.remove(&tid) {
            self.forget_threads();
        }
    }

    fn forget_threads(&mut self) {
        if let Some((session, _)) = &self.session {
            session.lock().forget_threads();
        }
    }

    /// Withdraws the context of a thread that has exited or executed a new program.
    pub fn on_thread_gone(&mut self, tid: HomePid) {
        self.on_call_ended(tid);
        if let Some((session, _)) = &self.session {
            session.lock().forget_thread(tid);
        }
    }

    /// Reads the pending events, and returns the updates that must be sent to the guest.
    pub fn take_updates(&mut self) -> Vec<Update> {
        if let Some((session, _)) = &self.session {
            let mut session = session.lock();
            let ((updates, has_withdrawal), has_ended) = (session.take_updates(), session.has_ended());
            self.refusal = session.refusal.take();
            drop(session);
            self.session.take_if(|_| has_ended);
            self.push(updates, has_withdrawal);
        }
        std::mem::take(&mut self.updates)
    }

    /// Returns the number of the last update that the guest must apply before it answers any call.
    #[must_use]
    pub fn last_withdrawal(&self) -> u64 {
        self.last_withdrawal
    }

    fn push(&mut self, updates: impl IntoIterator<Item = Update>, has_withdrawal: bool) {
        for update in updates {
            self.updates.push(update);
            self.last_update += 1;
        }
        if has_withdrawal {
            self.last_withdrawal = self.last_update;
        }
    }
}

/// Returns whether a call can change the IDs, root or working directory of a thread.
fn changes_context(nr: u32) -> bool {
    matches!(
        i64::from(nr),
        libc::SYS_chdir
            | libc::SYS_fchdir
            | libc::SYS_chroot
            | libc::SYS_pivot_root
            | libc::SYS_setuid
            | libc::SYS_setgid
            | libc::SYS_setreuid
            | libc::SYS_setregid
            | libc::SYS_setresuid
            | libc::SYS_setresgid
            | libc::SYS_setfsuid
            | libc::SYS_setfsgid
            | libc::SYS_setgroups
            | libc::SYS_capset
    )
}

/// Maximum number of lookups that wait for the lookup thread.
const QUEUED_LOOKUPS_MAX: usize = 256;

/// Maximum time for which an `umount` waits for the lookup in progress.
const LAST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum age of a session. Its held files keep their file systems from being unmounted.
const SESSION_AGE_MAX: Duration = Duration::from_secs(600);
