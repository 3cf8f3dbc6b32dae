//! Classifies how a call uses the family's direct channels. An unsupported call makes every channel that it refers to
//! fall back.

use super::polling::{Control, Poll};
use super::transfer::Transfer;
use crate::guest::{low_i32, low_u32};
use crate::syscall::at_home::{Reach, at_home, is_lasting};
use crate::syscall::marshal::Memory;
use crate::syscall::row;
use crate::syscall::vocabulary::Arg;
use crate::ways::Ways;
use crate::ways::protocol::{Descriptor, WayId};

pub(super) enum Usage {
    Transfer(Transfer),
    Poll(Poll),
    Control(Control),
    /// The call must run at home, and these channels must fall back first.
    Other(Vec<WayId>),
}

impl Usage {
    pub(super) fn of(ways: &Ways, pid: u32, (nr, args): (u32, &[u64; 6]), memory: &impl Memory) -> Usage {
        if ways.is_empty() {
            return Usage::Other(Vec::new());
        }
        let known = match i64::from(nr) {
            libc::SYS_poll => Poll::of_array(ways, pid, args, memory),
            libc::SYS_ppoll => {
                Poll::of_array(ways, pid, args, memory).map(|usage| Usage::Other(usage.ways()))
            }
            libc::SYS_epoll_wait => Poll::of_epoll(ways, pid, args),
            libc::SYS_epoll_pwait if args[4] == 0 => Poll::of_epoll(ways, pid, args),
            libc::SYS_epoll_ctl => Control::of(ways, pid, args, memory).map(Usage::Control),
            _ => Transfer::of(ways, pid, (nr, args), memory).map(Usage::Transfer),
        };
        known.unwrap_or_else(|| Usage::Other(in_the_way(ways, pid, (nr, args), memory)))
    }

    pub(super) fn ways(self) -> Vec<WayId> {
        match self {
            Usage::Transfer(Transfer { way, .. }) | Usage::Control(Control { way, .. }) => vec![way],
            Usage::Poll(Poll { ways, .. }) | Usage::Other(ways) => ways,
        }
    }
}

fn in_the_way(ways: &Ways, pid: u32, (nr, args): (u32, &[u64; 6]), memory: &impl Memory) -> Vec<WayId> {
    let [first, second, third, ..] = args.map(low_i32);
    let has_control = || words::<6>(memory, args[1]).is_none_or(|[.., control_bytes]| control_bytes != 0);
    let signals_another =
        matches!(at_home(nr).map(|call| call.reach), Some(Reach::Signal(whom)) if low_u32(args[whom]) != pid);
    match i64::from(nr) {
        // Bytes that are written after a signal must not arrive before it.
        nr if signals_another || nr == libc::SYS_pidfd_send_signal => ways.iter().map(|(id, _)| id).collect(),
        libc::SYS_fstat
        | libc::SYS_newfstatat
        | libc::SYS_statx
        | libc::SYS_lseek
        | libc::SYS_fadvise64
        | libc::SYS_getsockname
        | libc::SYS_getpeername
        | libc::SYS_getsockopt => Vec::new(),
        libc::SYS_fcntl
            if matches!(second, libc::F_GETFD | libc::F_SETFD | libc::F_GETFL | libc::F_GETPIPE_SZ) =>
        {
            Vec::new()
        }
        libc::SYS_ioctl if args[1] == libc::TCGETS => Vec::new(),
        libc::SYS_epoll_ctl => ways_of(ways, pid, |fd| fd == third),
        libc::SYS_dup2 | libc::SYS_dup3 => ways_of(ways, pid, |fd| fd == first || fd == second),
        libc::SYS_close_range => ways_of(ways, pid, |fd| fd >= first),
        libc::SYS_select | libc::SYS_pselect6 => ways_of(ways, pid, |fd| fd < first),
        libc::SYS_sendmsg if has_control() => ways_of(ways, pid, |_| true),
        libc::SYS_poll | libc::SYS_ppoll | libc::SYS_sendmmsg => ways_of(ways, pid, |_| true),
        _ => {
            let arguments = || row(nr).into_iter().flat_map(|row| row.args.iter().zip(args));
            ways_of(ways, pid, |fd| {
                arguments().any(|(kind, value)| *kind == Arg::Fd && low_i32(*value) == fd)
            })
        }
    }
}

/// Returns the channels for which a process has a matching descriptor, or that a matching epoll descriptor watches.
pub(super) fn ways_of(ways: &Ways, pid: u32, is_meant: impl Fn(i32) -> bool) -> Vec<WayId> {
    let meant = ways.iter().filter(|(_, way)| {
        let mut descriptors = way.end.holders.iter().map(|(descriptor, _)| descriptor).chain(&way.end.epolls);
        descriptors.any(|descriptor| descriptor.pid == pid && is_meant(descriptor.fd))
    });
    meant.map(|(id, _)| id).collect()
}

/// Returns whether another program could observe this one's progress through the call. Reads are excluded, or a
/// pipeline stage that reads a file would wait for each of its writes to be delivered.
pub(super) fn tells_others(nr: u32) -> bool {
    is_lasting(nr.into()) && !matches!(i64::from(nr), libc::SYS_read | libc::SYS_readv)
}

pub(super) fn descriptor(pid: u32, argument: u64) -> Descriptor {
    Descriptor { pid, fd: low_i32(argument) }
}

pub(super) fn words<const N: usize>(memory: &impl Memory, addr: u64) -> Option<[u64; N]> {
    let mut raw = [[0; 8]; N];
    memory.read(addr, raw.as_flattened_mut()).ok()?;
    Some(raw.map(u64::from_le_bytes))
}
