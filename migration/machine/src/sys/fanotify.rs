//! Delays other processes' opens of a file until they are allowed, using fanotify(7) permission events.

use std::fs::File;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::ptr;

use super::{Errno, check, check_new_fd};
use crate::pid::LocalPid;

pub mod directories;

/// A blocked attempt to open a watched file.
#[derive(Debug)]
pub struct BlockedOpen {
    /// PID of the opening process, or 0 if it is not visible in this PID namespace.
    pub pid: LocalPid,
    /// The file being opened. Its descriptor must stay open until the response is sent.
    pub file: File,
}

/// Creates a fanotify group. Closing it lets all blocked opens proceed.
///
/// # Errors
/// The errno of fanotify_init(2); EPERM if this process is not root in the initial user namespace.
pub fn create_group() -> Result<OwnedFd, Errno> {
    // The kernel allows an open that does not fit into a limited queue. Each event has a blocked thread, which bounds them.
    let flags = libc::FAN_CLASS_CONTENT | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_UNLIMITED_QUEUE;
    // SAFETY: no memory is passed.
    check_new_fd(unsafe { libc::fanotify_init(flags, EVENT_OPEN_FLAGS.unsigned_abs()) })
}

/// Makes every future open of this file block until it is allowed, including opens by this process.
///
/// # Errors
/// The errno of fanotify_mark(2).
pub fn block_opens(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
    change_mark(group, libc::FAN_MARK_ADD, file)
}

/// Stops blocking the opens of a file that was passed to [`block_opens`].
///
/// # Errors
/// The errno of fanotify_mark(2); ENOENT if the file is not watched.
pub fn stop_blocking_opens(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
    change_mark(group, libc::FAN_MARK_REMOVE, file)
}

fn change_mark(group: BorrowedFd<'_>, action: u32, file: BorrowedFd<'_>) -> Result<(), Errno> {
    let (group, file) = (group.as_raw_fd(), file.as_raw_fd());
    // SAFETY: without a path the kernel reads no memory.
    check(unsafe { libc::fanotify_mark(group, action, libc::FAN_OPEN_PERM, file, ptr::null()) }).map(drop)
}

/// Returns the next blocked open, or `None` if there is none.
///
/// # Errors
/// The errno of read(2).
pub fn next_blocked_open(group: BorrowedFd<'_>) -> Result<Option<BlockedOpen>, Errno> {
    // SAFETY: the structure is plain data.
    let mut event: libc::fanotify_event_metadata = unsafe { mem::zeroed() };
    let size = mem::size_of_val(&event);
    // SAFETY: the kernel writes at most `size` bytes, one event, to the local.
    match check(unsafe { libc::read(group.as_raw_fd(), (&raw mut event).cast(), size) }) {
        Ok(_) if event.fd >= 0 => {}
        Ok(_) | Err(Errno(libc::EAGAIN)) => return Ok(None),
        Err(errno) => return Err(errno),
    }
    // SAFETY: the kernel has just installed this descriptor for this process.
    let file = unsafe { File::from_raw_fd(event.fd) };
    Ok(Some(BlockedOpen { pid: LocalPid::new(event.pid.unsigned_abs()), file }))
}

/// Allows a blocked open to proceed.
///
/// # Errors
/// The errno of write(2).
pub fn allow_open(group: BorrowedFd<'_>, request: &BlockedOpen) -> Result<(), Errno> {
    respond(group, request, libc::FAN_ALLOW)
}

/// Makes a blocked open fail with EPERM.
///
/// # Errors
/// The errno of write(2).
pub fn deny_open(group: BorrowedFd<'_>, request: &BlockedOpen) -> Result<(), Errno> {
    respond(group, request, libc::FAN_DENY)
}

fn respond(group: BorrowedFd<'_>, request: &BlockedOpen, response: u32) -> Result<(), Errno> {
    let response = libc::fanotify_response { fd: request.file.as_raw_fd(), response };
    let size = mem::size_of_val(&response);
    // SAFETY: the kernel reads the local, of this size.
    check(unsafe { libc::write(group.as_raw_fd(), (&raw const response).cast(), size) }).map(drop)
}

/// The flags with which the kernel opens the file descriptors that it passes in events.
const EVENT_OPEN_FLAGS: i32 = libc::O_RDONLY | libc::O_CLOEXEC;

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::thread;

    use super::*;

    #[test]
    #[ignore = "needs root and fanotify"]
    fn opening_a_watched_file_blocks_until_allowed() {
        let group = create_group().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        block_opens(group.as_fd(), file.as_file().as_fd()).unwrap();
        assert!(next_blocked_open(group.as_fd()).unwrap().is_none());
        let path = file.path().to_owned();
        let reader = thread::spawn(move || File::open(path).is_ok());
        let request = loop {
            if let Some(request) = next_blocked_open(group.as_fd()).unwrap() {
                break request;
            }
            thread::yield_now();
        };
        assert_eq!((request.pid.get(), reader.is_finished()), (std::process::id(), false));
        allow_open(group.as_fd(), &request).unwrap();
        assert!(reader.join().unwrap());
    }
}
