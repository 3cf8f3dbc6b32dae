//! Wrappers for namespaces, mounts, and forking children into them.

use std::ffi::CString;
use std::fs;
use std::io;
use std::ops::BitOr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::ptr;

use thiserror::Error;

/// Moves the caller into new namespaces of the kinds in `flags`.
///
/// `PID` and `TIME` take effect for children only. `USER` and `TIME` need a single-threaded process; the others act
/// on the calling thread, so a thread of its own can hold a network namespace.
///
/// # Errors
/// [`NamespaceError::Unshare`], for lack of CAP_SYS_ADMIN in most cases.
pub fn unshare(flags: Flags) -> Result<(), NamespaceError> {
    // SAFETY: unshare takes no pointers; it changes the caller's own context only.
    check(unsafe { libc::unshare(flags.0) }).map(drop).map_err(NamespaceError::Unshare)
}

/// Enters the namespaces in `flags` that `fd` refers to, which is a file in `/proc/PID/ns` or a pidfd.
///
/// # Errors
/// [`NamespaceError::SetNs`].
pub fn setns(fd: BorrowedFd<'_>, flags: Flags) -> Result<(), NamespaceError> {
    // SAFETY: the descriptor is open for the whole call; no pointers.
    check(unsafe { libc::setns(fd.as_raw_fd(), flags.0) }).map(drop).map_err(NamespaceError::SetNs)
}

/// Forks; the child runs `child` and exits with its result, without running exit handlers or destructors.
///
/// Use it only in a single-threaded process; otherwise the child could inherit a lock that is never released.
///
/// # Errors
/// [`NamespaceError::Threaded`] with more than one thread, [`NamespaceError::Fork`] when the kernel refuses.
pub fn fork_child(child: impl FnOnce() -> i32) -> Result<ChildPid, NamespaceError> {
    let threads = fs::read_dir("/proc/self/task").map_err(NamespaceError::Fork)?.count();
    if threads != 1 {
        return Err(NamespaceError::Threaded { threads });
    }
    // SAFETY: the process has one thread (checked above), so no lock of the allocator or of libc is held by anybody
    // else and the child may run any code.
    match check(unsafe { libc::fork() }).map_err(NamespaceError::Fork)? {
        0 => {
            let code = child();
            // SAFETY: _exit takes a plain integer and does not return.
            unsafe { libc::_exit(code) }
        }
        pid => Ok(ChildPid(pid)),
    }
}

/// Waits for a child made by [`fork_child`].
///
/// # Errors
/// [`NamespaceError::Wait`]: the child was already reaped.
pub fn wait_child(child: ChildPid) -> Result<ExitStatus, NamespaceError> {
    wait(child.0, 0).map(|(_, status)| status)
}

/// Reaps one exited child, if there is one. A process that adopts orphans calls this until it returns `None`.
///
/// # Errors
/// [`NamespaceError::Wait`] for any error other than having no children.
pub fn reap() -> Result<Option<(ChildPid, ExitStatus)>, NamespaceError> {
    match wait(-1, libc::WNOHANG) {
        Ok((0, _)) => Ok(None),
        Ok((pid, status)) => Ok(Some((ChildPid(pid), status))),
        Err(NamespaceError::Wait(error)) if error.raw_os_error() == Some(libc::ECHILD) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Requests SIGKILL for this process when the thread that created it exits (`PR_SET_PDEATHSIG`).
///
/// # Errors
/// [`NamespaceError::Control`].
pub fn die_with_parent() -> Result<(), NamespaceError> {
    prctl_set(libc::PR_SET_PDEATHSIG, libc::SIGKILL)
}

/// Sets the host name of this UTS namespace.
///
/// # Errors
/// [`NamespaceError::Hostname`].
pub fn sethostname(name: &str) -> Result<(), NamespaceError> {
    // SAFETY: pointer and length describe `name`, which the kernel only reads.
    let result = unsafe { libc::sethostname(name.as_ptr().cast(), name.len()) };
    check(result).map(drop).map_err(NamespaceError::Hostname)
}

/// Sets the clock offsets, in seconds, of the time namespace in which the next child will start.
///
/// To be called after [`unshare`] with [`Flags::TIME`] and before the first child.
///
/// # Errors
/// [`NamespaceError::Offsets`], with EACCES once the namespace contains a process.
pub fn set_clock_offsets(monotonic_s: i64, boottime_s: i64) -> Result<(), NamespaceError> {
    let offsets = format!("monotonic {monotonic_s} 0\nboottime {boottime_s} 0\n");
    fs::write("/proc/self/timens_offsets", offsets).map_err(NamespaceError::Offsets)
}

/// Mounts a new file system of `kind` at `at`; `options` are those of the file system, comma-separated.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn mount(kind: &str, at: &Path, options: &str) -> Result<(), NamespaceError> {
    raw_mount(Path::new(kind), at, Some(kind), libc::MS_NOSUID, options)
}

/// Like [`mount`] for a tmpfs on which no program can be executed and no device opened.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn mount_data_tmpfs(at: &Path, options: &str) -> Result<(), NamespaceError> {
    let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    raw_mount(Path::new("tmpfs"), at, Some("tmpfs"), flags, options)
}

/// Bind-mounts the tree at `from`, including all mounts below it, at `at`.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn bind(from: &Path, at: &Path) -> Result<(), NamespaceError> {
    raw_mount(from, at, None, libc::MS_BIND | libc::MS_REC, "")
}

/// Remounts the bind mount at `at` read-only. Mounts below it are not affected.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn make_read_only(at: &Path) -> Result<(), NamespaceError> {
    raw_mount(Path::new("none"), at, None, libc::MS_REMOUNT | libc::MS_BIND | libc::MS_RDONLY, "")
}

/// Remounts the mount at `at` read-only, with `nosuid`, `nodev` and `noexec`.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn remount_restricted(at: &Path) -> Result<(), NamespaceError> {
    let flags = libc::MS_RDONLY | libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    raw_mount(Path::new("none"), at, None, libc::MS_REMOUNT | libc::MS_BIND | flags, "")
}

/// Makes all mounts of this namespace private, so that mount events propagate neither in nor out.
///
/// # Errors
/// [`NamespaceError::Mount`].
pub fn make_mounts_private() -> Result<(), NamespaceError> {
    raw_mount(Path::new("none"), Path::new("/"), None, libc::MS_REC | libc::MS_PRIVATE, "")
}

/// Lazily unmounts the mount at `at` and all below it. It is freed when its last user is gone.
///
/// # Errors
/// [`NamespaceError::Umount`].
pub fn umount(at: &Path) -> Result<(), NamespaceError> {
    let failed = |source| NamespaceError::Umount { at: at.to_owned(), source };
    let path = c_path(at).map_err(failed)?;
    // SAFETY: the path is NUL-terminated and lives during the call.
    check(unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) }).map(drop).map_err(failed)
}

/// Makes the mount at `root` the root of this mount namespace, and moves the old root to `put_old` below it.
///
/// # Errors
/// [`NamespaceError::PivotRoot`], with EINVAL when `root` is not a mount point or mounts are still shared.
pub fn pivot_root(root: &Path, put_old: &Path) -> Result<(), NamespaceError> {
    let failed = |source| NamespaceError::PivotRoot { root: root.to_owned(), source };
    let (new, old) = (c_path(root).map_err(failed)?, c_path(put_old).map_err(failed)?);
    // SAFETY: both paths are NUL-terminated and live during the call.
    let result = unsafe { libc::syscall(libc::SYS_pivot_root, new.as_ptr(), old.as_ptr()) };
    if result == -1 {
        return Err(failed(io::Error::last_os_error()));
    }
    std::env::set_current_dir("/").map_err(failed)
}

/// Moves the mount at `root` over the root of this mount namespace, which makes the old root unreachable. Use it where
/// `pivot_root` fails, as on an initramfs.
///
/// # Errors
/// [`NamespaceError::PivotRoot`].
pub fn cover_root(root: &Path) -> Result<(), NamespaceError> {
    let failed = |source| NamespaceError::PivotRoot { root: root.to_owned(), source };
    std::env::set_current_dir(root).map_err(failed)?;
    raw_mount(root, Path::new("/"), None, libc::MS_MOVE, "")?;
    std::os::unix::fs::chroot(".").map_err(failed)?;
    std::env::set_current_dir("/").map_err(failed)
}

/// A child of this process that has not been waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChildPid(libc::pid_t);

impl ChildPid {
    /// Returns the child's PID in this process's PID namespace.
    #[must_use]
    pub fn get(self) -> u32 {
        self.0.unsigned_abs()
    }
}

/// Kinds of namespaces, joined with `|`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flags(libc::c_int);

impl Flags {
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

impl BitOr for Flags {
    type Output = Flags;

    fn bitor(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }
}

/// An error from a namespace, mount or fork operation, with the kernel's error as its source.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum NamespaceError {
    #[error("cannot create new namespaces; this needs root (CAP_SYS_ADMIN)")]
    Unshare(#[source] io::Error),
    #[error("cannot enter a namespace")]
    SetNs(#[source] io::Error),
    #[error("cannot fork with {threads} threads: fork before the first thread starts")]
    Threaded { threads: usize },
    #[error("cannot fork")]
    Fork(#[source] io::Error),
    #[error("cannot wait for a child")]
    Wait(#[source] io::Error),
    #[error("cannot set an attribute of this process (prctl {option})")]
    Control { option: i32, source: io::Error },
    #[error("cannot set the host name")]
    Hostname(#[source] io::Error),
    #[error("cannot set the clock offsets of a time namespace")]
    Offsets(#[source] io::Error),
    #[error("cannot mount {what} at {at}")]
    Mount { what: PathBuf, at: PathBuf, source: io::Error },
    #[error("cannot unmount {at}")]
    Umount { at: PathBuf, source: io::Error },
    #[error("cannot make {root} the root directory")]
    PivotRoot { root: PathBuf, source: io::Error },
}

fn wait(pid: libc::pid_t, options: libc::c_int) -> Result<(libc::pid_t, ExitStatus), NamespaceError> {
    let mut status = 0;
    loop {
        // SAFETY: `status` is a valid place for one int during the call.
        match check(unsafe { libc::waitpid(pid, &raw mut status, options) }) {
            Ok(pid) => return Ok((pid, ExitStatus::from_raw(status))),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(NamespaceError::Wait(error)),
        }
    }
}

fn prctl_set(option: libc::c_int, value: libc::c_int) -> Result<(), NamespaceError> {
    // SAFETY: both options used here take an integer, no pointer.
    let result = unsafe { libc::prctl(option, value, 0, 0, 0) };
    check(result).map(drop).map_err(|source| NamespaceError::Control { option, source })
}

fn raw_mount(
    what: &Path,
    at: &Path,
    kind: Option<&str>,
    flags: libc::c_ulong,
    options: &str,
) -> Result<(), NamespaceError> {
    let failed = |source| NamespaceError::Mount { what: what.to_owned(), at: at.to_owned(), source };
    let (source, target) = (c_path(what).map_err(failed)?, c_path(at).map_err(failed)?);
    let kind = kind.map(|kind| c_path(Path::new(kind))).transpose().map_err(failed)?;
    let options = c_path(Path::new(options)).map_err(failed)?;
    let kind = kind.as_ref().map_or(ptr::null(), |kind| kind.as_ptr());
    // SAFETY: all strings are NUL-terminated and live during the call; a null kind is allowed with these flags.
    let result =
        unsafe { libc::mount(source.as_ptr(), target.as_ptr(), kind, flags, options.as_ptr().cast()) };
    check(result).map(drop).map_err(failed)
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(path.as_os_str().as_bytes()).map_err(io::Error::from)
}

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result == -1 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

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
        assert!(matches!(result, Err(NamespaceError::Threaded { threads: 2.. })), "{result:?}");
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
