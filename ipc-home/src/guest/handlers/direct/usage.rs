//! Classifies how a call uses the family's direct channels. An unsupported call makes every channel that it refers to
//! fall back.

use machine::pid::HomePid;
use syscalls::abi::{low_i32, low_u32};

use super::polling::{EpollCtlArgs, PollArgs};
use super::transfer::ChannelIo;
use crate::channels::protocol::{ChannelId, ProcessFd};
use crate::guest::calls::arguments::read_words;
use crate::guest::uplink::FdTable;
use crate::syscall::at_home::{Scope, call_properties, has_side_effects};
use crate::syscall::descriptors::DescriptorEffect;
use crate::syscall::marshal::Memory;
use crate::syscall::row;
use crate::syscall::vocabulary::Arg;

/// How a system call uses the family's direct channels.
pub(super) enum ChannelUse {
    Io(ChannelIo),
    Poll(PollArgs),
    EpollCtl(EpollCtlArgs),
    /// The call must run at home, and these channels must fall back first.
    NeedsFallback(Vec<ChannelId>),
}

impl ChannelUse {
    pub(super) fn classify(
        table: &FdTable,
        pid: HomePid,
        (nr, args): (u32, &[u64; 6]),
        effect: DescriptorEffect,
        memory: &impl Memory,
    ) -> ChannelUse {
        let channels = &table.channels;
        if channels.is_empty() {
            return ChannelUse::NeedsFallback(Vec::new());
        }
        let supported = match i64::from(nr) {
            libc::SYS_poll => PollArgs::from_poll_args(table, pid, args, memory),
            libc::SYS_ppoll => PollArgs::from_poll_args(table, pid, args, memory)
                .map(|usage| ChannelUse::NeedsFallback(usage.channels())),
            libc::SYS_epoll_wait => PollArgs::from_epoll_args(channels, pid, args),
            libc::SYS_epoll_pwait if args[4] == 0 => PollArgs::from_epoll_args(channels, pid, args),
            libc::SYS_epoll_ctl => {
                EpollCtlArgs::from_args(channels, pid, args, memory).map(ChannelUse::EpollCtl)
            }
            _ => ChannelIo::from_args(channels, pid, (nr, args), memory).map(ChannelUse::Io),
        };
        supported.unwrap_or_else(|| {
            ChannelUse::NeedsFallback(conflicting_channels(table, pid, (nr, args), effect, memory))
        })
    }

    pub(super) fn channels(self) -> Vec<ChannelId> {
        match self {
            ChannelUse::Io(ChannelIo { channel, .. })
            | ChannelUse::EpollCtl(EpollCtlArgs { channel, .. }) => vec![channel],
            ChannelUse::Poll(PollArgs { channels, .. }) | ChannelUse::NeedsFallback(channels) => channels,
        }
    }
}

/// Returns the direct channels that must fall back before home executes this call.
fn conflicting_channels(
    table: &FdTable,
    pid: HomePid,
    (nr, args): (u32, &[u64; 6]),
    effect: DescriptorEffect,
    memory: &impl Memory,
) -> Vec<ChannelId> {
    let [first, second, third, ..] = args.map(low_i32);
    let has_control =
        || read_words::<6>(memory, args[1]).is_none_or(|[.., control_bytes]| control_bytes != 0);
    let reach = call_properties(nr).map(|call| call.scope);
    let signals_another =
        matches!(reach, Some(Scope::Signal(target_arg)) if low_u32(args[target_arg]) != pid.get());
    let keeps_channel = matches!(second, libc::F_GETFD | libc::F_SETFD | libc::F_GETFL | libc::F_GETPIPE_SZ);
    match i64::from(nr) {
        // Bytes that are written after a signal must not arrive before it.
        nr if signals_another || nr == libc::SYS_pidfd_send_signal => {
            table.channels.iter().map(|(id, _)| id).collect()
        }
        libc::SYS_fstat
        | libc::SYS_newfstatat
        | libc::SYS_statx
        | libc::SYS_lseek
        | libc::SYS_fadvise64
        | libc::SYS_getsockname
        | libc::SYS_getpeername
        | libc::SYS_getsockopt => Vec::new(),
        libc::SYS_fcntl if keeps_channel => Vec::new(),
        libc::SYS_ioctl if args[1] == libc::TCGETS => Vec::new(),
        libc::SYS_epoll_ctl => table.channels_of(pid, |fd| fd == third),
        _ if let Some(ended) = table.channels_ended_by_call(pid, effect) => ended,
        libc::SYS_select | libc::SYS_pselect6 => table.channels_of(pid, |fd| fd < first),
        libc::SYS_sendmsg if has_control() => table.channels_of(pid, |_| true),
        libc::SYS_poll | libc::SYS_ppoll | libc::SYS_sendmmsg => table.channels_of(pid, |_| true),
        _ => {
            let arguments = || row(nr).into_iter().flat_map(|row| row.args.iter().zip(args));
            table.channels_of(pid, |fd| {
                arguments().any(|(kind, value)| *kind == Arg::Fd && low_i32(*value) == fd)
            })
        }
    }
}

/// Returns whether another program could observe the effect of this system call, so that earlier writes to direct
/// channels must be delivered first. Reads are excluded, or a pipeline stage that reads a file would wait for each of
/// its writes to be delivered.
pub(super) fn is_externally_visible(nr: u32) -> bool {
    has_side_effects(nr.into()) && !matches!(i64::from(nr), libc::SYS_read | libc::SYS_readv)
}

pub(super) fn descriptor(pid: HomePid, argument: u64) -> ProcessFd {
    ProcessFd { pid: pid.get(), fd: low_i32(argument) }
}
