//! Executes calls in the warden itself, which saves two context switches and several ptrace calls each.
//!
//! The warden is root and has its own limits and cgroup. It therefore takes only calls that check no permission, consume
//! no quota, raise no signal and do not wait:
//!
//! - `getppid` and the user and group IDs;
//! - `fstat`, `lseek` and reads of cached data, on a regular file of a local file system.
//!
//! It takes them only from a main thread, because other threads can have their own IDs, label and descriptor table.
//! An attempt that fails has no effect. The shadow thread then executes the call, so every error is the program's own.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::LazyLock;

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::security_label;
use machine::sys::stat::{self, CachedStat};
use machine::sys::{kernel, pidfd};
use rustix::fs::{OFlags, fcntl_getfl};

use crate::protocol::FileClass;
use crate::syscall::marshal::RelocatedCall;

/// The outcome of a call that the warden has executed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) result: i64,
    pub(crate) file: FileClass,
    /// The output buffers, encoded as by [`RelocatedCall::collect_outputs`].
    pub(crate) outputs: Vec<u8>,
}

/// Returns whether a call that the warden executes has an effect, so that its result cannot be discarded.
pub(crate) fn moves_file_offset(nr: u32) -> bool {
    matches!(i64::from(nr), libc::SYS_read | libc::SYS_lseek)
}

/// Executes calls for one process in the warden.
#[derive(Debug, Default)]
pub(crate) struct WardenExecutor {
    /// The process, or `None` if the kernel would answer the warden differently.
    process: OnceCell<Option<ProcessHandles>>,
    /// The kinds of the file systems seen so far, by mount ID.
    mounts: HashMap<u64, Option<FileSystem>>,
    /// The device and inode of the file that was last read ahead, and the part of it that was found in the page cache.
    last_read_ahead: ((u64, u64), Range<u64>),
}

#[derive(Debug)]
struct ProcessHandles {
    pidfd: OwnedFd,
    /// The file with the process's label, if a security module is active.
    label: Option<File>,
}

impl WardenExecutor {
    /// Executes a call of the main thread whose buffers would be at `slot`. Returns `None` if its shadow thread must do that.
    pub(crate) fn execute(
        &mut self,
        pid: LocalPid,
        nr: u32,
        call: &RelocatedCall,
        slot: RemoteAddr,
    ) -> Option<Answer> {
        let [fd, second, third, fourth, ..] = call.args;
        let output_bytes = |address| call.sole_output_bytes(slot, address);
        let id = |id: u32| Answer { result: id.into(), file: FileClass::Other, outputs: Vec::new() };
        match i64::from(nr) {
            libc::SYS_getppid => Some(id(self.info(pid)?.ppid)),
            libc::SYS_getuid => Some(id(self.info(pid)?.uid)),
            libc::SYS_geteuid => Some(id(self.info(pid)?.euid)),
            libc::SYS_getgid => Some(id(self.info(pid)?.gid)),
            libc::SYS_getegid => Some(id(self.info(pid)?.egid)),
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
                let result = self
                    .open_file(pid, fd)
                    // A read that waits for a writer holds the lock on the offset.
                    .filter(|(file, file_system)| {
                        is_read_only(file) && file_system.has(Capability::UnlockedReads)
                    })?
                    .0
                    .seek(target)
                    .ok()?
                    .cast_signed();
                Some(Answer { result, file: FileClass::Other, outputs: Vec::new() })
            }
            libc::SYS_read | libc::SYS_pread64 => {
                let count = output_bytes(second).filter(|bytes| *bytes as u64 == third && third > 0)?;
                self.read(pid, fd, count, (i64::from(nr) == libc::SYS_pread64).then_some(fourth))
            }
            _ => None,
        }
    }

    /// Reads a part of a file without moving its offset, and also returns the file that was read. Returns `None` if the
    /// part is not in the page cache, and at the end of the file.
    pub(crate) fn read_ahead(
        &mut self,
        pid: LocalPid,
        fd: i32,
        start: u64,
        bytes: u64,
    ) -> Option<(Vec<u8>, File)> {
        let (file, file_system) = self.open_file(pid, fd.try_into().ok()?)?;
        let metadata = file.metadata().ok()?;
        let checked = metadata.len().saturating_sub(start).min(match file_system {
            FileSystem::Tmpfs => bytes,
            _ => READ_AHEAD_CACHED_BYTES,
        });
        let (inode, end) = ((metadata.dev(), metadata.ino()), start + checked);
        let read_end = end.min(start.saturating_add(bytes));
        // Checking the whole readahead window again for each piece would take longer than reading the piece.
        let (last_inode, last) = std::mem::take(&mut self.last_read_ahead);
        let unchecked = if last_inode == inode && last.contains(&start) {
            last.end.clamp(read_end, end)
        } else {
            read_end
        };
        let is_cached = |range| reads_from_cache(&file, range);
        if checked == 0 || !is_cached(start..read_end) || !is_cached(unchecked..end) {
            return None;
        }
        self.last_read_ahead = (inode, start..end);
        let mut data = vec![0; usize::try_from(read_end - start).ok()?];
        file_system.read_cached(&file, &mut data, start).then_some((data, file))
    }

    /// Duplicates a descriptor of a regular file on a local file system.
    pub(crate) fn duplicate(&mut self, pid: LocalPid, fd: i32) -> Option<File> {
        Some(self.open_file(pid, u64::try_from(fd).ok()?)?.0)
    }

    fn info(&self, pid: LocalPid) -> Option<pidfd::ProcessInfo> {
        pidfd::info(self.process(pid)?.pidfd.as_fd()).ok()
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
        file_system.has(Capability::UnlockedReads).then_some(())?;
        let start = offset.or_else(|| is_read_only(&file).then(|| file.stream_position().ok())?)?;
        let rest = file.metadata().ok()?.len().saturating_sub(start);
        let checked = match file_system {
            FileSystem::Tmpfs => rest.min(count as u64),
            // A read can start readahead, which would be charged to the warden, unless the rest of the file is cached.
            _ => Some(rest).filter(|rest| *rest <= DISK_FILE_REST_BYTES_MAX)?,
        };
        if !reads_from_cache(&file, start..start + checked) {
            return None;
        }
        read_into_answer(count, |buffer| match offset {
            Some(offset) => file.read_at(buffer, offset),
            None => file.read(buffer),
        })
    }

    /// Duplicates a descriptor of the process, if it refers to a regular file on a local file system.
    fn open_file(&mut self, pid: LocalPid, fd: u64) -> Option<(File, FileSystem)> {
        let fd = i32::try_from(fd).ok()?;
        // Check before duplicating, because closing another kind of file can wait for a file server.
        let path = CString::new(format!("/proc/{pid}/fd/{fd}")).ok()?;
        let expected = stat::cached_stat(rustix::fs::CWD, &path).ok()?;
        let file_system = self.file_system_of(expected)?;
        let process = self.process(pid)?;
        // A security module may recheck open files, and the program can change its label at any time.
        let label = process.label.as_ref().and_then(read_label);
        if !security_label::are_equivalent(label.as_deref(), OWN_LABEL.as_deref()) {
            return None;
        }
        let file = pidfd::get_fd(process.pidfd.as_fd(), fd).ok()?;
        // Another thread may have replaced the descriptor, for example with a file in /proc that shows more to root.
        (stat::cached_stat(file.as_fd(), c"") == Ok(expected)).then(|| (file.into(), file_system))
    }

    fn file_system_of(&mut self, file: CachedStat) -> Option<FileSystem> {
        if !file.is_regular {
            return None;
        }
        if self.mounts.len() >= KNOWN_MOUNTS_MAX {
            self.mounts.clear();
        }
        let look_up = || {
            let file_system =
                FileSystem::from_magic(stat::file_system_magic(file.mount_id).ok()?.cast_signed());
            file_system.has(Capability::WatchedFiles).then_some(file_system)
        };
        *self.mounts.entry(file.mount_id).or_insert_with(look_up)
    }

    fn process(&self, pid: LocalPid) -> Option<&ProcessHandles> {
        let open = || {
            // A user namespace translates IDs. The first condition lets tests simulate an old kernel.
            let user_namespace = |pid| procfs::namespace(pid, "user");
            (kernel::has_async_write_tracking() && user_namespace(pid) == user_namespace(LocalPid::own()))
                .then(|| Some(ProcessHandles { pidfd: pidfd::open(pid).ok()?, label: open_label(pid) }))?
        };
        self.process.get_or_init(open).as_ref()
    }
}

/// Returns the outcome of a read of up to `count` bytes from a regular file, which `read` performs.
fn read_into_answer(count: usize, read: impl FnOnce(&mut [u8]) -> io::Result<usize>) -> Option<Answer> {
    let mut outputs = vec![0; LENGTH_BYTES + count];
    let length = u32::try_from(read(&mut outputs[LENGTH_BYTES..]).ok()?).ok()?;
    outputs[..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    outputs.truncate(LENGTH_BYTES + length as usize);
    Some(Answer { result: length.into(), file: FileClass::Regular, outputs })
}

/// Returns whether reading a range of a file needs no I/O. `O_DIRECT` bypasses the page cache.
fn reads_from_cache(file: &File, range: Range<u64>) -> bool {
    fcntl_getfl(file).is_ok_and(|flags| !flags.contains(OFlags::DIRECT))
        && (range.is_empty() || stat::is_cached(file.as_fd(), range))
}

/// Returns whether a file is not open for writing. Otherwise a blocked writer may hold the lock on its offset.
fn is_read_only(file: &File) -> bool {
    fcntl_getfl(file).is_ok_and(|flags| flags & OFlags::ACCMODE == OFlags::RDONLY)
}

fn open_label(pid: LocalPid) -> Option<File> {
    File::open(format!("/proc/{pid}/attr/current")).ok().filter(|file| read_label(file).is_some())
}

fn read_label(file: &File) -> Option<Vec<u8>> {
    let mut label = vec![0; LABEL_BYTES_MAX];
    let length = file.read_at(&mut label, 0).ok()?;
    label.truncate(length);
    Some(label)
}

static OWN_LABEL: LazyLock<Option<Vec<u8>>> = LazyLock::new(|| read_label(&open_label(LocalPid::own())?));

/// Maximum size of a security label that is compared.
const LABEL_BYTES_MAX: usize = 256;

/// Maximum number of bytes between a read and the end of a file on disk, which must all be checked.
const DISK_FILE_REST_BYTES_MAX: u64 = 2 << 20;

/// Number of bytes from the start of a chunk that must be cached in a file on disk. It exceeds the usual readahead
/// windows, so that reading it starts no I/O unless pages are evicted after they were checked.
const READ_AHEAD_CACHED_BYTES: u64 = 8 << 20;

/// Size of the length that precedes each output of a call.
const LENGTH_BYTES: usize = size_of::<u32>();

/// Maximum number of mounts whose kind is remembered for one process.
const KNOWN_MOUNTS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    fn number(file: &impl AsRawFd) -> u64 {
        file.as_raw_fd().unsigned_abs().into()
    }

    #[test]
    fn only_reads_that_cannot_wait_or_depend_on_the_reader_are_executed() {
        let (mut executor, pid) = (WardenExecutor::default(), LocalPid::own());
        let mut written = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        written.write_all(b"abcdef").unwrap();
        written.as_file().set_len(1 << 20).unwrap();
        let mut file = File::open(written.path()).unwrap();
        let (pipe, mut pipe_input) = io::pipe().unwrap();
        pipe_input.write_all(b"x").unwrap();
        let status = File::open("/proc/self/status").unwrap();
        for refused in [number(&pipe), number(&status), number(written.as_file()), 1 << 20] {
            assert_eq!(executor.read(pid, refused, 1, None), None);
        }
        assert_eq!(executor.read(pid, number(&file), 4, Some(1 << 19)), None, "this page is not cached");

        let is_supported = stat::cached_stat(file.as_fd(), c"")
            .and_then(|stat| stat::file_system_magic(stat.mount_id))
            .is_ok();
        let mut read = |offset| executor.read(pid, number(&file), 4, offset).map(|answer| answer.outputs);
        assert_eq!(read(None), is_supported.then(|| b"\x04\0\0\0abcd".to_vec()));
        assert_eq!(read(Some(1)), is_supported.then(|| b"\x04\0\0\0bcde".to_vec()));
        assert_eq!(read(Some(1 << 20)), is_supported.then(|| vec![0; 4]));
        assert_eq!(file.stream_position().unwrap(), if is_supported { 4 } else { 0 });

        let mut read_ahead = |fd, offset| Some(executor.read_ahead(pid, fd, offset, 2)?.0);
        assert_eq!(read_ahead(file.as_raw_fd(), 1), is_supported.then(|| b"bc".to_vec()));
        for (fd, offset) in [(pipe.as_raw_fd(), 0), (file.as_raw_fd(), 1 << 19), (file.as_raw_fd(), u64::MAX)]
        {
            assert_eq!(read_ahead(fd, offset), None);
        }
        assert_eq!(file.stream_position().unwrap(), if is_supported { 4 } else { 0 });

        // tmpfs accepts this flag since Linux 6.6.
        if rustix::fs::fcntl_setfl(&file, OFlags::DIRECT).is_ok() {
            assert_eq!(executor.read(pid, number(&file), 4, Some(0)), None);
            assert!(executor.read_ahead(pid, file.as_raw_fd(), 0, 2).is_none());
        }
    }
}
