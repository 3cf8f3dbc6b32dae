//! Leases on files (fcntl(2), F_SETLEASE): a process that opens the file for writing or truncates it blocks until a read
//! lease is released, and any process that opens it blocks for a write lease.

mod open_delay;

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::fs::fstat;
use rustix::process::geteuid;

pub use self::open_delay::protect_roots_writers;
use self::open_delay::with_opens_delayed;
use super::file_owner::F_SETSIG;
use super::{Errno, check, confine};

/// Takes a read lease, which ends when the file is closed. This process gets SIGIO when a writer arrives, and must
/// handle it.
///
/// # Errors
/// EAGAIN if the file is open for writing; other errors where leases are unsupported, as on network file systems.
pub fn take_read_lease(file: BorrowedFd<'_>) -> Result<(), Errno> {
    set_lease(file, libc::F_RDLCK)
}

/// Root lacks CAP_LEASE in most containers, but a file's owner needs none.
fn set_lease(file: BorrowedFd<'_>, kind: i32) -> Result<(), Errno> {
    // SAFETY: the command takes an integer and no pointer.
    let set = || check(unsafe { libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, kind) }).map(drop);
    // SAFETY: the call takes no pointer, and affects only this thread.
    let set_fsuid = |uid: u32| unsafe { libc::setfsuid(uid) }.cast_unsigned();
    match set() {
        Err(Errno(libc::EACCES)) if geteuid().is_root() => {
            let former = set_fsuid(fstat(file)?.st_uid);
            let result = set();
            set_fsuid(former);
            // The change of ID has reset the dumpable flag.
            confine::set_not_dumpable().and(result)
        }
        result => result,
    }
}

/// Returns whether any process has a file open or mapped for writing. The kernel reveals that only by refusing a lease,
/// so one is taken and released at once. A writer that arrives in between waits for that, even with `O_NONBLOCK`, unless
/// only root can write the file (but see [`protect_roots_writers`]) or fanotify is unavailable. The caller
/// need not handle SIGIO.
///
/// # Errors
/// Fails where leases are unsupported, or if this process may not take one.
pub fn has_writers(file: BorrowedFd<'_>) -> Result<bool, Errno> {
    with_opens_delayed(file, || probe(file)).unwrap_or_else(|| probe(file))
}

/// Like [`has_writers`], for an optimisation, which is not worth a writer's failure. Returns false if the file has
/// writers, or if that cannot be found out safely.
#[must_use]
pub fn is_known_unwritten(file: BorrowedFd<'_>) -> bool {
    with_opens_delayed(file, || probe(file)) == Some(Ok(false))
}

/// Takes a write lease, which ends when the file is closed. The caller need not handle SIGIO.
///
/// # Errors
/// EAGAIN if the file has another open file description; others as for [`has_writers`].
pub fn take_write_lease(file: BorrowedFd<'_>) -> Result<(), Errno> {
    take_without_sigio(file, libc::F_WRLCK)
}

fn take_without_sigio(file: BorrowedFd<'_>, kind: i32) -> Result<(), Errno> {
    // SIGURG is ignored by default, so a process that breaks the lease does not kill this one.
    // SAFETY: the command takes an integer and no pointer.
    let set_signal = |signal: i32| check(unsafe { libc::fcntl(file.as_raw_fd(), F_SETSIG, signal) });
    set_signal(libc::SIGURG)?;
    let taken = set_lease(file, kind);
    // Releasing a lease restores the default signal.
    if taken.is_err() {
        set_signal(0)?;
    }
    taken
}

fn probe(file: BorrowedFd<'_>) -> Result<bool, Errno> {
    match take_without_sigio(file, libc::F_RDLCK).map(|()| release(file)) {
        Ok(()) => Ok(false),
        Err(Errno(libc::EAGAIN)) => Ok(true),
        Err(errno) => Err(errno),
    }
}

/// Returns whether this is known to be the only open file description of its file, also among those that mappings hold. A
/// write lease is taken for an instant, so the caller must block SIGIO. That also resets `F_SETOWN` and `F_SETSIG`.
#[must_use]
pub fn is_only_open_file(file: BorrowedFd<'_>) -> bool {
    set_lease(file, libc::F_WRLCK).map(|()| release(file)).is_ok()
}

/// Releases the file lease, if there is one.
pub fn release(file: BorrowedFd<'_>) {
    let _ = set_lease(file, libc::F_UNLCK);
}

/// Returns whether the file lease is still held and no writer has started to break it.
#[must_use]
pub fn is_intact(file: BorrowedFd<'_>) -> bool {
    // SAFETY: the command takes no argument.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLEASE) == libc::F_RDLCK }
}
