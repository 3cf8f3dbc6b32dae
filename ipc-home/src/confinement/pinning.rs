//! Makes a call reach the paths that were checked, although another process may replace a component with a link meanwhile.
//!
//! The checked paths contain no links. An open becomes openat2(2), which can refuse them. No other call can, so the deputy
//! first opens its file or directory that way. Such a descriptor is a *pin*, and the call names it through `/proc`.

use std::ops::RangeInclusive;

use syscalls::abi::low_u32;

use super::paths::Ending;
use super::{follows_last_link, path_args};
use crate::syscall::at_home::{OpenFlags, Scope};
use crate::syscall::marshal::BoundsCheckedCall;
use crate::syscall::table::row;

/// How an authorized call must be executed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Pinning {
    /// The call names no file.
    Unneeded,
    /// As openat2(2), with the path in this argument.
    Open { path_arg: usize, how: OpenHow },
    /// With a pin for each path.
    Paths(Vec<PathToPin>),
}

/// A path argument, split at the file that must be pinned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PathToPin {
    pub(crate) arg: usize,
    pub(crate) pinned: Vec<u8>,
    /// The rest, in which the call follows no link.
    rest: Vec<u8>,
}

/// The arguments of an openat2(2) that follows no link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenHow {
    flags: u32,
    mode: u32,
}

impl Pinning {
    pub(crate) fn of(nr: u32, call: &BoundsCheckedCall<'_>) -> Pinning {
        let Some((row, home)) = row(nr).and_then(|row| Some((row, row.home_properties?))) else {
            return Pinning::Unneeded;
        };
        let paths = path_args(row).filter_map(|arg| Some((arg, call.string_arg(arg)?)));
        let paths: Vec<_> = paths.filter(|(_, path)| !path.is_empty()).collect();
        let (Some(&(path_arg, _)), args) = (paths.first(), call.args()) else { return Pinning::Unneeded };
        if let Scope::File(flags) = home.scope {
            let (flags, mode) = match flags {
                OpenFlags::Creat => (CREAT_FLAGS, args[path_arg + 1]),
                OpenFlags::InArg(i) => (low_u32(args[i]), args[i + 1]),
            };
            return Pinning::Open { path_arg, how: OpenHow::like_open(flags, low_u32(mode)) };
        }
        let split = |(arg, path): (usize, &[u8])| {
            let ending = Ending::of(path);
            let name_end = path.len() - ending.as_bytes().len();
            let at = match follows_last_link(home.scope, args, ending) {
                true => name_end,
                false => path[..name_end].iter().rposition(|byte| *byte == b'/').unwrap_or(0),
            };
            PathToPin { arg, pinned: path[..at.max(1)].to_vec(), rest: path[at..].to_vec() }
        };
        Pinning::Paths(paths.into_iter().map(split).collect())
    }
}

impl PathToPin {
    /// Returns the path that leads to the file through its pin.
    pub(crate) fn through(&self, pin: i32) -> Vec<u8> {
        [format!("/proc/thread-self/fd/{pin}").as_bytes(), &self.rest].concat()
    }
}

impl OpenHow {
    pub(crate) const PIN: OpenHow =
        OpenHow { flags: (libc::O_PATH | libc::O_CLOEXEC).cast_unsigned(), mode: 0 };

    /// The size of `struct open_how`.
    pub(crate) const BYTES: u64 = 24;

    /// Drops the bits that open(2) ignores and openat2(2) rejects.
    fn like_open(flags: u32, mode: u32) -> OpenHow {
        let flags = flags & if flags & libc::O_PATH.cast_unsigned() == 0 { OPEN_FLAGS } else { PATH_FLAGS };
        OpenHow { flags, mode: if flags & CREATING_FLAGS == 0 { 0 } else { mode & 0o7777 } }
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        [self.flags.into(), self.mode.into(), libc::RESOLVE_NO_SYMLINKS].map(u64::to_ne_bytes).concat()
    }
}

/// Returns the descriptors that a call can close or replace. A guest could otherwise put another file in the place of a pin.
pub(crate) fn closed_descriptors(nr: u32, args: &[u64; 6]) -> Option<RangeInclusive<u32>> {
    let (first, last) = match i64::from(nr) {
        libc::SYS_close => (args[0], args[0]),
        libc::SYS_dup2 | libc::SYS_dup3 => (args[1], args[1]),
        libc::SYS_close_range => (args[0], args[1]),
        _ => return None,
    };
    Some(low_u32(first)..=low_u32(last))
}

/// Returns whether a permitted call takes the lowest free descriptor, or copies all. It would notice a pin.
pub(crate) fn depends_on_open_descriptors(nr: u32) -> bool {
    use libc::*;
    [
        SYS_open,
        SYS_openat,
        SYS_creat,
        SYS_dup,
        SYS_fcntl,
        SYS_pipe,
        SYS_pipe2,
        SYS_socketpair,
        SYS_accept,
        SYS_accept4,
        SYS_recvmsg,
        SYS_recvmmsg,
        SYS_memfd_create,
        SYS_eventfd,
        SYS_eventfd2,
        SYS_epoll_create,
        SYS_epoll_create1,
        SYS_timerfd_create,
        SYS_signalfd,
        SYS_signalfd4,
        SYS_inotify_init,
        SYS_inotify_init1,
        SYS_clone,
    ]
    .contains(&nr.into())
}

/// `VALID_OPEN_FLAGS` in the kernel: the access mode, and all bits from `O_CREAT` to `__O_TMPFILE`.
const OPEN_FLAGS: u32 = 0o37_777_703;
const PATH_FLAGS: u32 =
    (libc::O_PATH | libc::O_DIRECTORY | libc::O_NOFOLLOW | libc::O_CLOEXEC).cast_unsigned();
const CREATING_FLAGS: u32 = (libc::O_CREAT | libc::O_TMPFILE & !libc::O_DIRECTORY).cast_unsigned();
const CREAT_FLAGS: u32 = (libc::O_CREAT | libc::O_WRONLY | libc::O_TRUNC).cast_unsigned();
