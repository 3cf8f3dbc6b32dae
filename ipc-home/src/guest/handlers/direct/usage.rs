//! Classifies how a call uses the family's direct channels. An unsupported call makes every channel that it refers to
//! fall back.

use machine::pid::HomePid;

use super::polling::{EpollCtlArgs, PollArgs};
use super::transfer::ChannelIo;
use crate::channels::Channels;
use crate::channels::protocol::{ChannelId, ProcessFd};
use crate::guest::calls::arguments::read_words;
use crate::guest::{low_i32, low_u32};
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
        channels: &Channels,
        pid: HomePid,
        (nr, args): (u32, &[u64; 6]),
        memory: &impl Memory,
    ) -> ChannelUse {
        if channels.is_empty() {
            return ChannelUse::NeedsFallback(Vec::new());
        }
        let supported = match i64::from(nr) {
            libc::SYS_poll => PollArgs::from_poll_args(channels, pid, args, memory),
            libc::SYS_ppoll => PollArgs::from_poll_args(channels, pid, args, memory)
                .map(|usage| ChannelUse::NeedsFallback(usage.channels())),
            libc::SYS_epoll_wait => PollArgs::from_epoll_args(channels, pid, args),
            libc::SYS_epoll_pwait if args[4] == 0 => PollArgs::from_epoll_args(channels, pid, args),
            libc::SYS_epoll_ctl => {
                EpollCtlArgs::from_args(channels, pid, args, memory).map(ChannelUse::EpollCtl)
            }
            _ => ChannelIo::from_args(channels, pid, (nr, args), memory).map(ChannelUse::Io),
        };
        supported.unwrap_or_else(|| {
            ChannelUse::NeedsFallback(conflicting_channels(channels, pid, (nr, args), memory))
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
    channels: &Channels,
    pid: HomePid,
    (nr, args): (u32, &[u64; 6]),
    memory: &impl Memory,
) -> Vec<ChannelId> {
    let [first, second, third, ..] = args.map(low_i32);
    let has_control =
        || read_words::<6>(memory, args[1]).is_none_or(|[.., control_bytes]| control_bytes != 0);
    let reach = call_properties(nr).map(|call| call.scope);
    let signals_another =
        matches!(reach, Some(Scope::Signal(target_arg)) if low_u32(args[target_arg]) != pid.get());
    let effect = DescriptorEffect::of_call(nr, args);
    let keeps_channel = matches!(second, libc::F_GETFD | libc::F_SETFD | libc::F_GETFL | libc::F_GETPIPE_SZ);
    match i64::from(nr) {
        // Bytes that are written after a signal must not arrive before it.
        nr if signals_another || nr == libc::SYS_pidfd_send_signal => {
            channels.iter().map(|(id, _)| id).collect()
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
        libc::SYS_epoll_ctl => channels_of(channels, pid, |fd| fd == third),
        _ if let DescriptorEffect::Replaces(old, new) = effect => {
            channels_of(channels, pid, |fd| fd == old || fd == new)
        }
        _ if let DescriptorEffect::ClosesRange(first, _) = effect => {
            channels_of(channels, pid, |fd| fd >= first)
        }
        libc::SYS_select | libc::SYS_pselect6 => channels_of(channels, pid, |fd| fd < first),
        libc::SYS_sendmsg if has_control() => channels_of(channels, pid, |_| true),
        libc::SYS_poll | libc::SYS_ppoll | libc::SYS_sendmmsg => channels_of(channels, pid, |_| true),
        _ => {
            let arguments = || row(nr).into_iter().flat_map(|row| row.args.iter().zip(args));
            channels_of(channels, pid, |fd| {
                arguments().any(|(kind, value)| *kind == Arg::Fd && low_i32(*value) == fd)
            })
        }
    }
}

/// Returns the channels for which a process has a matching descriptor, or that a matching epoll descriptor watches.
pub(super) fn channels_of(
    channels: &Channels,
    pid: HomePid,
    matches_fd: impl Fn(i32) -> bool,
) -> Vec<ChannelId> {
    let matching = channels.iter().filter(|(_, channel)| {
        let mut descriptors =
            channel.end.holders.iter().map(|(descriptor, _)| descriptor).chain(&channel.end.epolls);
        descriptors.any(|descriptor| descriptor.pid == pid.get() && matches_fd(descriptor.fd))
    });
    matching.map(|(id, _)| id).collect()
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
