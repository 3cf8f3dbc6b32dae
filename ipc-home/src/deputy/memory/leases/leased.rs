//! Mapped files of the family's own user. A read lease makes any process that opens one for writing wait, deputies
//! included, and sends SIGIO to the warden.
//!
//! With a lease alone, an `open` with `O_NONBLOCK`, as in truncate(1) and touch(1), would fail with EAGAIN. A
//! [`FileOpenGuard`] therefore blocks writers before they reach the lease.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::AsFd;
use std::process;
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs::{self, real_uid};
use machine::sys::fanotify::BlockedOpen;
use machine::sys::{Errno, lease};
use parking_lot::Mutex;

use super::{FileId, file_id, send_sigio_to_warden};
use crate::deputy::memory::guard::{BlockOpenRule, FileOpenGuard};
use crate::deputy::open_denial::root_tracer;

/// The mapped files on which the warden holds a read lease (fcntl(2)). Dropping this releases the leases and then
/// unblocks the processes that wait to open the files.
#[derive(Debug, Default)]
pub(super) struct LeasedFiles {
    table: LeaseTable,
    /// Blocks writers' opens of the leased files with fanotify; `None` while no file needs that, or if the kernel
    /// grants no fanotify group.
    open_guard: Option<FileOpenGuard>,
    /// Until then no writer can have been let through.
    next_check_at: Option<Instant>,
}

/// Less than any writer waits. The shortest `fs.lease-break-time` is a second.
const WAITER_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The leases by file. Never hold the lock while opening a file or locking the guard's queue, because the guard's
/// thread needs it to respond.
type LeaseTable = Arc<Mutex<HashMap<FileId, Lease>>>;

/// How the writers of a leased file are held back. Either way, none writes while the lease lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protection {
    /// Writers with `O_NONBLOCK` wait too. In return, every `open` of the file on this machine waits for the guard's
    /// thread, because fanotify cannot select writers.
    LeaseAndGuard,
    /// Readers are not delayed, and writers with `O_NONBLOCK` get EAGAIN.
    LeaseOnly,
}

#[derive(Debug)]
struct Lease {
    file: Arc<File>,
    protection: Protection,
    /// The lease was released because a writer had waited until its deadline.
    has_timed_out: bool,
}

impl LeasedFiles {
    /// Leases a file for a family of this user.
    ///
    /// # Errors
    /// Fails in the same cases as [`lease::take_read_lease`].
    pub(super) fn add(
        &mut self,
        user: u32,
        id: FileId,
        file: File,
        protection: Protection,
    ) -> Result<(), Errno> {
        if protection == Protection::LeaseAndGuard {
            self.guard_opens(user, &file);
        }
        let mut table = self.table.lock();
        if let Err(errno) = lease::take_read_lease(file.as_fd()) {
            self.open_guard.iter().for_each(|guard| guard.unwatch(&file));
            self.open_guard.take_if(|_| !needs_guard(&table));
            return Err(errno);
        }
        table.insert(id, Lease { file: Arc::new(file), protection, has_timed_out: false });
        Ok(())
    }

    fn guard_opens(&mut self, user: u32, file: &File) {
        if self.open_guard.is_none() {
            match FileOpenGuard::start(user, BlockWritersRule(self.table.clone())) {
                Ok(guard) => self.open_guard = Some(guard),
                Err(error) if !needs_guard(&self.table.lock()) => {
                    tracing::warn!(%error, "cannot watch leased files with fanotify")
                }
                Err(_) => {}
            }
        }
        if self.open_guard.as_ref().is_none_or(|guard| guard.watch(file).is_err()) {
            tracing::debug!(
                "cannot watch a leased file with fanotify; opening it for writing with O_NONBLOCK will fail"
            );
        }
    }

    /// Returns the warden's descriptor of a leased file. Opening the file again could be blocked by another family's
    /// warden.
    pub(super) fn file(&self, id: FileId) -> Option<Arc<File>> {
        self.table.lock().get(&id).map(|lease| Arc::clone(&lease.file))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.table.lock().is_empty()
    }

    /// Returns whether any leased file is data, which a process may write.
    pub(super) fn has_data_files(&self) -> bool {
        needs_guard(&self.table.lock())
    }

    /// Releases the files for which `keeps` returns false, and unblocks the processes that wait for them.
    pub(super) fn retain(&mut self, keeps: impl Fn(FileId) -> bool) {
        let released: HashMap<FileId, Lease> = self.table.lock().extract_if(|id, _| !keeps(*id)).collect();
        for Lease { file, .. } in released.values() {
            lease::release(file.as_fd());
            self.open_guard.iter().for_each(|guard| guard.unwatch(file));
        }
        if let Some(guard) = &self.open_guard {
            guard.allow_blocked_opens(|request| {
                opened_file_id(request).is_some_and(|id| released.contains_key(&id))
            });
        }
        if !needs_guard(&self.table.lock()) {
            self.open_guard = None;
        }
    }

    /// Returns whether a process is or was blocked while opening a leased file for writing.
    pub(super) fn has_waiters(&self) -> bool {
        self.open_guard.as_ref().is_some_and(FileOpenGuard::has_waiters)
            || self.table.lock().values().any(|lease| !lease::is_intact(lease.file.as_fd()))
    }

    /// Like [`LeasedFiles::has_waiters`], but usually without a system call. It can miss only writers that still wait.
    pub(super) fn may_have_been_written(&mut self) -> bool {
        if self.is_empty() || self.next_check_at.is_some_and(|due| Instant::now() < due) {
            return false;
        }
        self.next_check_at = Some(Instant::now() + WAITER_CHECK_INTERVAL);
        self.has_waiters()
    }
}

impl Drop for LeasedFiles {
    fn drop(&mut self) {
        // The guard's thread shares the table and may briefly outlive this value.
        self.table.lock().drain().for_each(|(_, lease)| lease::release(lease.file.as_fd()));
    }
}

/// Blocks the processes that open a leased file for writing.
struct BlockWritersRule(LeaseTable);

impl BlockOpenRule for BlockWritersRule {
    /// The kernel's default for `fs.lease-break-time`: as long as a file lease would block the writer.
    const SAME_USER_BLOCK_TIMEOUT: Option<Duration> = Some(Duration::from_secs(45));

    /// The fanotify event does not include the open mode. But the kernel has already counted a writer, so renewing the
    /// lease fails. A reader that arrives while a writer is waiting is treated as a writer too.
    ///
    /// Deputies of any family are let through to block on the lease, where a recall can interrupt them. Other wardens are
    /// let through too. They only inspect the file, and their timeout would release the lease for the writer.
    fn should_block(&mut self, request: &BlockedOpen) -> bool {
        let table = self.0.lock();
        let Some(lease) = opened_file_id(request).and_then(|id| table.get(&id)) else { return false };
        !lease.has_timed_out
            && lease::take_read_lease(lease.file.as_fd()).is_err()
            && root_tracer(request.pid).is_none()
            && !is_warden(request.pid)
    }

    fn notify_blocked(&mut self) {
        send_sigio_to_warden();
    }

    /// The file at home is current, so the writer may proceed.
    fn allow_after_timeout(&mut self, request: &BlockedOpen) -> bool {
        let mut table = self.0.lock();
        if let Some(lease) = opened_file_id(request).and_then(|id| table.get_mut(&id)) {
            lease::release(lease.file.as_fd());
            lease.has_timed_out = true;
        }
        true
    }
}

fn needs_guard(leases: &HashMap<FileId, Lease>) -> bool {
    leases.values().any(|lease| lease.protection == Protection::LeaseAndGuard)
}

fn is_warden(pid: LocalPid) -> bool {
    // Wardens outlive an upgrade, which replaces the executable.
    let has_same_subcommand = || {
        procfs::first_argument(pid.get())
            .is_some_and(|theirs| Some(theirs) == procfs::first_argument(process::id()))
    };
    // A user's executable may be on a silent file server, so the user is checked first.
    real_uid(pid).is_ok_and(|user| user == 0) && (procfs::runs_own_executable(pid) || has_same_subcommand())
}

fn opened_file_id(request: &BlockedOpen) -> Option<FileId> {
    request.file.metadata().ok().map(|file| file_id(&file))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::PermissionsExt;

    use migration::pinned::PinnedFile;

    use super::*;
    use crate::deputy::FileLeases;

    #[test]
    fn the_guard_lasts_only_as_long_as_a_lease() {
        let (mut leased, user) = (LeasedFiles::default(), rustix::process::geteuid().as_raw());
        let (writer, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        let id = file_id(&writer.metadata().unwrap());
        let open = || File::open(&path).unwrap();
        assert_eq!(leased.add(user, id, open(), Protection::LeaseAndGuard), Err(Errno(libc::EAGAIN)));
        assert!(leased.open_guard.is_none());

        drop(writer);
        leased.add(user, id, open(), Protection::LeaseAndGuard).unwrap();
        leased.retain(|_| true);
        assert_eq!(leased.open_guard.is_some(), machine::sys::fanotify::create_group().is_ok());
        leased.retain(|_| false);
        assert!(leased.open_guard.is_none());
    }

    #[test]
    #[ignore = "needs root and fanotify"]
    fn the_gconv_cache_is_leased_without_delaying_its_readers() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("gconv")).unwrap();
        let monitor = |leases: &mut FileLeases, name: &str| {
            let (path, pid) = (directory.path().join(name), LocalPid::own());
            fs::write(&path, "x").unwrap();
            fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
            let file = File::open(&path).unwrap();
            let inode = PinnedFile::from_descriptor(pid, file.as_raw_fd().unsigned_abs().into());
            assert!(leases.try_monitor_file(pid, inode));
            file_id(&file.metadata().unwrap())
        };
        let mut leases = FileLeases::default();
        let cache = monitor(&mut leases, "gconv/gconv-modules.cache");
        assert!(leases.leased.open_guard.is_none());
        monitor(&mut leases, "gconv/other");
        assert!(leases.leased.open_guard.is_some());
        leases.leased.retain(|id| id == cache);
        assert!(leases.leased.open_guard.is_none());
        assert!(lease::is_intact(leases.leased_file(cache).unwrap().as_fd()));
    }
}
