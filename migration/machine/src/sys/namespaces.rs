//! Wrappers for namespaces, mounts, and forking children into them.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::{fs, io};

use rustix::io::retry_on_intr;
use rustix::mount::{self, MountFlags, MountPropagationFlags, UnmountFlags};
use rustix::path::Arg;
use rustix::process::{Signal, WaitOptions, set_parent_process_death_signal, wait, waitpid};
use thiserror::Error;

use super::{Errno, check, check_new_fd};
use crate::pid::LocalPid;

/// Moves the caller into new namespaces of the kinds in `flags`.
///
/// `PID` and `TIME` take effect for children only. `USER` and `TIME` need a single-threaded process; the others act
/// on the calling thread, so a thread of its own can hold a network namespace.
///
/// # Errors
/// [`NamespaceError::Syscall`], for lack of CAP_SYS_ADMIN in most cases.
pub fn unshare(flags: Flags) -> Result<(), NamespaceError> {
    // SAFETY: unshare takes no pointers; it changes the caller's own context only.
    let result = check(unsafe { libc::unshare(flags.0) });
    result
        .map(drop)
        .map_err(call_error("create new namespaces; this needs root (CAP_SYS_ADMIN) outside a chroot"))
}

/// Enters the namespaces in `flags` that `fd` refers to, which is a file in `/proc/PID/ns` or a pidfd.
///
/// # Errors
/// [`NamespaceError::Syscall`].
pub fn setns(fd: BorrowedFd<'_>, flags: Flags) -> Result<(), NamespaceError> {
    // SAFETY: the descriptor is open for the whole call; no pointers.
    check(unsafe { libc::setns(fd.as_raw_fd(), flags.0) }).map(drop).map_err(call_error("enter a namespace"))
}

/// Opens the user namespace that owns a namespace.
///
/// # Errors
/// The errno of `NS_GET_USERNS`; EPERM if that is above the caller's.
pub fn owner_of(namespace: BorrowedFd<'_>) -> Result<OwnedFd, Errno> {
    // SAFETY: no memory is passed.
    check_new_fd(unsafe { libc::ioctl(namespace.as_raw_fd(), libc::NS_GET_USERNS) })
}

/// Forks; the child runs `child` and exits with its result, without running exit handlers or destructors.
///
/// Use it only in a single-threaded process; otherwise the child could inherit a lock that is never released.
///
/// # Errors
/// [`NamespaceError::ForkWithThreads`] with more than one thread, [`NamespaceError::Syscall`] when the kernel refuses.
pub fn fork_child(child: impl FnOnce() -> i32) -> Result<LocalPid, NamespaceError> {
    let threads = fs::read_dir("/proc/self/task").map_err(call_error("fork"))?.count();
    if threads != 1 {
        return Err(NamespaceError::ForkWithThreads { threads });
    }
    // SAFETY: the process has one thread (checked above), so no lock of the allocator or of libc is held by anybody
    // else and the child may run any code.
    match unsafe { libc::fork() } {
        -1 => Err(call_error("fork")(Errno::last())),
        0 => {
            let code = child();
            // SAFETY: _exit takes a plain integer and does not return.
            unsafe { libc::_exit(code) }
        }
        pid => Ok(LocalPid::new(pid.cast_unsigned())),
    }
}

/// Waits for a child made by [`fork_child`].
///
/// # Errors
/// [`NamespaceError::Syscall`]: the child was already reaped.
pub fn wait_child(child: LocalPid) -> Result<ExitStatus, NamespaceError> {
    let waited = retry_on_intr(|| {
        waitpid(Some(child.to_rustix()), WaitOptions::empty())?.ok_or(rustix::io::Errno::CHILD)
    });
    waited.map(|(_, status)| ExitStatus::from_raw(status.as_raw())).map_err(call_error("wait for a child"))
}

/// Reaps one exited child, if there is one. A process that adopts orphans calls this until it returns `None`.
///
/// # Errors
/// [`NamespaceError::Syscall`] for any error other than having no children.
pub fn reap_child() -> Result<Option<(LocalPid, ExitStatus)>, NamespaceError> {
    match wait(WaitOptions::NOHANG) {
        Ok(None) | Err(rustix::io::Errno::CHILD) => Ok(None),
        Ok(Some((pid, status))) => {
            Ok(Some((LocalPid::new(pid.as_raw_pid().cast_unsigned()), ExitStatus::from_raw(status.as_raw()))))
        }
        Err(errno) => Err(call_error("wait for a child")(errno)),
    }
}

/// Requests SIGKILL for this process when the thread that created it exits (`PR_SET_PDEATHSIG`).
///
/// # Errors
/// [`NamespaceError::Syscall`].
pub fn die_with_parent() -> Result<(), NamespaceError> {
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(call_error("set the parent-death signal"))
}

/// Sets the host name of this UTS namespace.
///
/// # Errors
/// [`NamespaceError::Syscall`].
pub fn sethostname(name: &str) -> Result<(), NamespaceError> {
    rustix::system::sethostname(name.as_bytes()).map_err(call_error("set the host name"))
}

/// Sets the clock offsets, in seconds, of the time namespace in which the next child will start.
///
/// To be called after [`unshare`] with [`Flags::TIME`] and before the first child.
///
/// # Errors
/// [`NamespaceError::Syscall`], with EACCES once the namespace contains a process.
pub fn set_clock_offsets(monotonic_s: i64, boottime_s: i64) -> Result<(), NamespaceError> {
    let offsets = format!("monotonic {monotonic_s} 0\nboottime {boottime_s} 0\n");
    fs::write("/proc/self/timens_offsets", offsets)
        .map_err(call_error("set the clock offsets of a time namespace"))
}

/// Mounts a new file system of `kind` at `at`; `options` are those of the file system, comma-separated.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn mount(kind: &str, at: &Path, options: &str) -> Result<(), NamespaceError> {
    mount_with_flags(kind, at, MountFlags::NOSUID, options)
}

/// Like [`mount()`] for a tmpfs on which no program can be executed and no device opened.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn mount_data_tmpfs(at: &Path, options: &str) -> Result<(), NamespaceError> {
    mount_with_flags("tmpfs", at, RESTRICTED_MOUNT_FLAGS, options)
}

/// Bind-mounts the tree at `from`, including all mounts below it, at `at`.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn bind_mount(from: &Path, at: &Path) -> Result<(), NamespaceError> {
    mount::mount_bind_recursive(from, at).map_err(mount_error(from, at))
}

/// Remounts the bind mount at `at` read-only. Mounts below it are not affected.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn make_read_only(at: &Path) -> Result<(), NamespaceError> {
    mount::mount_remount(at, MountFlags::BIND | MountFlags::RDONLY, "").map_err(mount_error("none", at))
}

/// Remounts the mount at `at` read-only, with `nosuid`, `nodev` and `noexec`.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn remount_restricted(at: &Path) -> Result<(), NamespaceError> {
    let flags = MountFlags::BIND | MountFlags::RDONLY | RESTRICTED_MOUNT_FLAGS;
    mount::mount_remount(at, flags, "").map_err(mount_error("none", at))
}

/// Makes all mounts of this namespace private, so that mount events propagate neither in nor out.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn make_mounts_private() -> Result<(), NamespaceError> {
    let flags = MountPropagationFlags::REC | MountPropagationFlags::PRIVATE;
    mount::mount_change("/", flags).map_err(mount_error("none", Path::new("/")))
}

/// Lazily unmounts the mount at `at` and all below it. It is freed when its last user is gone.
///
/// # Errors
/// [`NamespaceError::Umount`].
pub fn umount(at: &Path) -> Result<(), NamespaceError> {
    mount::unmount(at, UnmountFlags::DETACH)
        .map_err(|errno| NamespaceError::Umount { at: at.to_owned(), source: errno.into() })
}

/// Makes the mount at `root` the root of this mount namespace, and moves the old root to `put_old` below it.
///
/// # Errors
/// [`NamespaceError::PivotRoot`], with EINVAL when `root` is not a mount point or mounts are still shared.
pub fn pivot_root(root: &Path, put_old: &Path) -> Result<(), NamespaceError> {
    let failed = |source| NamespaceError::PivotRoot { root: root.to_owned(), source };
    rustix::process::pivot_root(root, put_old).map_err(|errno| failed(errno.into()))?;
    std::env::set_current_dir("/").map_err(failed)
}

/// Moves the mount at `root` over the root of this mount namespace, which makes the old root unreachable. Use it where
/// `pivot_root` fails, as on an initramfs.
///
/// # Errors
/// [`NamespaceError::PivotRoot`].
pub fn mount_over_root(root: &Path) -> Result<(), NamespaceError> {
    let failed = |source| NamespaceError::PivotRoot { root: root.to_owned(), source };
    std::env::set_current_dir(root).map_err(failed)?;
    mount::mount_move(root, "/").map_err(mount_error(root, Path::new("/")))?;
    std::os::unix::fs::chroot(".").map_err(failed)?;
    std::env::set_current_dir("/").map_err(failed)
}

/// Kinds of namespaces, joined with `|`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::BitOr)]
pub struct Flags(libc::c_int);

impl Flags {
    /// For [`setns`], the kind that the descriptor has.
    pub const ANY: Flags = Flags(0);
    /// Network namespace: interfaces, addresses, TCP and UDP ports, abstract Unix sockets.
    pub const NET: Flags = Flags(libc::CLONE_NEWNET);
    /// Mount namespace.
    pub const MOUNT: Flags = Flags(libc::CLONE_NEWNS);
    /// UTS namespace: the host name.
    pub const UTS: Flags = Flags(libc::CLONE_NEWUTS);
    /// IPC namespace: System V and POSIX message queues, semaphores, shared memory.
    pub const IPC: Flags = Flags(libc::CLONE_NEWIPC);
    /// PID namespace; affects only children.
    pub const PID: Flags = Flags(libc::CLONE_NEWPID);
    /// Time namespace (CLOCK_MONOTONIC and CLOCK_BOOTTIME); affects only children.
    pub const TIME: Flags = Flags(libc::CLONE_NEWTIME);
    /// User namespace: user IDs and capabilities.
    pub const USER: Flags = Flags(libc::CLONE_NEWUSER);
    /// Cgroup namespace: the view of the cgroup tree.
    pub const CGROUP: Flags = Flags(libc::CLONE_NEWCGROUP);
}

/// An error from a namespace, mount or fork operation, with the kernel's error as its source.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum NamespaceError {
    #[error("cannot {action}")]
    Syscall { action: &'static str, source: io::Error },
    #[error("cannot fork with {threads} threads: fork before the first thread starts")]
    ForkWithThreads { threads: usize },
    #[error("cannot mount {what} at {at}")]
    Mount { what: PathBuf, at: PathBuf, source: io::Error },
    #[error("cannot unmount {at}")]
    Umount { at: PathBuf, source: io::Error },
    #[error("cannot make {root} the root directory")]
    PivotRoot { root: PathBuf, source: io::Error },
}

fn mount_with_flags(kind: &str, at: &Path, flags: MountFlags, options: &str) -> Result<(), NamespaceError> {
    let mounted = options.into_with_c_str(|options| mount::mount(kind, at, kind, flags, options));
    mounted.map_err(mount_error(kind, at))
}

/// Returns a function that wraps the kernel's error in the message "cannot `action`".
fn call_error<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> NamespaceError {
    move |error| NamespaceError::Syscall { action, source: error.into() }
}

/// Returns a function that wraps the error of mount(2) in a message with the source and the target.
fn mount_error<P: Into<PathBuf>>(what: P, at: &Path) -> impl FnOnce(rustix::io::Errno) -> NamespaceError {
    move |errno| NamespaceError::Mount { what: what.into(), at: at.into(), source: errno.into() }
}

/// Mount flags that disable set-user-ID bits, devices and execution.
const RESTRICTED_MOUNT_FLAGS: MountFlags =
    MountFlags::NOSUID.union(MountFlags::NODEV).union(MountFlags::NOEXEC);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_threaded_process_is_not_forked() {
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || stopped.recv());
        let result = fork_child(|| 0);
        drop(stop);
        assert!(thread.join().unwrap().is_err());
        assert!(matches!(result, Err(NamespaceError::ForkWithThreads { threads: 2.. })), "{result:?}");
    }

    #[test]
    fn a_mount_error_names_source_and_target() {
        let error = mount("no-such-kind", Path::new("/nowhere/at/all"), "").unwrap_err();
        assert_eq!(error.to_string(), "cannot mount no-such-kind at /nowhere/at/all");
    }

    #[test]
    fn a_path_with_a_nul_is_refused() {
        assert!(matches!(umount(Path::new("/a\0b")), Err(NamespaceError::Umount { .. })));
    }
}
