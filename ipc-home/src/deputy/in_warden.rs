//! Executes calls in the warden itself, which saves two context switches and several ptrace calls each.
//!
//! The warden is root and has its own limits and cgroup. It therefore takes only calls that check no permission, consume
//! no quota, raise no signal and do not wait:
//!
//! - `getppid`, and the user and group IDs of a main thread;
//! - `fstat`, `lseek` and reads of cached data, on a regular file of a local file system.
//!
//! An attempt that fails has no effect. The shadow thread then executes the call, so every error is the program's own.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{IoSliceMut, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::LazyLock;

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::stat::{self, CachedStat};
use machine::sys::{kernel, pidfd};
use rustix::io::{ReadWriteFlags, preadv2};

use crate::protocol::FileClass;
use crate::syscall::marshal::RelocatedCall;

/// The outcome of a call that the warden has executed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(super) result: i64,
    pub(super) file: FileClass,
    /// The output buffers, encoded as by [`RelocatedCall::collect_outputs`].
    pub(super) outputs: Vec<u8>,
}

/// Returns whether a call that the warden executes has an effect, so that its result cannot be discarded.
pub(super) fn moves_file_offset(nr: u32) -> bool {
    matches!(i64::from(nr), libc::SYS_read | libc::SYS_lseek)
}

/// Executes calls for one process in the warden.
#[derive(Debug, Default)]
pub(super) struct WardenExecutor {
    /// The process, or `None` if the kernel would answer the warden differently.
    pidfd: OnceCell<Option<OwnedFd>>,
    /// The kinds of the file systems seen so far, by mount ID.
    mounts: HashMap<u64, Option<LocalFileSystem>>,
}

/// A file system on which access to an open file does not depend on the caller's credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LocalFileSystem {
    Memory,
    Disk,
}

impl WardenExecutor {
    /// Executes a call of a thread whose buffers would be at `slot`. Returns `None` if its shadow thread must do that.
    pub(super) fn execute(
        &mut self,
        (pid, tid): (LocalPid, LocalPid),
        nr: u32,
        call: &RelocatedCall,
        slot: RemoteAddr,
    ) -> Option<Answer> {
        let [fd, second, third, fourth, ..] = call.args;
        let output_bytes = |address| call.sole_output_bytes(slot, address);
        let id = |id: u32| Answer { result: id.into(), file: FileClass::Other, outputs: Vec::new() };
        match i64::from(nr) {
            libc::SYS_getppid => Some(id(self.info(pid)?.ppid)),
            libc::SYS_getuid if tid == pid => Some(id(self.info(pid)?.uid)),
            libc::SYS_geteuid if tid == pid => Some(id(self.info(pid)?.euid)),
            libc::SYS_getgid if tid == pid => Some(id(self.info(pid)?.gid)),
            libc::SYS_getegid if tid == pid => Some(id(self.info(pid)?.egid)),
            libc::SYS_fstat => self.fstat(pid, fd, output_bytes(second)?),
            libc::SYS_newfstatat if fourth == libc::AT_EMPTY_PATH as u64 => {
                let path_offset = usize::try_from(second.checked_sub(slot.get())?).ok()?;
                call.input.get(path_offset).filter(|first| **first == 0)?;
                self.fstat(pid, fd, output_bytes(third)?)
            }
            libc::SYS_lseek => {
                let target = match i32::try_from(third).ok()? {
                    libc::SEEK_SET => SeekFrom::Start(second),
                    libc::SEEK_CUR => SeekFrom::Current(second.cast_signed()),
                    libc::SEEK_END => SeekFrom::End(second.cast_signed()),
                    _ => return None,
                };
                let result = self.open_file(pid, fd)?.0.seek(target).ok()?.cast_signed();
                Some(Answer { result, file: FileClass::Other, outputs: Vec::new() })
            }
            libc::SYS_read | libc::SYS_pread64 => {
                let count = output_bytes(second).filter(|bytes| *bytes as u64 == third && third > 0)?;
                self.read(pid, fd, count, (i64::from(nr) == libc::SYS_pread64).then_some(fourth))
            }
            _ => None,
        }
    }

    fn info(&self, pid: LocalPid) -> Option<pidfd::ProcessInfo> {
        pidfd::info(self.pidfd(pid)?.as_fd()).ok()
    }

    fn fstat(&mut self, pid: LocalPid, fd: u64, capacity: usize) -> Option<Answer> {
        let stat = stat::fstat_bytes(self.open_file(pid, fd)?.0.as_fd()).ok()?;
        let length = u32::try_from(stat.len()).ok().filter(|_| capacity == stat.len())?;
        Some(Answer {
            result: 0,
            file: FileClass::Other,
            outputs: [&length.to_le_bytes()[..], &stat].concat(),
        })
    }

    fn read(&mut self, pid: LocalPid, fd: u64, count: usize, offset: Option<u64>) -> Option<Answer> {
        let (mut file, file_system) = self.open_file(pid, fd)?;
        if file_system == LocalFileSystem::Disk {
            let start = offset.or_else(|| file.stream_position().ok())?;
            // Reading the whole range with RWF_NOWAIT could return part of it, and would have moved the offset by then.
            let end = start.checked_add(count as u64)?.min(file.metadata().ok()?.len());
            let is_cached =
                |at| preadv2(&file, &mut [IoSliceMut::new(&mut [0])], at, ReadWriteFlags::NOWAIT) == Ok(1);
            if start < end && !(is_cached(start) && is_cached(end - 1)) {
                return None;
            }
        }
        let mut outputs = vec![0; LENGTH_BYTES + count];
        let buffer = &mut outputs[LENGTH_BYTES..];
        let read = match offset {
            Some(offset) => file.read_at(buffer, offset),
            None => file.read(buffer),
        };
        let length = u32::try_from(read.ok()?).ok()?;
        outputs[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        outputs.truncate(LENGTH_BYTES + length as usize);
        Some(Answer { result: length.into(), file: FileClass::Regular, outputs })
    }

    /// Duplicates a descriptor of the process, if it refers to a regular file on a local file system.
    fn open_file(&mut self, pid: LocalPid, fd: u64) -> Option<(File, LocalFileSystem)> {
        let fd = i32::try_from(fd).ok()?;
        // Check before duplicating, because closing another kind of file can wait for a file server.
        let path = CString::new(format!("/proc/{pid}/fd/{fd}")).ok()?;
        let expected = stat::cached_stat(rustix::fs::CWD, &path).ok()?;
        let file_system = self.file_system_of(expected)?;
        let file = pidfd::get_fd(self.pidfd(pid)?.as_fd(), fd).ok()?;
        // Another thread may have replaced the descriptor, for example with a file in /proc that shows more to root.
        (stat::cached_stat(file.as_fd(), c"") == Ok(expected)).then(|| (file.into(), file_system))
    }

    fn file_system_of(&mut self, file: CachedStat) -> Option<LocalFileSystem> {
        if !file.is_regular {
            return None;
        }
        if self.mounts.len() >= KNOWN_MOUNTS_MAX {
            self.mounts.clear();
        }
        let look_up = || match stat::file_system_magic(file.mount_id).ok()?.cast_signed() {
            libc::TMPFS_MAGIC => Some(LocalFileSystem::Memory),
            libc::EXT4_SUPER_MAGIC | libc::XFS_SUPER_MAGIC | libc::BTRFS_SUPER_MAGIC => {
                Some(LocalFileSystem::Disk)
            }
            _ => None,
        };
        *self.mounts.entry(file.mount_id).or_insert_with(look_up)
    }

    fn pidfd(&self, pid: LocalPid) -> Option<&OwnedFd> {
        static OWN_CONTEXT: LazyLock<SecurityContext> = LazyLock::new(|| security_context(LocalPid::own()));
        // The first condition lets tests simulate an old kernel.
        let is_equivalent = || kernel::has_async_write_tracking() && security_context(pid) == *OWN_CONTEXT;
        self.pidfd.get_or_init(|| is_equivalent().then(|| pidfd::open(pid).ok()).flatten()).as_ref()
    }
}

/// A process's user namespace, which translates IDs, and its label of a security module, which may recheck open files.
type SecurityContext = (Option<PathBuf>, Option<Vec<u8>>);

fn security_context(pid: LocalPid) -> SecurityContext {
    (fs::read_link(format!("/proc/{pid}/ns/user")).ok(), fs::read(format!("/proc/{pid}/attr/current")).ok())
}

/// Size of the length that precedes each output of a call.
const LENGTH_BYTES: usize = size_of::<u32>();

/// Maximum number of mounts whose kind is remembered for one process.
const KNOWN_MOUNTS_MAX: usize = 64;
