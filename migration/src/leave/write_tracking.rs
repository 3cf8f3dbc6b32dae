//! Sets up write tracking in a program at home, for the pre-copy rounds before the final freeze.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd, RawFd};

use machine::pid::LocalPid;
use machine::sys::{Errno, fds, kernel, pidfd, uffd};

use crate::leave::freeze::FrozenProcess;
use crate::process::call_site::RecoveryArea;
use crate::process::memory::{open_memory, read_words, write_words};
use crate::process::remote::Injector;
use crate::process::scratch;
use crate::process::tracee::{TraceError, Waiter};
use crate::travel::uffd_events::UffdEvents;

/// Opens a userfaultfd in a briefly frozen program. It tracks writes until it is closed, and leaves no trace in the
/// program. Returns `None` if the kernel or the program's own seccomp filter refuses; all memory is then sent while the
/// program is frozen.
///
/// # Errors
/// Fails if the program dies.
pub fn start_write_tracking(
    frozen: &mut FrozenProcess,
    area: &RecoveryArea,
    waiter: &Waiter,
) -> Result<Option<UffdEvents>, TraceError> {
    let pid = frozen.pid;
    let opened = frozen.inject_in_leader(area, waiter, |remote| {
        if !kernel::has_async_write_tracking() {
            return open_uffd_by_device(remote, pid);
        }
        // It still tracks writes by the kernel.
        open_user_mode_uffd(remote, pid)
    })?;
    let enabled = opened.filter(|fd| uffd::enable_features(fd.as_fd(), uffd::UffdUse::TrackWrites).is_ok());
    Ok(enabled.and_then(|fd| UffdEvents::new(fd).ok()))
}

/// Opens a userfaultfd for a process's memory that handles only faults in user mode, and so needs no privileges. The
/// process briefly has a descriptor for it.
///
/// # Errors
/// Fails if the process dies.
pub fn open_user_mode_uffd(remote: &mut Injector<'_>, pid: LocalPid) -> Result<Option<OwnedFd>, TraceError> {
    let flags = libc::O_CLOEXEC | libc::O_NONBLOCK | uffd::USER_MODE_ONLY;
    inject_fd_call(remote, pid, libc::SYS_userfaultfd, [flags as u64, 0, 0])
}

/// Injects a call that returns a descriptor, and moves that descriptor from the program into this process.
fn inject_fd_call(
    remote: &mut Injector<'_>,
    pid: LocalPid,
    nr: i64,
    args: [u64; 3],
) -> Result<Option<OwnedFd>, TraceError> {
    let Ok(number) = remote.call(nr, args)? else { return Ok(None) };
    let fetched = duplicate_fd(pid, number);
    remote.call_checked("closing a descriptor", libc::SYS_close, [number])?;
    Ok(fetched.ok())
}

fn duplicate_fd(pid: LocalPid, number: u64) -> Result<OwnedFd, Errno> {
    pidfd::get_fd(pidfd::open(pid)?.as_fd(), RawFd::try_from(number).unwrap_or(-1))
}

/// Opens the userfaultfd through `/dev/userfaultfd` (Linux 6.1), whose descriptor is passed to the program temporarily.
/// Where writes are reported as faults, kernel-mode faults must be handled too, or a `read` into the program's memory
/// would fail; and only root may request that.
fn open_uffd_by_device(remote: &mut Injector<'_>, pid: LocalPid) -> Result<Option<OwnedFd>, TraceError> {
    let Ok(device) = File::options().read(true).write(true).open(USERFAULTFD_DEVICE) else { return Ok(None) };
    let Ok(memory) = open_memory(pid) else { return Ok(None) };
    let scratch_at = scratch::map(remote, &memory)?;
    let device_fd = pass_descriptor(remote, pid, (&memory, scratch_at), &device)?;
    let mut opened = None;
    if let Some(number) = device_fd {
        let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
        opened = inject_fd_call(remote, pid, libc::SYS_ioctl, [number, USERFAULTFD_IOC_NEW, flags])?;
        remote.call_checked("closing a descriptor", libc::SYS_close, [number])?;
    }
    scratch::unmap(remote, scratch_at)?;
    Ok(opened)
}

/// Passes a descriptor to the program over a socket pair created in it. Returns the descriptor's number in the program.
fn pass_descriptor(
    remote: &mut Injector<'_>,
    pid: LocalPid,
    (memory, scratch_at): (&File, u64),
    file: &File,
) -> Result<Option<u64>, TraceError> {
    let kind = (libc::SOCK_DGRAM | libc::SOCK_CLOEXEC) as u64;
    let pair = remote.call(libc::SYS_socketpair, [libc::AF_UNIX as u64, kind, 0, scratch_at])?;
    let Some([both]) = pair.ok().and_then(|_| read_words(memory, scratch_at).ok()) else { return Ok(None) };
    let (sending_fd, receiving_fd) = (both & 0xffff_ffff, both >> 32);
    let sent =
        duplicate_fd(pid, sending_fd).and_then(|socket| fds::send(socket.as_fd(), &[0], Some(file.as_fd())));
    // A `struct msghdr` for one data byte and one passed descriptor.
    let message = [0, 0, scratch_at + SCRATCH_IOVEC_OFFSET, 1, scratch_at + CMSG_OFFSET, CMSG_BYTES, 0];
    let vector = [scratch_at + SCRATCH_PAYLOAD_OFFSET, 1];
    let written = write_words(memory, scratch_at, &message)
        .and_then(|()| write_words(memory, scratch_at + SCRATCH_IOVEC_OFFSET, &vector));
    let mut number = None;
    if sent.is_ok() && written.is_ok() {
        let flags = (libc::MSG_CMSG_CLOEXEC | libc::MSG_DONTWAIT) as u64;
        let got = remote.call(libc::SYS_recvmsg, [receiving_fd, scratch_at, flags])?;
        // A program at its descriptor limit receives only the data byte.
        if got.is_ok()
            && let Ok([length]) = read_words(memory, scratch_at + MSG_CONTROLLEN_OFFSET)
            && let Ok([data]) = read_words(memory, scratch_at + CMSG_OFFSET + CMSG_HEADER_BYTES)
            && length > CMSG_HEADER_BYTES
        {
            number = Some(data & 0xffff_ffff);
        }
    }
    for socket in [sending_fd, receiving_fd] {
        remote.call_checked("closing a socket", libc::SYS_close, [socket])?;
    }
    Ok(number)
}

const USERFAULTFD_DEVICE: &str = "/dev/userfaultfd";
/// `USERFAULTFD_IOC_NEW`.
const USERFAULTFD_IOC_NEW: u64 = 0xaa00;

// Offsets in the scratch page: `msg_controllen` within the 56-byte `struct msghdr`, and the buffers that follow it.
const MSG_CONTROLLEN_OFFSET: u64 = 40;
const SCRATCH_IOVEC_OFFSET: u64 = 64;
const SCRATCH_PAYLOAD_OFFSET: u64 = 80;
const CMSG_OFFSET: u64 = 96;
/// `CMSG_SPACE` for one descriptor, and the size of the `cmsghdr` that precedes it.
const CMSG_BYTES: u64 = 24;
const CMSG_HEADER_BYTES: u64 = 16;
