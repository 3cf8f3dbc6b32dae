//! Reads and writes on a direct channel. The only error produced here is EAGAIN; every unusual case is left to home's
//! kernel.

use libc::{MSG_CMSG_CLOEXEC, MSG_DONTWAIT, MSG_NOSIGNAL, MSG_PEEK, MSG_TRUNC};
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use machine::units::to_usize;
use syscalls::abi::low_i32;

use super::usage::descriptor;
use super::{Outcome, Progress};
use crate::channels::protocol::ChannelId;
use crate::channels::queue::Capacity;
use crate::channels::{Channels, Phase};
use crate::guest::calls::arguments::read_words;
use crate::guest::memory::BodyMemory;
use crate::syscall::marshal::vector::{self, Segment};
use crate::syscall::marshal::{MemFault, Memory};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    In,
    Write,
}

/// Returns whether a system call reads or writes, or `None` if it is not one that a direct channel can serve.
pub(super) fn direction(nr: u32) -> Option<Direction> {
    match i64::from(nr) {
        libc::SYS_read | libc::SYS_readv | libc::SYS_recvfrom | libc::SYS_recvmsg => Some(Direction::In),
        libc::SYS_write | libc::SYS_writev | libc::SYS_sendto | libc::SYS_sendmsg => Some(Direction::Write),
        _ => None,
    }
}

/// The decoded arguments of a read, write, send or receive call.
pub(super) struct IoArgs {
    segments: Vec<Segment>,
    /// The `MSG_*` flags; `None` for the calls that also work on pipes.
    flags: Option<i32>,
    /// Address of the `msghdr` of a `recvmsg`, and its buffer for the sender's address.
    msghdr: Option<(RemoteAddr, Segment)>,
}

impl IoArgs {
    pub(super) fn from_args((nr, args): (u32, &[u64; 6]), memory: &impl Memory) -> Option<IoArgs> {
        let addr = RemoteAddr::new(args[1]);
        let plain = || vec![Segment { addr, len: args[2] }];
        let (segments, flags, msghdr) = match i64::from(nr) {
            libc::SYS_read | libc::SYS_write => (plain(), None, None),
            libc::SYS_readv | libc::SYS_writev => (vector::read(memory, addr, args[2]).ok()?, None, None),
            libc::SYS_recvfrom | libc::SYS_sendto if args[4] == 0 => (plain(), Some(args[3]), None),
            nr @ (libc::SYS_recvmsg | libc::SYS_sendmsg) => {
                let [name, name_bytes, entries, count, _, control_bytes, _] = read_words(memory, args[1])?;
                if nr == libc::SYS_sendmsg && (name != 0 || control_bytes != 0) {
                    return None;
                }
                let name =
                    Segment { addr: RemoteAddr::new(name), len: u64::try_from(low_i32(name_bytes)).ok()? };
                let segments = vector::read(memory, RemoteAddr::new(entries), count).ok()?;
                (segments, Some(args[2]), Some((addr, name)))
            }
            _ => return None,
        };
        Some(IoArgs { segments, flags: flags.map(low_i32), msghdr })
    }

    pub(super) fn total_bytes(&self) -> u64 {
        vector::total(&self.segments)
    }

    fn has_flag(&self, flag: i32) -> bool {
        self.flags.is_some_and(|flags| flags & flag != 0)
    }

    /// Locates `bytes` bytes of the call's buffers, starting at offset `skip`. Yields the address of each contiguous
    /// part in the body, and its range within those bytes.
    fn ranges(&self, skip: u64, bytes: usize) -> impl Iterator<Item = (RemoteAddr, std::ops::Range<usize>)> {
        vector::slice(&self.segments, skip, bytes as u64).into_iter().scan(0, |end, Segment { addr, len }| {
            let start = std::mem::replace(end, *end + to_usize(len));
            Some((addr, start..*end))
        })
    }
}

/// A read or write that a direct channel can serve.
pub(super) struct ChannelIo {
    pub(super) channel: ChannelId,
    direction: Direction,
    buffers: IoArgs,
    blocks: bool,
}

impl ChannelIo {
    pub(super) fn from_args(
        channels: &Channels,
        pid: HomePid,
        (nr, args): (u32, &[u64; 6]),
        memory: &impl Memory,
    ) -> Option<ChannelIo> {
        let (direction, descriptor) = (direction(nr)?, descriptor(pid, args[0]));
        let (id, channel) = channels.find(descriptor)?;
        let buffers = IoArgs::from_args((nr, args), memory)?;
        let capacity = if direction == Direction::In { channel.end.inbound } else { channel.end.outbound };
        let (flags, bytes_max) = match (capacity, direction) {
            (Capacity::Pipe(_), _) if buffers.flags.is_none() => (0, IO_BYTES_MAX),
            (Capacity::None | Capacity::Pipe(_), _) => return None,
            (Capacity::Stream(_), Direction::In) => (MSG_PEEK | MSG_CMSG_CLOEXEC, IO_BYTES_MAX),
            (Capacity::Packets(_), Direction::In) => (MSG_PEEK | MSG_CMSG_CLOEXEC | MSG_TRUNC, IO_BYTES_MAX),
            (Capacity::Stream(_), Direction::Write) => (0, IO_BYTES_MAX),
            (Capacity::Packets(size), Direction::Write) => (0, size as u64 / 2),
        };
        let is_supported = !buffers.has_flag(!(flags | MSG_DONTWAIT | MSG_NOSIGNAL))
            && (1..=bytes_max).contains(&buffers.total_bytes());
        let blocks = channel.is_blocking(descriptor) && !buffers.has_flag(MSG_DONTWAIT);
        is_supported.then_some(ChannelIo { channel: id, direction, buffers, blocks })
    }

    /// Tries the read or write on its channel. `moved` counts the bytes that a write has already transferred.
    pub(super) fn try_serve(
        &self,
        channels: &mut Channels,
        view: &BodyMemory<'_>,
        moved: &mut u64,
        progress: &mut Progress,
    ) -> Outcome {
        let tried = match (channels.get(self.channel).map(|channel| channel.phase), self.direction) {
            (Some(Phase::Open), Direction::In) => self.read(channels, view),
            (Some(Phase::Open), Direction::Write) => self.write(channels, view, moved, progress),
            (Some(Phase::FallbackStalled), _) => Ok(self.would_block(*moved)),
            _ => Ok(Outcome::AwaitsWarden),
        };
        tried.unwrap_or_else(|_| Outcome::RunAtHome(vec![self.channel]))
    }

    fn would_block(&self, moved: u64) -> Outcome {
        match moved {
            _ if self.blocks => Outcome::BlocksUntil(None),
            0 => Outcome::Done(-i64::from(libc::EAGAIN)),
            _ => Outcome::Done(moved.cast_signed()),
        }
    }

    fn read(&self, channels: &mut Channels, view: &BodyMemory<'_>) -> Result<Outcome, MemFault> {
        let Some(channel) = channels.get(self.channel) else { return Ok(self.would_block(0)) };
        let Some(front) = channel.inbound.front() else { return Ok(self.would_block(0)) };
        let bytes = front.len().min(to_usize(self.buffers.total_bytes()));
        self.buffers.ranges(0, bytes).try_for_each(|(addr, piece)| view.store(addr, &front[piece]))?;
        if let Some((header, name)) = self.buffers.msghdr {
            if !name.addr.is_null() {
                let sender = &channel.end.peer_addr;
                view.store(name.addr, &sender[..sender.len().min(to_usize(name.len))])?;
                view.store(header + MSG_NAMELEN_OFFSET, &sender.len().to_le_bytes()[..4])?;
            }
            let is_truncated = bytes < front.len() && matches!(channel.end.inbound, Capacity::Packets(_));
            let flags =
                self.buffers.flags.unwrap_or(0) & MSG_CMSG_CLOEXEC | if is_truncated { MSG_TRUNC } else { 0 };
            view.store(header + MSG_CONTROLLEN_OFFSET, &[&[0; 8][..], &flags.to_le_bytes()].concat())?;
        }
        let result = if self.buffers.has_flag(MSG_TRUNC) { front.len() } else { bytes };
        if !self.buffers.has_flag(MSG_PEEK) {
            channels.consume(self.channel, bytes);
        }
        Ok(Outcome::Done((result as u64).cast_signed()))
    }

    fn write(
        &self,
        channels: &mut Channels,
        view: &BodyMemory<'_>,
        moved: &mut u64,
        progress: &mut Progress,
    ) -> Result<Outcome, MemFault> {
        let Some(channel) = channels.get(self.channel) else { return Ok(Outcome::AwaitsWarden) };
        let wanted = to_usize(self.buffers.total_bytes().saturating_sub(*moved));
        let (key, accepted) = (channel.other_end.key, channel.outbound.writable_len(wanted));
        if accepted < wanted && !self.blocks && !channel.outbound.unread().is_empty() {
            progress.free_space_pings.get_or_insert_with(|| vec![channels.send_ping(key)]);
        }
        progress.delivery_pings.get_or_insert_with(|| channels.write_barrier(Some(key)));
        let mut all_probes = progress.delivery_pings.iter().chain(&progress.free_space_pings);
        if !all_probes.all(|probes| channels.are_pings_acked(probes)) {
            return Ok(Outcome::AwaitsWarden);
        }
        if accepted > 0 {
            let mut bytes = vec![0; accepted];
            let mut pieces = self.buffers.ranges(*moved, accepted);
            pieces.try_for_each(|(addr, piece)| view.read(addr, &mut bytes[piece]))?;
            channels.write(self.channel, bytes);
            *moved += accepted as u64;
        }
        Ok(if accepted == wanted { Outcome::Done(moved.cast_signed()) } else { self.would_block(*moved) })
    }
}

/// Maximum size of one read or write on a direct channel. From 2 GiB on, the kernel would shorten it.
const IO_BYTES_MAX: u64 = 1 << 30;

// Offsets of `msg_namelen` and `msg_controllen` in a `msghdr`. `msg_flags` follows the latter.
const MSG_NAMELEN_OFFSET: u64 = 8;
const MSG_CONTROLLEN_OFFSET: u64 = 40;
