//! Sets up write tracking in a program at home, for the pre-copy rounds before the final freeze.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use machine::pid::LocalPid;
use machine::sys::pidfd;
use machine::sys::{kernel, uffd};

use crate::leave::freeze::FrozenProcess;
use crate::process::call_site::RecoveryArea;
use crate::process::descriptors::pass_descriptor;
use crate::process::memory::open_memory;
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
    let fetched = pidfd::duplicate_fd(pid, number.try_into().unwrap_or(-1));
    remote.call_checked("closing a descriptor", libc::SYS_close, [number])?;
    Ok(fetched.ok())
}

/// Opens the userfaultfd through `/dev/userfaultfd` (Linux 6.1), whose descriptor is passed to the program temporarily.
/// Where writes are reported as faults, kernel-mode faults must be handled too, or a `read` into the program's memory
/// would fail; and only root may request that.
fn open_uffd_by_device(remote: &mut Injector<'_>, pid: LocalPid) -> Result<Option<OwnedFd>, TraceError> {
    let Ok(device) = File::options().read(true).write(true).open(USERFAULTFD_DEVICE) else { return Ok(None) };
    let Ok(memory) = open_memory(pid) else { return Ok(None) };
    let scratch_at = scratch::map(remote, &memory)?;
    let device_fd = pass_descriptor(remote, pid, (&memory, scratch_at), (device.as_fd(), true))?;
    let mut opened = None;
    if let Ok(number) = device_fd {
        let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
        opened = inject_fd_call(remote, pid, libc::SYS_ioctl, [number, USERFAULTFD_IOC_NEW, flags])?;
        remote.call_checked("closing a descriptor", libc::SYS_close, [number])?;
    }
    scratch::unmap(remote, scratch_at)?;
    Ok(opened)
}

const USERFAULTFD_DEVICE: &str = "/dev/userfaultfd";
/// `USERFAULTFD_IOC_NEW`.
const USERFAULTFD_IOC_NEW: u64 = 0xaa00;
