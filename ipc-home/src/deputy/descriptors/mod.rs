//! A deputy's descriptors: what they refer to, and home's part of the calls on them that the guest completes.

mod cached_files;
pub(super) mod changes;
mod passed_fds;
pub(super) mod write_behind;

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use rustix::fs::{getxattr, major, minor};

use super::calls::work::Call;
use crate::channels::protocol::ProcessFd;
use crate::proc_files;
use crate::proc_files::counters::ProcUsageFile;
use crate::protocol::FileClass;
use crate::syscall::at_home::{IoChunking, call_properties};
use crate::syscall::descriptors::DescriptorEffect;
use crate::syscall::marshal::{PAYLOAD_BYTES, RelocatedCall, Request};
use crate::syscall::row;
use crate::syscall::transfers::NEVER_BLOCKING_DEVICES;
use crate::syscall::vocabulary::Arg;

/// Detects from a call's output whether it read a `/proc` file with usage counters of a process of the family, and
/// returns which kind of file.
pub(super) fn classify_proc_stats_read(
    is_member: impl Fn(LocalPid) -> bool,
    reader: LocalPid,
    call: &Call,
    outputs: &[u8],
) -> Option<FileClass> {
    let reads = matches!(call.nr.into(), libc::SYS_read | libc::SYS_pread64);
    let counters = ProcUsageFile::detect(outputs.get(size_of::<u32>()..).filter(|_| reads)?)?;
    let path = descriptor_path(reader, call.first_arg)?;
    let (pid, name) = proc_files::parse_path(&path, reader.to_home_pid_at_home())?;
    let is_thread_stat = counters == ProcUsageFile::Stat && path.contains("/task/");
    (name == counters.name() && !is_thread_stat && is_member(pid.to_local_at_home()))
        .then_some(FileClass::ProcUsage(pid, counters))
}

/// Returns the kind of file behind a descriptor of the deputy, which decides how the guest may divide large calls on
/// it.
pub(super) fn file_class(pid: LocalPid, fd: u64) -> FileClass {
    let Ok(metadata) = fs::metadata(format!("/proc/{pid}/fd/{fd}")) else { return FileClass::Other };
    let kind = metadata.file_type();
    let is_endless = kind.is_char_device()
        && NEVER_BLOCKING_DEVICES.contains(&(major(metadata.rdev()), minor(metadata.rdev())));
    if is_endless || kind.is_file() || kind.is_block_device() {
        FileClass::Regular
    } else if kind.is_socket() {
        FileClass::StreamSocket
    } else {
        FileClass::Other
    }
}

/// Returns whether a call may be one piece of a larger operation that the guest has split but that must be atomic: an
/// `O_APPEND` write, or a message on a Unix socket. Such a piece fills the whole call buffer at home. Messages on other
/// sockets are smaller than that buffer.
pub(super) fn may_be_atomic_io_piece(pid: LocalPid, request: &Request) -> bool {
    let is_on_descriptor = || row(request.nr).is_some_and(|row| row.args.first() == Some(&Arg::Fd));
    let is_message_socket = || {
        let mut protocol = [0; 16];
        let length =
            getxattr(format!("/proc/{pid}/fd/{}", request.args[0]), "system.sockprotoname", &mut protocol);
        // Stream sockets have the protocol name UNIX-STREAM.
        length.is_ok_and(|length| protocol[..length] == *b"UNIX\0")
    };
    let writes = || {
        call_properties(request.nr)
            .is_some_and(|call| matches!(call.chunking, IoChunking::Writes | IoChunking::WritesAt(_)))
    };
    let appends =
        || writes() && open_flags(pid, request.args[0]).is_some_and(|flags| flags & libc::O_APPEND != 0);
    request.slot_bytes >= PAYLOAD_BYTES && is_on_descriptor() && (appends() || is_message_socket())
}

/// Returns the new descriptor if the call opened a possibly existing file, such as a pipe via `/dev/stdout`.
pub(super) fn opened_descriptor(pid: LocalPid, nr: u32, result: i64) -> Option<ProcessFd> {
    let fd = i32::try_from(result).ok().filter(|fd| is_open_call(nr) && *fd >= 0)?;
    Some(ProcessFd { pid: pid.get(), fd })
}

/// Returns whether a system call can return a new descriptor for an existing file.
pub(super) fn is_open_call(nr: u32) -> bool {
    proc_files::is_open_call(nr) || matches!(nr.into(), libc::SYS_creat | libc::SYS_pidfd_getfd)
}

/// Returns whether a call that opens a file may also truncate it.
pub(super) fn may_truncate_on_open(call: &Call) -> bool {
    let has_flag =
        |arg: usize| call.placed.as_ref().is_some_and(|placed| placed.args[arg] & libc::O_TRUNC as u64 != 0);
    match call.nr.into() {
        libc::SYS_open => has_flag(1),
        libc::SYS_openat => has_flag(2),
        nr => matches!(nr, libc::SYS_creat | libc::SYS_openat2),
    }
}

/// Returns the descriptors whose file content a call can read, change or pass to another process. The call's buffers
/// are at address `slot`.
pub(super) fn fds_with_content_access(nr: u32, placed: &RelocatedCall, slot: RemoteAddr) -> Vec<u64> {
    if ignores_file_content(nr, &placed.args) {
        return Vec::new();
    }
    let fd_args = row(nr).into_iter().flat_map(|row| row.args.iter().zip(placed.args));
    let fd_args = fd_args.filter(|(arg, _)| **arg == Arg::Fd).map(|(_, value)| value);
    passed_fds::descriptors_passed_by(nr, placed, slot).into_iter().map(u64::from).chain(fd_args).collect()
}

/// Returns whether a call on a descriptor neither reads nor changes the file's content.
fn ignores_file_content(nr: u32, args: &[u64; 6]) -> bool {
    const SEEK_DATA: u64 = libc::SEEK_DATA as u64;
    const SEEK_HOLE: u64 = libc::SEEK_HOLE as u64;
    match i64::from(nr) {
        libc::SYS_fcntl => args[1] != u64::from(libc::F_ADD_SEALS.unsigned_abs()),
        libc::SYS_lseek => !matches!(args[2] & u64::from(u32::MAX), SEEK_DATA | SEEK_HOLE),
        libc::SYS_fstat
        | libc::SYS_newfstatat
        | libc::SYS_statx
        | libc::SYS_fstatfs
        | libc::SYS_flock
        | libc::SYS_fchmod
        | libc::SYS_fchown
        | libc::SYS_fsync
        | libc::SYS_fdatasync
        | libc::SYS_linkat => true,
        _ => matches!(
            DescriptorEffect::of_call(nr, args),
            DescriptorEffect::Closes(_) | DescriptorEffect::Duplicates(_) | DescriptorEffect::Replaces(..)
        ),
    }
}

pub(super) fn is_open_for_writing(pid: LocalPid, fd: u64) -> bool {
    open_flags(pid, fd).is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY)
}

pub(super) fn descriptor_path(pid: LocalPid, fd: u64) -> Option<String> {
    fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok()?.into_os_string().into_string().ok()
}

/// Returns the `O_*` flags of a descriptor.
fn open_flags(pid: LocalPid, fd: u64) -> Option<i32> {
    procfs::FdInfo::read(pid, fd).ok()?.flags()
}
