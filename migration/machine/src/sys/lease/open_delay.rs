//! Delays the opens of a file while it has a brief lease, on which a writer with `O_NONBLOCK` would fail with EAGAIN.
//!
//! The kernel counts a writer, then waits for fanotify's permission, and only then looks for leases. A writer of a marked
//! file therefore either prevents the lease, or waits until the lease is gone.
//!
//! The events are never read, because that opens the file and denies the `open` if it fails. A thread closes the group
//! instead, which allows them all. The caller cannot do that: it takes milliseconds, and an event can follow the removal of its mark.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, Instant};
use std::{io, thread};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstat;
use rustix::process::Uid;
use rustix::thread::{capabilities, set_capabilities, set_thread_res_uid};

use crate::file_system::{Capability, FileSystem};
use crate::sys::{confine, fanotify};

enum Group {
    Closed,
    Open(Arc<OwnedFd>),
    RefusedAt(Instant),
}

/// The fanotify group of this process. It has a mark only while it is locked.
static GROUP: Mutex<Group> = Mutex::new(Group::Closed);

/// Runs `work`, which must not block, while other opens of the file wait. For a file that
/// [must not be delayed](may_delay), it just runs `work`. Returns `None` if fanotify is unavailable.
pub(super) fn with_opens_delayed<T>(file: BorrowedFd<'_>, work: impl FnOnce() -> T) -> Option<T> {
    if !may_delay(file) {
        return Some(work());
    }
    let mut state = lock_group();
    match *state {
        Group::Open(_) => {}
        Group::RefusedAt(time) if time.elapsed() < RETRY_INTERVAL => {}
        _ => *state = start_group().map_or_else(|| Group::RefusedAt(Instant::now()), Group::Open),
    }
    match &*state {
        Group::Open(group) if fanotify::block_opens(group.as_fd(), file).is_ok() => {
            let result = work();
            // A mark that stays is removed with the group, at the next `open`.
            let _ = fanotify::stop_blocking_opens(group.as_fd(), file);
            Some(result)
        }
        _ => None,
    }
}

/// Readers wait too, so the system's files are left out: if this process were stopped with a mark on the C library, no
/// program could start. So are file systems on which marking a file can wait for a server.
fn may_delay(file: BorrowedFd<'_>) -> bool {
    fstat(file).is_ok_and(|stat| stat.st_uid != 0 || stat.st_mode & (libc::S_IWGRP | libc::S_IWOTH) != 0)
        && FileSystem::of_file(file).has(Capability::WatchedFiles)
}

fn lock_group() -> MutexGuard<'static, Group> {
    GROUP.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread that creates a group, and closes it at its first event or at the end of its lifetime.
fn start_group() -> Option<Arc<OwnedFd>> {
    let (sender, created) = mpsc::channel();
    let serve = move || {
        let group = match create_group() {
            Ok(group) => Arc::new(group),
            Err(error) => return tracing::debug!(%error, "cannot delay opens with fanotify"),
        };
        drop(sender.send(Arc::clone(&group)));
        // After an error the group is merely closed early.
        let _ = poll(&mut [PollFd::new(&*group, PollFlags::IN)], Some(&GROUP_LIFETIME));
        *lock_group() = Group::Closed;
    };
    thread::Builder::new().name("open delay".into()).spawn(serve).ok()?;
    created.recv().ok()
}

/// Creates a group under a user ID of this process's own, so that no user can exhaust its `fs.fanotify.max_user_groups`.
/// The calling thread may have inherited a user's effective ID, and keeps the new one.
fn create_group() -> io::Result<OwnedFd> {
    let mut sets = capabilities(None)?;
    sets.effective = sets.permitted;
    set_capabilities(None, sets)?;
    set_thread_res_uid(None, Uid::from_raw(QUOTA_UID_BASE + std::process::id()), None)?;
    // The change of ID has reset the dumpable flag, and may have cleared the effective capabilities.
    confine::set_not_dumpable()?;
    set_capabilities(None, sets)?;
    Ok(fanotify::create_group()?)
}

/// The start of a range of user IDs that systemd, the distributions and the file cache leave unused.
const QUOTA_UID_BASE: u32 = 0xf000_0000;

/// An idle process keeps no group or thread beyond this time.
const GROUP_LIFETIME: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
