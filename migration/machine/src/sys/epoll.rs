//! Modifies the interest list of another process's epoll(7) instance.

use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::thread;

use super::{Errno, check};

/// Adds a file to an epoll instance with the given events and data, or removes it if `entry` is `None`, as if it were
/// open as descriptor `number`.
///
/// The kernel identifies an entry by file and descriptor number, so the call is made by a thread with a private
/// descriptor table.
///
/// # Errors
/// The errno of the failing system call.
pub fn edit_entry_for_fd_number(
    epoll: BorrowedFd<'_>,
    file: BorrowedFd<'_>,
    number: RawFd,
    entry: Option<(u32, u64)>,
) -> Result<(), Errno> {
    let (mut epoll, file) = (epoll.as_raw_fd(), file.as_raw_fd());
    let operation = if entry.is_some() { libc::EPOLL_CTL_ADD } else { libc::EPOLL_CTL_DEL };
    let (events, data) = entry.unwrap_or_default();
    let in_private_table = move || {
        // SAFETY: no memory is passed, and this thread owns no descriptor and shares none from here on.
        check(unsafe { libc::unshare(libc::CLONE_FILES) })?;
        let mut event = libc::epoll_event { events, u64: data };
        // SAFETY: only this thread's table is changed, and the kernel reads the live local.
        unsafe {
            if epoll == number {
                epoll = libc::dup(epoll);
            }
            let done = check(libc::dup2(file, number))
                .and_then(|_| check(libc::epoll_ctl(epoll, operation, number, &raw mut event)));
            // Close them explicitly, because `join` can return before the kernel closes an exiting thread's
            // descriptors.
            libc::syscall(libc::SYS_close_range, 0, u32::MAX, 0);
            done.map(drop)
        }
    };
    thread::Builder::new().spawn(in_private_table)?.join().unwrap_or(Err(Errno(libc::EIO)))
}
