//! Safe access by root to a process that a user controls.
//!
//! Between two system calls such a process can exit and leave its PID to another, change its IDs, or enter other
//! namespaces. So it is opened once, and so is each namespace, and every check and every use goes through that descriptor.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat};
use rustix::process::{Pid, Signal, Uid, geteuid, getuid, kill_process_group};
use rustix::thread::set_thread_res_uid;

use crate::pid::{KernelPid, LocalPid};
use crate::procfs::{self, Process};
use crate::sys::namespaces::{self, Flags};
use crate::sys::{Errno, confine, pidfd};
use crate::user_files::{Credentials, PathFd};

/// A process, through its directory in the caller's `/proc`. Once it has been reaped, every operation fails.
#[derive(Debug)]
pub struct PinnedProcess {
    pid: LocalPid,
    directory: File,
}

impl PinnedProcess {
    /// Opens the process that has this PID now.
    ///
    /// # Errors
    /// `NotFound` if there is none.
    pub fn open(pid: impl KernelPid) -> io::Result<PinnedProcess> {
        Ok(PinnedProcess { pid: pid.local(), directory: File::open(format!("/proc/{pid}"))? })
    }

    /// Opens the process of a record, which consists of its PID and its start time.
    ///
    /// # Errors
    /// `NotFound` if it is gone, even if another has its PID.
    pub fn open_recorded(pid: impl KernelPid, start_ticks: u64) -> io::Result<PinnedProcess> {
        let process = PinnedProcess::open(pid)?;
        if process.snapshot()?.start_ticks == start_ticks {
            Ok(process)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    /// Returns the PID. What is read by PID is known to describe this process only if it still exists afterwards.
    #[must_use]
    pub fn pid(&self) -> LocalPid {
        self.pid
    }

    /// Reads a file of `/proc/PID`.
    ///
    /// # Errors
    /// Fails if the process is gone.
    pub fn read(&self, name: &str) -> io::Result<String> {
        let mut bytes = Vec::new();
        self.open_file(name)?.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Writes a file of `/proc/PID`.
    ///
    /// # Errors
    /// Fails if the process is gone, or the kernel refuses the value.
    pub fn write(&self, name: &str, value: &str) -> io::Result<()> {
        let file = openat(&self.directory, name, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())?;
        File::from(file).write_all(value.as_bytes())
    }

    /// Reads the process's present state.
    ///
    /// # Errors
    /// Fails if it is gone.
    pub fn snapshot(&self) -> io::Result<Process> {
        let parsed = procfs::parse_process(self.pid.get(), &self.read("stat")?, &self.read("status")?);
        parsed.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Returns the IDs with which the process accesses files now.
    ///
    /// # Errors
    /// Fails if it is gone.
    pub fn credentials(&self) -> io::Result<Credentials> {
        Credentials::from_status(&self.read("status")?)
    }

    /// Opens the namespace of this kind, such as `mnt`, in which the process is now.
    ///
    /// # Errors
    /// Fails if it has exited.
    pub fn namespace(&self, kind: &'static str) -> io::Result<Namespace> {
        let file = self.open_file(&format!("ns/{kind}"))?;
        Ok(Namespace { kind, metadata: file.metadata()?, file })
    }

    /// Opens the process's root directory, below which its own mounts are seen.
    ///
    /// # Errors
    /// Fails if it has exited.
    pub fn root(&self) -> io::Result<PathFd> {
        PathFd::open(self.directory.as_fd(), "root".as_ref(), OFlags::DIRECTORY, ResolveFlags::empty())
    }

    /// Sends the process a signal.
    ///
    /// # Errors
    /// The errno of pidfd_send_signal(2).
    pub fn signal(&self, number: i32) -> Result<(), Errno> {
        pidfd::send_signal(self.directory.as_fd(), number)
    }

    /// Sends the process a signal if the kernel lets the user `uid` do so at that moment. Signal 0 only checks that.
    ///
    /// # Errors
    /// The errno of pidfd_send_signal(2).
    pub fn signal_as(&self, uid: u32, number: i32) -> Result<(), Errno> {
        self.send_as(uid, || self.signal(number))
    }

    /// Like [`PinnedProcess::signal_as`], with a value as from sigqueue(3).
    ///
    /// # Errors
    /// The errno of pidfd_send_signal(2).
    pub fn queue_signal_as(&self, uid: u32, number: i32, value: i32) -> Result<(), Errno> {
        self.send_as(uid, || pidfd::queue_signal(self.directory.as_fd(), number, value))
    }

    fn send_as(&self, uid: u32, send: impl Fn() -> Result<(), Errno>) -> Result<(), Errno> {
        as_sender(uid, &send).unwrap_or_else(|| {
            let [real, _, saved] = self.snapshot().map_err(|_| Errno(libc::ESRCH))?.uids;
            if [real, saved].contains(&uid) { send() } else { Err(Errno(libc::EPERM)) }
        })
    }

    fn open_file(&self, name: &str) -> io::Result<File> {
        Ok(openat(&self.directory, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?.into())
    }
}

/// Signals those members of a process group that the user `uid` may signal. A group cannot be opened, so its members, and
/// even the group that has the number, can change after any check but the kernel's.
///
/// # Errors
/// The errno of kill(2), which fails only if no process has got the signal. EPERM if this process cannot act as the user.
pub fn signal_group_as(uid: u32, group: Pid, signal: Signal) -> Result<(), Errno> {
    as_sender(uid, || Ok(kill_process_group(group, signal)?)).unwrap_or(Err(Errno(libc::EPERM)))
}

/// Runs `send` with a user's permission to send signals. Returns `None` if the IDs are unavailable, as in a user namespace
/// that maps only some.
fn as_sender<T>(uid: u32, send: impl FnOnce() -> T) -> Option<T> {
    let (real, effective) = (getuid(), geteuid());
    if uid == 0 || uid == effective.as_raw() {
        return Some(send());
    }
    // For setresuid(2), -1 means "unchanged".
    let user = (uid != u32::MAX).then(|| Uid::from_raw(uid))?;
    // The real ID counts too. Root's would reach root's processes, and the user's would let the user kill this one.
    set_thread_res_uid(Uid::from_raw(UNUSED_UID), user, None).ok()?;
    let result = send();
    set_thread_res_uid(real, effective, None).expect("a thread can always return to its saved ID");
    // The ID change has reset the dumpable flag to fs.suid_dumpable. The call fails only for an invalid argument.
    let _ = confine::set_not_dumpable();
    Some(result)
}

/// The highest user ID, which no account has.
const UNUSED_UID: u32 = u32::MAX - 1;

/// One namespace, wherever the process from which it was taken has gone since.
#[derive(Debug)]
pub struct Namespace {
    kind: &'static str,
    file: File,
    metadata: Metadata,
}

impl Namespace {
    /// Returns whether the calling process is in this namespace.
    #[must_use]
    pub fn is_current(&self) -> bool {
        is_current(self.kind, &self.metadata)
    }

    /// Returns whether both are the same namespace.
    #[must_use]
    pub fn is_same(&self, other: &Namespace) -> bool {
        identity(&self.metadata) == identity(&other.metadata)
    }

    /// Returns whether creating the namespace has needed root's privileges, and not those of a user namespace.
    #[must_use]
    pub fn is_made_by_root(&self) -> bool {
        let owner =
            namespaces::owner_of(self.as_fd()).ok().and_then(|owner| File::from(owner).metadata().ok());
        self.is_current() || owner.is_some_and(|owner| is_current("user", &owner))
    }

    /// Moves the calling thread into the namespace, unless it is there.
    ///
    /// A user can arrange the mounts even of a namespace that root has made, as with a set-user-ID `bwrap`. So after
    /// entering a mount namespace, root must read and execute nothing by path.
    ///
    /// # Errors
    /// `PermissionDenied` unless it [is made by root](Namespace::is_made_by_root), and the errors of setns(2).
    pub fn enter(&self) -> io::Result<()> {
        match (self.is_current(), self.is_made_by_root()) {
            (true, _) => Ok(()),
            (false, true) => namespaces::setns(self.as_fd(), Flags::ANY).map_err(io::Error::other),
            (false, false) => Err(io::ErrorKind::PermissionDenied.into()),
        }
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn is_current(kind: &str, namespace: &Metadata) -> bool {
    fs::metadata(format!("/proc/self/ns/{kind}")).is_ok_and(|own| identity(&own) == identity(namespace))
}

fn identity(namespace: &Metadata) -> (u64, u64) {
    (namespace.dev(), namespace.ino())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn shell(script: &str) -> Child {
        Command::new("sh").args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    }

    #[test]
    fn a_record_with_another_start_time_names_no_process() {
        let own = PinnedProcess::open(LocalPid::own()).unwrap().snapshot().unwrap();
        assert!(PinnedProcess::open_recorded(own.pid, own.start_ticks).is_ok());
        assert!(PinnedProcess::open_recorded(own.pid, own.start_ticks + 1).is_err());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_process_that_takes_the_pid_after_the_check_is_not_reached() {
        // Only in a PID namespace of its own can the test choose a PID, so it runs itself there.
        if std::process::id() != 1 {
            let mut test = Command::new("unshare");
            test.args(["--pid", "--fork", "--mount-proc"]).arg(std::env::current_exe().unwrap());
            let output = test.args(["--include-ignored", "a_process_that_takes_the_pid"]).output().unwrap();
            return assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
        }
        let mut first = shell("read line");
        let pinned = PinnedProcess::open(first.id()).unwrap();
        first.wait().unwrap();
        fs::write("/proc/sys/kernel/ns_last_pid", (first.id() - 1).to_string()).unwrap();
        let mut second = shell("read line; exit 7");
        assert_eq!(second.id(), first.id());
        assert_eq!(pinned.signal(libc::SIGKILL), Err(Errno(libc::ESRCH)));
        assert!(pinned.credentials().is_err() && pinned.namespace("mnt").is_err() && pinned.root().is_err());
        assert!(pinned.write("oom_score_adj", "1").is_err());
        assert_eq!(second.wait().unwrap().code(), Some(7));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_namespace_stays_the_one_that_was_checked() {
        let mut child =
            shell("read line; exec unshare --user --uts --mount --net --ipc sh -c 'echo moved; read line'");
        let pinned = PinnedProcess::open(child.id()).unwrap();
        let kinds = ["uts", "mnt", "net", "ipc"].map(|kind| (kind, pinned.namespace(kind).unwrap()));
        child.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        for (kind, checked) in kinds {
            let users = pinned.namespace(kind).unwrap();
            assert!(
                checked.is_made_by_root() && !users.is_made_by_root() && !users.is_same(&checked),
                "{kind}"
            );
            assert_eq!(users.enter().unwrap_err().kind(), io::ErrorKind::PermissionDenied);
            checked.enter().unwrap();
        }
        child.wait().unwrap();
    }
}
