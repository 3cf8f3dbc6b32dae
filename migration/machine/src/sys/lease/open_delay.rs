//! Delays the opens of a file while it has a brief lease, on which a writer with `O_NONBLOCK` would fail with EAGAIN.
//!
//! The kernel counts a writer, then waits for fanotify's permission, and only then looks for leases. A writer of a marked
//! file therefore either prevents the lease, or waits until the lease is gone.
//!
//! The events are never read, because that opens the file and denies the `open` if it fails. A thread closes the group
//! instead, which allows them all. The caller cannot do that: it takes milliseconds, and an event can follow the removal of its mark.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::fstat;
use rustix::process::Uid;
use rustix::thread::{capabilities, set_capabilities, set_thread_res_uid};

use crate::file_system::{Capability, FileSystem};
use crate::procfs;
use crate::sys::{confine, fanotify};

enum Group {
    Closed,
    Open(Arc<OwnedFd>),
    RefusedAt(Instant),
}

/// The fanotify group of this process. It has a mark only while it is locked.
static GROUP: Mutex<Group> = Mutex::new(Group::Closed);

static PROTECTS_ROOTS_WRITERS: AtomicBool = AtomicBool::new(false);

/// Makes this process also delay the opens of files that only root can write, because it serves a program of root, whose
/// working files are among them.
pub fn protect_roots_writers() {
    PROTECTS_ROOTS_WRITERS.store(true, Ordering::Relaxed);
}

/// Runs `work`, which must not block, while other opens of the file wait. Returns `None` if they cannot be delayed.
///
/// Readers wait too, so it just runs `work` for the system's files. It does the same on file systems on which marking a
/// file can wait for a server.
pub(super) fn with_opens_delayed<T>(file: BorrowedFd<'_>, work: impl FnOnce() -> T) -> Option<T> {
    let is_roots = only_root_writes(file);
    if is_roots && !PROTECTS_ROOTS_WRITERS.load(Ordering::Relaxed)
        || !FileSystem::of_file(file).has(Capability::WatchedFiles)
    {
        return Some(work());
    }
    if is_roots && fs::read_link(procfs::fd_path(&file)).map_or(true, |path| is_vital(&path)) {
        return None;
    }
    let mut state = GROUP.lock();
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

fn only_root_writes(file: BorrowedFd<'_>) -> bool {
    fstat(file).map_or(true, |stat| stat.st_uid == 0 && stat.st_mode & (libc::S_IWGRP | libc::S_IWOTH) == 0)
}

/// If this process were stopped with a mark on such a file, no program could start, or no user could log in.
fn is_vital(path: &Path) -> bool {
    path.starts_with("/etc")
        || path.parent().is_none_or(|parent| parent.ends_with("bin") || parent.ends_with("sbin"))
        || path.file_name().is_none_or(|name| name.to_string_lossy().split('.').any(|part| part == "so"))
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
        *GROUP.lock() = Group::Closed;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn libraries_programs_and_settings_are_vital() {
        let is_vital = |path: &str| is_vital(path.as_ref());
        assert_eq!(
            ["/lib/libc.so.6", "/lib64/ld-2.28.so", "/usr/bin/dash", "/etc/pam.d/su"].map(is_vital),
            [true; 4]
        );
        assert_eq!(["/usr/include/stdio.h", "/build/list.sorted"].map(is_vital), [false; 2]);
    }
}
