//! Files of other processes, reached through the links in `/proc/PID/fd` and `/proc/PID/map_files`.
//!
//! A running process can change the target of such a link at any time, and the target may be a FIFO or a device, which
//! root must not open by accident. So the inode is first pinned with `O_PATH`, then inspected, and only then opened.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;

use machine::file_system::FileSystem;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::pidfd;
use rustix::fs::{OFlags, fcntl_getfl};

/// An `O_PATH` descriptor that pins a file of another process.
#[derive(Debug)]
pub struct PinnedFile(File);

impl PinnedFile {
    /// Pins the file behind a descriptor of a process.
    ///
    /// # Errors
    /// The kernel's error; `NotFound` if the descriptor is closed.
    pub fn from_descriptor(pid: LocalPid, fd: u64) -> io::Result<PinnedFile> {
        PinnedFile::from_proc_link(&format!("/proc/{pid}/fd/{fd}"))
    }

    /// Like [`PinnedFile::from_descriptor`], if the descriptor proves that the process may read the file. One with
    /// `O_PATH` needs no permission on it.
    ///
    /// # Errors
    /// `PermissionDenied` if it is not open for reading.
    pub fn from_readable_descriptor(pid: LocalPid, fd: u64) -> io::Result<PinnedFile> {
        let file = PinnedFile::from_descriptor(pid, fd)?;
        // Another thread may replace the descriptor at any time, and `fdinfo` names its file only by mount and inode. These
        // file systems repeat inode numbers within a mount, so flags and file must come from one duplicate. Closing a
        // duplicate elsewhere could flush a device or wait for a FUSE server.
        if let FileSystem::Btrfs | FileSystem::Overlay | FileSystem::Nfs = FileSystem::of_file(&file) {
            let duplicate = pidfd::duplicate_fd(pid, RawFd::try_from(fd).map_err(io::Error::other)?)?;
            if fcntl_getfl(&duplicate)?.intersects(OFlags::PATH | OFlags::WRONLY) {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            return PinnedFile::from_descriptor(LocalPid::own(), duplicate.as_raw_fd().unsigned_abs().into());
        }
        let (theirs, ours) =
            (procfs::FdInfo::read(pid, fd)?, procfs::FdInfo::read("self", file.0.as_raw_fd())?);
        let is_same = |key| theirs.value(key) == ours.value(key);
        let is_readable = theirs.flags().is_some_and(|flags| flags & (libc::O_PATH | libc::O_WRONLY) == 0);
        (is_readable && is_same("mnt_id") && is_same("ino"))
            .then_some(file)
            .ok_or(io::ErrorKind::PermissionDenied.into())
    }

    /// Pins the file behind the mapping that has exactly this range.
    ///
    /// # Errors
    /// The kernel's error; `NotFound` if there is no such mapping.
    pub fn from_mapping(pid: LocalPid, Range { start, end }: Range<u64>) -> io::Result<PinnedFile> {
        PinnedFile::from_proc_link(&format!("/proc/{pid}/map_files/{start:x}-{end:x}"))
    }

    pub(crate) fn from_proc_link(link: &str) -> io::Result<PinnedFile> {
        File::options().read(true).custom_flags(libc::O_PATH).open(link).map(PinnedFile)
    }

    /// Returns the file's metadata, as fstat(2) does.
    ///
    /// # Errors
    /// Fails if fstat(2) fails.
    pub fn metadata(&self) -> io::Result<Metadata> {
        self.0.metadata()
    }

    /// Returns whether this is a regular file on tmpfs, which also backs anonymous shared memory, memfds and System V
    /// segments.
    #[must_use]
    pub fn is_on_tmpfs(&self) -> bool {
        FileSystem::of_file(&self.0) == FileSystem::Tmpfs && self.metadata().is_ok_and(|file| file.is_file())
    }

    /// Returns whether the file is on NFS or SMB. These refuse a file lease (`F_SETLEASE`) with EAGAIN whenever the
    /// server has not delegated the file, whether or not it has writers.
    #[must_use]
    pub fn is_on_network_fs(&self) -> bool {
        FileSystem::of_file(&self.0).is_network()
    }

    /// Returns the file's name as `/proc/PID/maps` shows it.
    ///
    /// # Errors
    /// Fails if the `/proc` link cannot be read.
    pub fn name(&self) -> io::Result<String> {
        Ok(procfs::fd_path(&self.0).read_link()?.to_string_lossy().into_owned())
    }

    /// Opens the file for reading, and optionally for writing, with the credentials of this process.
    ///
    /// # Errors
    /// Fails if open(2) fails.
    pub fn open(&self, writable: bool) -> io::Result<File> {
        File::options().read(true).write(writable).open(procfs::fd_path(&self.0))
    }

    /// Opens the file for reading without waiting for the holder of a file lease.
    ///
    /// # Errors
    /// Fails if open(2) fails; `WouldBlock` if the file has a write lease.
    pub fn open_nonblocking(&self) -> io::Result<File> {
        File::options().read(true).custom_flags(libc::O_NONBLOCK).open(procfs::fd_path(&self.0))
    }
}

impl AsFd for PinnedFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};
    use std::time::{Duration, Instant};

    use super::*;

    fn pin(file: &File) -> PinnedFile {
        PinnedFile::from_descriptor(LocalPid::own(), file.as_raw_fd().unsigned_abs().into()).unwrap()
    }

    #[test]
    fn only_a_descriptor_for_reading_counts_as_readable() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let is_readable = |(reads, writes, flags)| {
            let file = File::options().read(reads).write(writes).custom_flags(flags).open(&path).unwrap();
            PinnedFile::from_readable_descriptor(LocalPid::own(), file.as_raw_fd().unsigned_abs().into())
                .is_ok()
        };
        let modes = [(true, false, 0), (true, true, 0), (false, true, 0), (true, false, libc::O_PATH)];
        assert_eq!(modes.map(is_readable), [true, true, false, false]);
    }

    /// The layers of an overlay repeat inode numbers like the subvolumes of btrfs, and need no disk.
    #[test]
    #[ignore = "needs root, overlayfs and Python"]
    fn a_file_with_the_same_inode_number_is_not_taken_for_the_readable_one() {
        let directory = tempfile::tempdir().unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "python3", "-c", SWAP_DESCRIPTOR]).current_dir(&directory);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let (mut accepted, mut refused, deadline) = (0, 0, Instant::now() + Duration::from_secs(60));
        while accepted.min(refused) < 5000 {
            assert!(Instant::now() < deadline, "{accepted} accepted, {refused} refused");
            match PinnedFile::from_readable_descriptor(LocalPid::new(child.id()), 99) {
                Ok(file) => {
                    assert!(file.name().unwrap().ends_with("/readable"));
                    accepted += 1;
                }
                Err(_) => refused += 1,
            }
        }
        drop(child.stdin.take());
        assert!(child.wait().unwrap().success());
    }

    const SWAP_DESCRIPTOR: &str = r#"
import os, select
assert 0 == os.system("""set -e; mkdir a b both; mount -t tmpfs a a; mount -t tmpfs b b; touch a/readable b/other
    mount -t overlay -o lowerdir=a:b,xino=off both both""")
files = [os.open("both/readable", os.O_RDONLY), os.open("both/other", os.O_PATH)]
assert os.fstat(files[0]).st_ino == os.fstat(files[1]).st_ino
os.write(1, b".")
while not select.select([0], [], [], 0)[0]:
    for file in files * 100: os.dup2(file, 99)
"#;

    #[test]
    fn only_regular_files_of_tmpfs_are_in_memory() {
        assert!(pin(&tempfile::tempfile_in("/dev/shm").unwrap()).is_on_tmpfs());
        // The first is on a device with major number 0, like tmpfs; the second is on a file system with tmpfs's magic
        // number.
        for other in ["/proc/self/stat", "/dev/null"] {
            assert!(!pin(&File::open(other).unwrap()).is_on_tmpfs(), "{other}");
        }
    }
}
