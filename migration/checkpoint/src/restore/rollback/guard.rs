//! A root process that keeps other programs on this machine from opening a file, which a lease cannot do for one that has a
//! reader or is another user's.
//!
//! fanotify makes every `open` of the inode wait, by any name, until the group is closed. The user can neither stop this
//! process nor get the group, so the others wait for [`HOLD_TIMEOUT_S`] at most if the client makes no progress.

use std::fs::{File, Metadata};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::{fanotify, fds, lease, spawn};
use machine::user_files::Credentials;
use nix::unistd::alarm;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{Signal, kill_process};

use super::writers::has_writer;

/// The handle of that process, which ends when this is dropped.
#[derive(Debug)]
pub struct OpenGuard {
    socket: OwnedFd,
    pid: LocalPid,
}

/// The caller is killed rather than left to change a file after the other programs have stopped waiting.
pub(super) struct Hold<'a> {
    guard: &'a OpenGuard,
    /// Whether the file has no writer and can get none, which needs fanotify and a local file. Otherwise the hold only keeps
    /// the caller from outlasting a lease.
    pub(super) is_complete: bool,
}

impl OpenGuard {
    /// Forks the process. The caller must still be root, and have one thread.
    ///
    /// # Errors
    /// Fails if no process can be created.
    pub fn start(user: &Credentials) -> io::Result<OpenGuard> {
        let (socket, childs_end) = fds::socket_pair()?;
        let client = std::process::id();
        let child = || {
            spawn::close_fds_except(&[0, 1, 2, childs_end.as_raw_fd()])?;
            serve(childs_end.as_fd(), user, client)
        };
        let pid = fork_child(|| i32::from(child().is_err())).map_err(io::Error::other)?;
        Ok(OpenGuard { socket, pid })
    }

    /// Makes the opens of other programs wait. Fails if one on this machine has the file open for writing, so `file` must be
    /// open only for reading.
    pub(super) fn hold(&self, file: &File) -> io::Result<Hold<'_>> {
        let reply = self.request(HOLD, Some(file.as_fd()))?;
        let hold = Hold { guard: self, is_complete: reply == DONE };
        match &reply[..] {
            DONE | INCOMPLETE => Ok(hold),
            error => Err(io::Error::other(String::from_utf8_lossy(error))),
        }
    }

    fn request(&self, request: u8, file: Option<BorrowedFd<'_>>) -> io::Result<Vec<u8>> {
        let mut reply = [0; REPLY_BYTES_MAX];
        let sent = fds::send(self.socket.as_fd(), &[request], file);
        match sent.and_then(|()| fds::receive(self.socket.as_fd(), &mut reply)) {
            Ok((length @ 1.., _)) => Ok(reply[..length].to_vec()),
            _ => Err(io::Error::other("the process that keeps other programs from it has ended")),
        }
    }
}

impl Hold<'_> {
    /// Restarts the timeout.
    pub(super) fn renew(&self) {
        let _ = self.guard.request(RENEW, None);
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        // A process that does not reply has ended, and so holds nothing.
        let _ = self.guard.request(RELEASE, None);
    }
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        let _ = shutdown(&self.socket, Shutdown::Both);
        let _ = wait_child(self.pid);
    }
}

fn serve(socket: BorrowedFd<'_>, user: &Credentials, client: u32) -> io::Result<()> {
    let (mut group, mut request) = (None::<OwnedFd>, [0]);
    while let (1.., file) = fds::receive(socket, &mut request)? {
        // The search for writers can block, and so can the client's exit.
        alarm::set(HOLD_TIMEOUT_S);
        let mut reply = DONE.to_vec();
        match (request, file) {
            ([HOLD], Some(file)) => match block_opens(&file.into(), user) {
                Ok(None) => reply = INCOMPLETE.to_vec(),
                Ok(blocking) => group = blocking,
                Err(error) => reply = error.to_string().into_bytes(),
            },
            ([RENEW], _) => {}
            _ => group = None,
        }
        let is_holding = request != [RELEASE];
        let _ = if is_holding { alarm::set(HOLD_TIMEOUT_S) } else { alarm::cancel() };
        fds::send(socket, &reply, None)?;
        if is_holding && !await_request(socket, group.as_ref(), user, client) {
            // The group must outlast the client, whose exit closes the socket.
            kill_process(LocalPid::new(client).to_rustix(), Signal::KILL)?;
        }
    }
    Ok(())
}

/// Allows the client's own opens meanwhile. Returns false if the client has stalled.
fn await_request(socket: BorrowedFd<'_>, group: Option<&OwnedFd>, user: &Credentials, client: u32) -> bool {
    let (group, deadline) = (group.map(OwnedFd::as_fd), Instant::now() + STALL_TIMEOUT);
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        let watched = [socket].into_iter().chain(group);
        let mut polled: Vec<_> = watched.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        let _ = poll(&mut polled, left.try_into().ok().as_ref());
        if !polled[0].revents().is_empty() {
            return true;
        }
        let Some(group) = group else { continue };
        // Reading an event opens the file. An error concerns only that event.
        let blocked = user.run_as(|| Ok(fanotify::next_blocked_open(group)?)).ok().flatten();
        if let Some(own) = blocked.filter(|blocked| blocked.pid.get() == client) {
            let _ = fanotify::allow_open(group, &own);
        }
    }
    false
}

/// Returns the group that blocks them, if it is certain that the file has no writer.
fn block_opens(file: &File, user: &Credentials) -> io::Result<Option<OwnedFd>> {
    // A file server may refuse root.
    let (metadata, system) = user.run_as(|| Ok((file.metadata()?, FileSystem::of_file(file))))?;
    let mark =
        |group: &OwnedFd| user.run_as(|| Ok(fanotify::block_opens(group.as_fd(), file.as_fd())?)).is_ok();
    let is_local = system.has(Capability::LocalDirectories);
    let group = is_local.then(fanotify::create_group).and_then(Result::ok).filter(mark);
    // Only a lease shows the writers that are still in `open`, or in another PID namespace.
    let by_lease = group.as_ref().and_then(|_| lease::has_writers(file.as_fd()).ok());
    if by_lease.unwrap_or_else(|| has_writer(&metadata, |pid| may_write(pid, &metadata, user.uid))) {
        return Err(io::Error::other("another program has it open for writing"));
    }
    Ok(by_lease.and(group))
}

/// Returns false for a process of a user who cannot write the file. Such a user must not be able to slow down the search.
fn may_write(pid: u32, file: &Metadata, uid: u32) -> bool {
    let is_private = file.uid() == uid && file.mode() & (libc::S_IWGRP | libc::S_IWOTH) == 0;
    !is_private
        || procfs::process(pid).is_some_and(|process| process.uids.iter().any(|id| [0, uid].contains(id)))
}

const HOLD: u8 = b'h';
const RENEW: u8 = b'n';
const RELEASE: u8 = b'r';

/// Any other reply is the text of an error.
const DONE: &[u8] = b"done";
const INCOMPLETE: &[u8] = b"incomplete";
const REPLY_BYTES_MAX: usize = 256;

/// The process dies if a hold is not renewed for this time, after which the kernel breaks a lease too.
const HOLD_TIMEOUT_S: u32 = 45;
const STALL_TIMEOUT: Duration = Duration::from_secs(40);

#[cfg(test)]
mod tests {
    use std::fs;
    use std::mem::ManuallyDrop;
    use std::path::Path;
    use std::process::Command;

    use machine::user_files::PathFd;
    use nix::fcntl::{FcntlArg, fcntl};
    use rustix::fs::{FlockOperation, flock};

    use super::super::exclusion::Exclusion;
    use super::*;
    use crate::description::Lock;

    /// Truncates a file while a second program appends to it by another name. Returns the error, and the content.
    fn cut(guard: &OpenGuard, other: impl FnOnce(&Path) -> Option<File>) -> (String, String) {
        let dir = tempfile::tempdir().unwrap();
        let (path, link) = (dir.path().join("out"), dir.path().join("link"));
        fs::write(&path, "kept later").and_then(|()| fs::hard_link(&path, &link)).unwrap();
        let (found, _other, mut appender) = (PathFd::locate(&path).unwrap(), other(&path), None);
        let changed = Exclusion::take(&found, guard).and_then(|alone| {
            assert!(alone.is_complete);
            let child = Command::new("sh").args(["-c", "printf ' other' >>$0"]).arg(&link).spawn()?;
            let pid = LocalPid::new(appender.insert(child).id());
            let is_append = |call: procfs::BlockedCall| {
                call.nr.cast_signed() == libc::SYS_openat && call.args[2] & libc::O_APPEND as u64 != 0
            };
            while !procfs::BlockedCall::read(pid, pid).is_some_and(is_append) && !procfs::has_exited(pid) {
                std::thread::yield_now();
            }
            alone.file.set_len(4)
        });
        if let Some(mut child) = appender {
            assert!(child.wait().unwrap().success());
        }
        (changed.err().map(|error| error.to_string()).unwrap_or_default(), fs::read_to_string(path).unwrap())
    }

    #[test]
    #[ignore = "needs root"]
    fn no_write_of_another_program_is_cut_off() {
        // A test has threads, and so cannot fork.
        let ((socket, served), own) = (fds::socket_pair().unwrap(), std::process::id());
        std::thread::spawn(move || {
            serve(served.as_fd(), &Credentials { uid: 0, gid: 0, groups: Vec::new() }, own)
        });
        let guard = ManuallyDrop::new(OpenGuard { socket, pid: LocalPid::new(own) });
        assert_eq!(cut(&guard, |_| None), (String::new(), "kept other".into()));
        assert_eq!(cut(&guard, |path| File::open(path).ok()), (String::new(), "kept other".into()));

        let assert_refused = |other: fn(&Path) -> Option<File>, reason: &str, expected: &str| {
            let (error, content) = cut(&guard, other);
            assert!(error.contains(reason) && content == expected, "{error}: {content}");
        };
        assert_refused(|path| File::options().append(true).open(path).ok(), "open for writing", "kept later");
        assert_refused(|path| fs::write(path, "rewritten").err().and(None), "is writing", "rewritten");
        let with_flock = |path: &Path| {
            File::open(path).ok().filter(|file| flock(file, FlockOperation::LockShared).is_ok())
        };
        assert_refused(with_flock, "has locked", "kept later");
        let with_range_lock = |path: &Path| {
            let range = Lock { is_exclusive: false, ..Lock::WHOLE_FILE }.range();
            File::open(path).ok().filter(|file| fcntl(file, FcntlArg::F_OFD_SETLK(&range)).is_ok())
        };
        assert_refused(with_range_lock, "has locked", "kept later");
    }
}
