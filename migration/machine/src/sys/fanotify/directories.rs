//! Reports which processes open, change, create and remove the entries of directories. No process waits for these events.

use std::ffi::{CStr, OsStr, OsString};
use std::mem::{offset_of, size_of};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::{iter, ptr};

use libc::{fanotify_event_info_fid, fanotify_event_metadata};

use crate::sys::{Errno, check, check_new_fd};

/// A fanotify group for directories of one file system. It is readable while events are queued.
#[derive(Debug)]
pub struct DirectoryWatcher {
    group: OwnedFd,
    interest: Interest,
}

/// The events that a group reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Opening a file, closing a written one, and adding or removing a name.
    Names,
    /// Each write, and each change of a size, a mode or another attribute. The kernel merges those that are still queued.
    Modifications,
}

/// Identifies a directory in events: the type and the bytes of its `struct file_handle`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DirectoryHandle(Box<[u8]>);

/// One or more things that a process has done to one name.
#[derive(Debug)]
pub struct DirectoryEvent {
    /// The process, which may have exited. 0 if it is not visible in this PID namespace.
    pub pid: u32,
    /// The watched directory.
    pub directory: DirectoryHandle,
    /// The name in that directory, or `None` for the directory itself.
    pub name: Option<OsString>,
    mask: u64,
}

/// The kernel's queue was full, and events have been lost.
#[derive(Clone, Copy, Debug)]
pub struct Overflow;

impl DirectoryWatcher {
    /// Creates a group that watches nothing.
    ///
    /// # Errors
    /// The errno of fanotify_init(2).
    pub fn new(interest: Interest) -> Result<DirectoryWatcher, Errno> {
        // The caller limits the marks. Otherwise they would count against those of root's other programs.
        let flags =
            libc::FAN_REPORT_DFID_NAME | libc::FAN_UNLIMITED_MARKS | libc::FAN_CLOEXEC | libc::FAN_NONBLOCK;
        // SAFETY: no memory is passed.
        check_new_fd(unsafe { libc::fanotify_init(flags, 0) })
            .map(|group| DirectoryWatcher { group, interest })
    }

    /// Watches a directory that is open for reading.
    ///
    /// # Errors
    /// The errno of name_to_handle_at(2) or fanotify_mark(2), as for a file system without file handles.
    pub fn watch(&self, directory: BorrowedFd<'_>) -> Result<DirectoryHandle, Errno> {
        // Before Linux 6.5 the flag is unknown, and fanotify needs the ordinary kind of handle.
        let handle = DirectoryHandle::of(directory, libc::AT_HANDLE_FID)
            .or_else(|_| DirectoryHandle::of(directory, 0))?;
        let events = match self.interest {
            Interest::Names => libc::FAN_OPEN | libc::FAN_CLOSE_WRITE | ADDED | REMOVED,
            Interest::Modifications => MODIFIED,
        };
        let mask = events | libc::FAN_ONDIR | libc::FAN_EVENT_ON_CHILD;
        self.change_marks(libc::FAN_MARK_ADD, mask, directory.as_raw_fd()).map(|()| handle)
    }

    /// Stops watching all directories.
    ///
    /// # Errors
    /// The errno of fanotify_mark(2).
    pub fn clear(&self) -> Result<(), Errno> {
        self.change_marks(libc::FAN_MARK_FLUSH, 0, libc::AT_FDCWD)
    }

    fn change_marks(&self, action: u32, mask: u64, fd: i32) -> Result<(), Errno> {
        // SAFETY: without a path the kernel reads no memory.
        check(unsafe { libc::fanotify_mark(self.group.as_raw_fd(), action, mask, fd, ptr::null()) }).map(drop)
    }

    /// Returns the number of events in the queue.
    ///
    /// # Errors
    /// The errno of ioctl(2).
    pub fn queued_count(&self) -> Result<u64, Errno> {
        // The kernel counts only the fixed part of each.
        Ok(rustix::io::ioctl_fionread(&self.group)? / size_of::<fanotify_event_metadata>() as u64)
    }

    /// Returns the oldest events, and none only if the queue is empty.
    ///
    /// # Errors
    /// The errno of read(2).
    pub fn read(&self) -> Result<Vec<Result<DirectoryEvent, Overflow>>, Errno> {
        let mut buffer = [0; 4096];
        let mut rest = match rustix::io::read(&self.group, &mut buffer) {
            Err(rustix::io::Errno::AGAIN) => &[][..],
            length => &buffer[..length?],
        };
        let next = || {
            let event = rest.split_off(..u32::from_ne_bytes(field(rest, 0)?) as usize)?;
            Some(DirectoryEvent::parse(event).ok_or(Overflow))
        };
        Ok(iter::from_fn(next).collect())
    }
}

impl AsFd for DirectoryWatcher {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.group.as_fd()
    }
}

impl DirectoryHandle {
    fn of(directory: BorrowedFd<'_>, flags: i32) -> Result<DirectoryHandle, Errno> {
        #[repr(C, align(4))]
        struct Buffer([u8; size_of::<libc::file_handle>() + libc::MAX_HANDLE_SZ as usize]);
        let (mut buffer, mut mount) = (Buffer([0; _]), 0);
        buffer.0[..4].copy_from_slice(&libc::MAX_HANDLE_SZ.to_ne_bytes());
        let (fd, flags) = (directory.as_raw_fd(), flags | libc::AT_EMPTY_PATH);
        // SAFETY: the kernel writes the mount's ID to its local, and a handle of at most the size that the buffer states.
        check(unsafe {
            libc::name_to_handle_at(fd, c"".as_ptr(), (&raw mut buffer).cast(), &raw mut mount, flags)
        })?;
        DirectoryHandle::parse(&buffer.0).map(|(handle, _)| handle).ok_or(Errno(libc::EOVERFLOW))
    }

    /// Splits a `struct file_handle` from the bytes that follow it.
    fn parse(bytes: &[u8]) -> Option<(DirectoryHandle, &[u8])> {
        let length = size_of::<libc::file_handle>() + u32::from_ne_bytes(field(bytes, 0)?) as usize;
        let (handle, rest) = bytes.split_at_checked(length)?;
        Some((DirectoryHandle(handle[offset_of!(libc::file_handle, handle_type)..].into()), rest))
    }
}

impl DirectoryEvent {
    /// Returns `None` for the report of an overflow, which has no directory.
    fn parse(event: &[u8]) -> Option<DirectoryEvent> {
        let handle_at = size_of::<fanotify_event_metadata>() + offset_of!(fanotify_event_info_fid, handle);
        let (directory, rest) = DirectoryHandle::parse(event.get(handle_at..)?)?;
        let name = CStr::from_bytes_until_nul(rest).ok().filter(|name| *name != c".");
        Some(DirectoryEvent {
            pid: u32::from_ne_bytes(field(event, offset_of!(fanotify_event_metadata, pid))?),
            directory,
            name: name.map(|name| OsStr::from_bytes(name.to_bytes()).to_owned()),
            mask: u64::from_ne_bytes(field(event, offset_of!(fanotify_event_metadata, mask))?),
        })
    }

    /// Returns whether the name was created, or a file was renamed to it.
    #[must_use]
    pub fn is_added(&self) -> bool {
        self.mask & ADDED != 0
    }

    /// Returns whether a file was renamed to the name.
    #[must_use]
    pub fn is_moved_in(&self) -> bool {
        self.mask & libc::FAN_MOVED_TO != 0
    }

    /// Returns whether the name was deleted or renamed.
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.mask & REMOVED != 0
    }

    /// Returns whether the file was opened.
    #[must_use]
    pub fn is_opened(&self) -> bool {
        self.mask & libc::FAN_OPEN != 0
    }

    /// Returns whether the file was modified, or closed after it had been open for writing.
    #[must_use]
    pub fn is_changed(&self) -> bool {
        self.mask & (MODIFIED | libc::FAN_CLOSE_WRITE) != 0
    }

    /// Returns whether the file is a directory.
    #[must_use]
    pub fn is_directory(&self) -> bool {
        self.mask & libc::FAN_ONDIR != 0
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

const MODIFIED: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB;
const ADDED: u64 = libc::FAN_CREATE | libc::FAN_MOVED_TO;
const REMOVED: u64 = libc::FAN_DELETE | libc::FAN_MOVED_FROM | libc::FAN_DELETE_SELF;
