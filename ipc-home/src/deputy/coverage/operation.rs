//! Classifies the work of a shadow thread by what it can change. Work is an effect unless it is known not to be.

use std::ops::Range;

use file_cache::DescriptorChange;
use migration::process::deadline::is_interruption;
use syscalls::abi::low_i32;

use crate::deputy::calls::work::{MAP_SHARED, Work};
use crate::syscall::at_home::{Repeatability, call_properties};
use crate::syscall::commands::ioctl_name;
use crate::syscall::marshal::PointerSite;

/// The kind of change that a work item can make at home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// Changes nothing, whatever the result.
    Query,
    /// Changes nothing until data or an event is consumed.
    Receive,
    /// Advances the offset of a regular file. On other descriptors it counts as `Receive`.
    Read(i32),
    /// Reads a regular file without moving its offset. On other descriptors it counts as `Receive`.
    ReadAt(i32),
    /// Lists a directory.
    List(i32),
    /// Moves the file offset, and returns the new one.
    Seek(i32),
    /// Sets the file offset to this value, and has no result.
    SetOffset(i32, u64),
    Write(i32),
    /// Opens a file for reading, and returns the descriptor.
    Open,
    /// Creates this descriptor for a file that the guest has opened from its cache, and has no result.
    Install(i32),
    /// Closes a descriptor or changes its flags.
    ChangeDescriptor(i32),
    /// Unmaps a range, or replaces it with a private mapping.
    Remap(Range<u64>),
    Effect,
}

impl Operation {
    pub(super) fn of_work(work: &Work) -> Operation {
        match work {
            // The argument for the new limit is zero here, like every pointer.
            Work::Call { request, .. } if i64::from(request.nr) == libc::SYS_prlimit64 => {
                let sets_limit = request.fixups.iter().any(|fixup| fixup.place == PointerSite::Arg(2));
                if sets_limit { Operation::Effect } else { Operation::Query }
            }
            Work::Call { request, .. } => Operation::of_call(request.nr, &request.args),
            Work::MapFile { args: [start, length, _, flags, ..], .. } if flags & MAP_SHARED == 0 => {
                Operation::Remap(*start..start.saturating_add(*length))
            }
            Work::Unmap { range, .. } => Operation::Remap(range.clone()),
            // An empty batch only asks for a grant.
            Work::Write(_, data) if data.is_empty() => Operation::Query,
            Work::Write(batch, _) => Operation::Write(batch.fd),
            Work::DescriptorChange(DescriptorChange::Seek(fd, offset)) => Operation::SetOffset(*fd, *offset),
            Work::DescriptorChange(DescriptorChange::Close(fd)) => Operation::ChangeDescriptor(*fd),
            Work::LocalOpen(open, _) => Operation::Install(open.fd),
            // The point has its own masks and list heads. Each change of the leader is a work item too.
            Work::SignalMask(_) | Work::RobustList | Work::ChangesOfLeader | Work::ReleasePins => {
                Operation::Query
            }
            Work::MapFile { .. }
            | Work::Clone { .. }
            | Work::Exec { .. }
            | Work::RemoteAccess { .. }
            | Work::DescriptorChange(DescriptorChange::Duplicate { .. })
            | Work::SignalAction(..)
            | Work::Exit { .. }
            | Work::ProcessKilled(_) => Operation::Effect,
        }
    }

    pub(super) fn of_call(nr: u32, args: &[u64; 6]) -> Operation {
        let [fd, second, third] = [args[0], args[1], args[2]].map(low_i32);
        let open = |flags| {
            let is_read_only = flags & (libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) == 0;
            if is_read_only { Operation::Open } else { Operation::Effect }
        };
        match i64::from(nr) {
            libc::SYS_read | libc::SYS_readv => Operation::Read(fd),
            libc::SYS_pread64 | libc::SYS_preadv => Operation::ReadAt(fd),
            libc::SYS_write | libc::SYS_writev => Operation::Write(fd),
            libc::SYS_getdents | libc::SYS_getdents64 => Operation::List(fd),
            libc::SYS_lseek if args[1] == 0 && third == libc::SEEK_CUR => Operation::Query,
            libc::SYS_lseek => Operation::Seek(fd),
            libc::SYS_open => open(second),
            libc::SYS_openat => open(third),
            libc::SYS_close => Operation::ChangeDescriptor(fd),
            libc::SYS_ioctl => match ioctl_name(nr, args) {
                Some("TCGETS" | "TIOCGPGRP" | "TIOCGWINSZ" | "FIONREAD") => Operation::Query,
                Some("FIOCLEX" | "FIONCLEX") => Operation::ChangeDescriptor(fd),
                _ => Operation::Effect,
            },
            libc::SYS_fcntl => match second {
                libc::F_GETFD | libc::F_GETFL | libc::F_GETLK => Operation::Query,
                libc::F_SETFD => Operation::ChangeDescriptor(fd),
                _ => Operation::Effect,
            },
            libc::SYS_fadvise64 => Operation::Query,
            libc::SYS_futex
                if matches!(second & libc::FUTEX_CMD_MASK, libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET) =>
            {
                Operation::Receive
            }
            libc::SYS_recvfrom | libc::SYS_recvmsg | libc::SYS_accept | libc::SYS_accept4 => {
                Operation::Receive
            }
            libc::SYS_waitid | libc::SYS_rt_sigtimedwait => Operation::Receive,
            _ if returns_zero_without_events(nr) => Operation::Receive,
            _ if call_properties(nr).is_some_and(|call| call.repeatability == Repeatability::Repeatable) => {
                Operation::Query
            }
            _ => Operation::Effect,
        }
    }
}

/// Even `poll` and `select` can consume an event, such as a change of `/proc/self/mounts` or of a sysctl.
fn returns_zero_without_events(nr: u32) -> bool {
    matches!(
        i64::from(nr),
        libc::SYS_wait4
            | libc::SYS_epoll_wait
            | libc::SYS_epoll_pwait
            | libc::SYS_epoll_pwait2
            | libc::SYS_poll
            | libc::SYS_ppoll
            | libc::SYS_select
            | libc::SYS_pselect6
    )
}

/// A read that returns 0 may have consumed an empty datagram or Ctrl-D, and one that fails a socket's pending error.
pub(super) fn has_received_nothing(nr: u32, result: i64) -> bool {
    is_interruption(result)
        || result == -i64::from(libc::EAGAIN)
        || result == 0 && returns_zero_without_events(nr)
}
