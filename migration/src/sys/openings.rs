//! Whoever opens a file waits until it is allowed to: fanotify(7) with permission events.

use std::fs::File;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;

use super::{Errno, check};

/// Somebody who waits for a file that is watched.
#[derive(Debug)]
pub struct Opening {
    /// The process; 0 if it is not to be seen from here.
    pub pid: u32,
    /// The file. It must stay open until the answer.
    file: File,
}

impl Opening {
    /// The file that the process opens.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.file
    }
}

/// A group of watched files. When it is closed, all who wait go on.
///
/// # Errors
/// The kernel's; EPERM where this process is not root of the machine.
pub fn group() -> Result<OwnedFd, Errno> {
    let flags = libc::FAN_CLASS_CONTENT | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
    // SAFETY: no memory is passed.
    let group = check(i64::from(unsafe { libc::fanotify_init(flags, EVENT_FILES.unsigned_abs()) }))?;
    let group = RawFd::try_from(group).map_err(|_| Errno(libc::EBADF))?;
    // SAFETY: the kernel has just returned this descriptor and nobody else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(group) })
}

/// Has whoever opens this file wait from now on, this process, too.
///
/// # Errors
/// The kernel's.
pub fn watch(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
    mark(group, libc::FAN_MARK_ADD, file)
}

/// Undoes [`watch`].
///
/// # Errors
/// The kernel's; ENOENT if the file is not watched.
pub fn unwatch(group: BorrowedFd<'_>, file: BorrowedFd<'_>) -> Result<(), Errno> {
    mark(group, libc::FAN_MARK_REMOVE, file)
}

fn mark(group: BorrowedFd<'_>, action: u32, file: BorrowedFd<'_>) -> Result<(), Errno> {
    let (group, file) = (group.as_raw_fd(), file.as_raw_fd());
    // SAFETY: without a path the kernel reads no memory.
    let marked = unsafe { libc::fanotify_mark(group, action, libc::FAN_OPEN_PERM, file, ptr::null()) };
    check(i64::from(marked)).map(drop)
}

/// The next one who waits, or `None` when nobody does.
///
/// # Errors
/// The kernel's.
pub fn next(group: BorrowedFd<'_>) -> Result<Option<Opening>, Errno> {
    // SAFETY: the structure is plain data.
    let mut event: libc::fanotify_event_metadata = unsafe { mem::zeroed() };
    let size = mem::size_of_val(&event);
    // SAFETY: the kernel writes no more than so many bytes to the local, which is one event.
    let got = unsafe { libc::read(group.as_raw_fd(), (&raw mut event).cast(), size) };
    match check(got as i64) {
        Ok(_) if event.fd >= 0 => {}
        Ok(_) | Err(Errno(libc::EAGAIN)) => return Ok(None),
        Err(errno) => return Err(errno),
    }
    // SAFETY: the kernel has just installed this descriptor for this process.
    let file = unsafe { File::from_raw_fd(event.fd) };
    Ok(Some(Opening { pid: event.pid.unsigned_abs(), file }))
}

/// Lets somebody have the file.
///
/// # Errors
/// The kernel's.
pub fn allow(group: BorrowedFd<'_>, opening: &Opening) -> Result<(), Errno> {
    let response = libc::fanotify_response { fd: opening.file.as_raw_fd(), response: libc::FAN_ALLOW };
    // SAFETY: the kernel reads the local, of this size.
    let written =
        unsafe { libc::write(group.as_raw_fd(), (&raw const response).cast(), mem::size_of_val(&response)) };
    check(written as i64).map(drop)
}

/// How the kernel opens the files of events for this process.
const EVENT_FILES: i32 = libc::O_RDONLY | libc::O_CLOEXEC;

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::thread;

    use super::*;

    #[test]
    fn whoever_opens_a_watched_file_waits() {
        let Ok(group) = group() else { return println!("this needs root of the machine") };
        let file = tempfile::NamedTempFile::new().unwrap();
        watch(group.as_fd(), file.as_file().as_fd()).unwrap();
        assert!(next(group.as_fd()).unwrap().is_none());
        let path = file.path().to_owned();
        let reader = thread::spawn(move || File::open(path).is_ok());
        let opening = loop {
            if let Some(opening) = next(group.as_fd()).unwrap() {
                break opening;
            }
            thread::yield_now();
        };
        assert_eq!((opening.pid, reader.is_finished()), (std::process::id(), false));
        allow(group.as_fd(), &opening).unwrap();
        assert!(reader.join().unwrap());
    }
}
