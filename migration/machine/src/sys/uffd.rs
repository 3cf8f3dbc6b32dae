//! userfaultfd(2): serving missing pages and tracking writes (admin-guide/mm/userfaultfd.rst).

use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use super::{Errno, check, check_new_fd, kernel};

/// The purpose of a userfaultfd, which determines the features to enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UffdUse {
    /// The userfaultfd only tracks which pages are written.
    TrackWrites,
    /// Tracking writes and serving missing pages, with an event for each fork.
    ServePages,
}

/// The faults for which a range is registered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u64)]
pub enum RegisterMode {
    /// Missing-page faults.
    Missing = MODE_MISSING,
    /// Write tracking.
    WriteProtect = MODE_WP,
    /// Missing-page faults and write tracking.
    MissingAndWrites = MODE_WP | MODE_MISSING,
}

/// An event read from a userfaultfd.
#[derive(Debug)]
pub enum Event {
    /// A task is blocked on a missing page.
    MissingPage {
        /// Address of the page.
        address: u64,
        /// The task's thread ID in its own PID namespace, not in the reader's.
        tid: u32,
    },
    /// A task is blocked on a write to the write-protected page at this address.
    WriteFault(u64),
    /// The process has forked. This descriptor is the child's userfaultfd.
    Fork(RawFd),
    /// Any other event.
    Other(u8),
}

/// Opens a userfaultfd for this process's own memory.
///
/// # Errors
/// Returns the errno of `userfaultfd`: EPERM for non-root users, unless `flags` contains [`USER_MODE_ONLY`].
pub fn open(flags: i32) -> Result<OwnedFd, Errno> {
    // SAFETY: no memory is passed.
    check_new_fd(unsafe { libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC | flags) })
}

/// Maps unpopulated anonymous memory, for tests. It stays mapped until the process exits.
///
/// # Panics
/// Panics if `mmap` fails.
#[must_use]
pub fn map_unpopulated(bytes: usize) -> &'static mut [u8] {
    let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
    // SAFETY: a new mapping at an address of the kernel's choice touches no other memory.
    let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, flags, -1, 0) };
    assert_ne!(start, libc::MAP_FAILED);
    // SAFETY: the mapping has this size and is never unmapped, and no other reference to it exists.
    unsafe { std::slice::from_raw_parts_mut(start.cast(), bytes) }
}

/// Enables the features that `purpose` needs (`UFFDIO_API`). This must be the first call on a new descriptor.
///
/// # Errors
/// Returns the errno of the ioctl: EINVAL if the kernel lacks a feature.
pub fn enable_features(fd: BorrowedFd<'_>, purpose: UffdUse) -> Result<(), Errno> {
    let serving = if purpose == UffdUse::ServePages { FEATURE_FORK | FEATURE_THREAD_ID } else { 0 };
    let tracking = if kernel::has_async_write_tracking() { FEATURE_WP_ASYNC } else { 0 };
    request_features(fd, FEATURE_WP | serving | tracking)
}

pub(super) fn request_features(fd: BorrowedFd<'_>, features: u64) -> Result<(), Errno> {
    ioctl(fd, UFFDIO_API, &mut [API_VERSION, features, 0])
}

/// Registers an address range with a userfaultfd. The range must consist of whole VMAs.
///
/// # Errors
/// Returns the errno of the ioctl: EINVAL for special mappings (`[vdso]`, `[vvar]`, `[vsyscall]`).
pub fn register(fd: BorrowedFd<'_>, start: u64, len: u64, mode: RegisterMode) -> Result<(), Errno> {
    ioctl(fd, UFFDIO_REGISTER, &mut [start, len, mode as u64, 0])
}

/// Unregisters an address range from a userfaultfd.
///
/// # Errors
/// Returns the errno of the ioctl.
pub fn unregister(fd: BorrowedFd<'_>, start: u64, len: u64) -> Result<(), Errno> {
    ioctl(fd, UFFDIO_UNREGISTER, &mut [start, len])
}

/// Copies pages into a missing range and wakes the tasks that wait for them. With `clean` the pages stay
/// write-protected, so that a later scan can distinguish them from pages that the program has written.
///
/// # Errors
/// Returns the errno of the ioctl: EEXIST if a page is already present, ENOENT if the range is no longer mapped, EAGAIN
/// while a fork [event](next_event) is unread.
pub fn copy_pages(fd: BorrowedFd<'_>, addr: u64, data: &[u8], clean: bool) -> Result<(), Errno> {
    let mut done = 0;
    while done < data.len() {
        let rest = &data[done..];
        let mut arg = UffdioCopy {
            dst: addr + done as u64,
            src: rest.as_ptr() as u64,
            len: rest.len() as u64,
            mode: if clean { COPY_MODE_WP } else { 0 },
            copied: 0,
        };
        match ioctl(fd, UFFDIO_COPY, &mut arg) {
            Ok(()) => return Ok(()),
            Err(Errno(libc::EAGAIN)) if arg.copied > 0 => done += usize::try_from(arg.copied).unwrap_or(0),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Copies write-protected pages into one mapping up to the first page that is present, and wakes the tasks that wait
/// for them. Returns the number of bytes copied.
///
/// # Errors
/// Returns the errno of the ioctl if nothing was copied, as for [`copy_pages`]. ENOENT also means that the range is not
/// within one mapping.
pub fn copy_clean_run(fd: BorrowedFd<'_>, addr: u64, data: &[u8]) -> Result<usize, Errno> {
    let (src, len) = (data.as_ptr() as u64, data.len() as u64);
    let mut arg = UffdioCopy { dst: addr, src, len, mode: COPY_MODE_WP, copied: 0 };
    match ioctl(fd, UFFDIO_COPY, &mut arg) {
        Ok(()) => Ok(data.len()),
        Err(errno) => usize::try_from(arg.copied).ok().filter(|copied| *copied > 0).ok_or(errno),
    }
}

/// Write-protects pages of one mapping, or removes the protection and wakes blocked writers.
///
/// # Errors
/// Returns the errno of the ioctl: ENOENT if the range is not within one registered mapping.
pub fn write_protect(fd: BorrowedFd<'_>, start: u64, len: u64, protected: bool) -> Result<(), Errno> {
    ioctl(fd, UFFDIO_WRITEPROTECT, &mut [start, len, u64::from(protected)])
}

/// Wakes the tasks that are blocked on a range whose pages are now present.
///
/// # Errors
/// Returns the errno of the ioctl.
pub fn wake(fd: BorrowedFd<'_>, start: u64, len: u64) -> Result<(), Errno> {
    ioctl(fd, UFFDIO_WAKE, &mut [start, len])
}

/// Reads the next event, or returns `None` if none is pending. The descriptor must be non-blocking.
///
/// # Errors
/// Returns the errno of `read`.
pub fn next_event(fd: BorrowedFd<'_>) -> Result<Option<Event>, Errno> {
    let mut message = [0u64; 4];
    let size = mem::size_of_val(&message);
    // SAFETY: the kernel writes one 32-byte message to the local.
    match check(unsafe { libc::read(fd.as_raw_fd(), message.as_mut_ptr().cast(), size) }) {
        Err(Errno(libc::EAGAIN)) => return Ok(None),
        Err(error) => return Err(error),
        Ok(_) => {}
    }
    let [kind, ..] = message[0].to_ne_bytes();
    Ok(Some(match kind {
        EVENT_PAGEFAULT if message[1] & PAGEFAULT_FLAG_WP != 0 => Event::WriteFault(message[2]),
        EVENT_PAGEFAULT => Event::MissingPage {
            address: message[2],
            tid: u32::try_from(message[3] & 0xffff_ffff).unwrap_or(0),
        },
        EVENT_FORK => Event::Fork(RawFd::try_from(message[1] & 0xffff_ffff).unwrap_or(-1)),
        other => Event::Other(other),
    }))
}

/// Takes ownership of the descriptor in a fork event.
pub fn own_fork_event_fd(raw: RawFd) -> OwnedFd {
    // SAFETY: the number comes from a fork event, by which the kernel has just installed it in this process.
    unsafe { OwnedFd::from_raw_fd(raw) }
}

#[repr(C)]
struct UffdioCopy {
    dst: u64,
    src: u64,
    len: u64,
    mode: u64,
    copied: i64,
}

fn ioctl<T>(fd: BorrowedFd<'_>, op: u64, arg: &mut T) -> Result<(), Errno> {
    // SAFETY: each caller passes a live local of the size that `op` encodes.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), op, std::ptr::from_mut(arg)) }).map(drop)
}

/// `UFFD_USER_MODE_ONLY`: the userfaultfd handles only faults of user-mode code, so unprivileged users may open it.
pub const USER_MODE_ONLY: i32 = 1;

/// The userfaultfd feature for write protection: `UFFD_FEATURE_PAGEFAULT_FLAG_WP`.
const FEATURE_WP: u64 = 1;
/// The userfaultfd feature that reports each fork: `UFFD_FEATURE_EVENT_FORK`.
const FEATURE_FORK: u64 = 1 << 1;
/// The userfaultfd feature that names the faulting thread: `UFFD_FEATURE_THREAD_ID`.
const FEATURE_THREAD_ID: u64 = 1 << 8;
/// The features that track writes without blocking the writer: `UFFD_FEATURE_WP_UNPOPULATED | UFFD_FEATURE_WP_ASYNC`.
pub(super) const FEATURE_WP_ASYNC: u64 = 1 << 13 | 1 << 15;

const API_VERSION: u64 = 0xaa;
const UFFDIO_API: u64 = 0xc018_aa3f;
const UFFDIO_REGISTER: u64 = 0xc020_aa00;
const UFFDIO_UNREGISTER: u64 = 0x8010_aa01;
const UFFDIO_WAKE: u64 = 0x8010_aa02;
const UFFDIO_COPY: u64 = 0xc028_aa03;
const UFFDIO_WRITEPROTECT: u64 = 0xc018_aa06;
const MODE_MISSING: u64 = 1;
const MODE_WP: u64 = 2;
const COPY_MODE_WP: u64 = 2;
const EVENT_PAGEFAULT: u8 = 0x12;
/// Marks a fault as a write to a write-protected page: `UFFD_PAGEFAULT_FLAG_WP`.
const PAGEFAULT_FLAG_WP: u64 = 1 << 1;
const EVENT_FORK: u8 = 0x13;
