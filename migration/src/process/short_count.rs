//! Recognises a transfer that a ptrace stop has ended with a short count.
//!
//! A blocking `write` returns early only for a signal or an error, and many programs ignore its count. The registers do
//! not show why a call has returned, so any short count at a stop is blamed on the stop if the call waits for all its
//! bytes on that kind of file. If an error or the end of a stream was the cause, the rest transfers nothing.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOINTR, ERESTARTSYS, Registers};
use machine::sys::{pidfd, procvm};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SendFlags, SocketType, send, sockopt};
use rustix::termios::{LocalModes, SpecialCodeIndex, tcgetattr};
use syscalls::abi::{IOVECS_MAX, low_i32};
use syscalls::transfers::{MAX_RW_COUNT, NEVER_BLOCKING_DEVICES, Payload, Transfer, TransferKind};

use crate::process::call_site::SYSCALL_OPCODE;
use crate::process::memory::read_words;

/// How a stop's effect on a transfer is undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShortCount {
    /// The call has consumed nothing, and is [repeated](repeat_call).
    Repeat,
    /// The remaining bytes are transferred, and the counts are added.
    Continue,
}

impl ShortCount {
    /// Inspects the registers of a stopped thread of process `pid`, whose descriptors must be on this node. An
    /// interrupted `recvmmsg` leaves its restart code as the error of the socket, which this clears.
    #[must_use]
    pub fn detect(pid: LocalPid, registers: &Registers) -> Option<ShortCount> {
        let args = registers.arguments();
        // The upper half of the number may hold a deadline.
        let transfer = Transfer::of_call(registers.orig_rax & u64::from(u32::MAX), &args)?;
        if registers.rax.cast_signed() <= 0 || is_set_up_for_restart(pid, registers) {
            return None;
        }
        let buffers = Buffers::read(pid, transfer.payload, &args)?;
        let total = buffers.total_bytes();
        if registers.rax >= total
            || buffers.receives_control(transfer)
            || !waits_for_all(pid, transfer, total)?
            || could_miss_the_rest(pid, transfer, total - registers.rax)
            || is_write_to_closed_socket(pid, transfer)
        {
            return None;
        }
        if (transfer.kind, transfer.payload) == (TransferKind::ReceiveAll, Payload::Messages) {
            let _ = sockopt::socket_error(duplicate(pid, transfer)?);
        }
        let is_repeatable = matches!(transfer.kind, TransferKind::PeekAll | TransferKind::Random);
        Some(if is_repeatable { ShortCount::Repeat } else { ShortCount::Continue })
    }
}

/// Returns whether `rax` holds the number of a call that the kernel has just rewound, and not an equal count.
fn is_set_up_for_restart(pid: LocalPid, registers: &Registers) -> bool {
    let mut code = [0; 2];
    registers.rax == registers.orig_rax
        && procvm::read(pid, RemoteAddr::new(registers.rip), &mut code).is_ok()
        && code == SYSCALL_OPCODE
}

/// Returns the registers with which a thread makes the call again from which it has just returned.
#[must_use]
pub fn repeat_call(registers: Registers) -> Registers {
    Registers { rax: ERESTARTNOINTR.cast_unsigned(), ..registers }
}

/// Returns whether these are the registers of an interrupted receive that would not have blocked. A guest cannot know
/// that of a call for which the family comes home.
pub(crate) fn is_receive_without_wait(pid: LocalPid, registers: &Registers) -> bool {
    let args = registers.arguments();
    let blocks = |transfer: Transfer| {
        let flags = procfs::FdInfo::read(pid, low_i32(transfer.fd)).ok()?.flags()?;
        let total = Buffers::read(pid, transfer.payload, &args)?.total_bytes();
        let socket = duplicate(pid, transfer)?;
        // This fails for any other file, whose `poll` could wait for a user's FUSE server.
        let socket_type = sockopt::socket_type(&socket).ok()?;
        let mut polled = [PollFd::new(&socket, PollFlags::IN | PollFlags::RDHUP)];
        poll(&mut polled, Some(&Timespec::default())).ok()?;
        let is_ready = !polled[0].revents().is_empty();
        let has_ended = !(polled[0].revents() - PollFlags::IN).is_empty();
        let has_all = match socket_type {
            _ if transfer.payload == Payload::Messages && total > 1 => false,
            SocketType::STREAM => rustix::io::ioctl_fionread(&socket).ok()? >= total,
            _ => is_ready,
        };
        Some(flags & libc::O_NONBLOCK == 0 && !has_ended && !has_all)
    };
    registers.rax.cast_signed() == ERESTARTSYS
        && Transfer::of_call(registers.orig_rax, &args).is_some_and(|transfer| {
            transfer.kind == TransferKind::ReceiveAll && blocks(transfer) != Some(true)
        })
}

/// Returns whether a stop could shorten this call beyond repair. When `recvmsg` returns, the kernel overwrites the size
/// of its control buffer, so a continuation would drop the descriptors that arrive with the remaining bytes.
pub(crate) fn must_not_be_stopped(pid: LocalPid, nr: u64, args: &[u64; 6]) -> bool {
    let Some(transfer) = Transfer::of_call(nr, args).filter(|it| it.payload == Payload::Message) else {
        return false;
    };
    Buffers::read(pid, transfer.payload, args).is_some_and(|buffers| {
        let total = buffers.total_bytes();
        buffers.receives_control(transfer) && total > 1 && waits_for_all(pid, transfer, total) == Some(true)
    })
}

fn file_type(pid: LocalPid, transfer: Transfer) -> Option<FileType> {
    let path = format!("/proc/{pid}/fd/{}", low_i32(transfer.fd));
    let file = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    Some(FileType::from_raw_mode(file.stx_mode.into()))
}

/// Returns the event that the rest of a blocking transfer waits for, if `poll` reports it exactly when a byte can move. It
/// does not for a write to a socket or terminal, which can succeed or fail without `POLLOUT`.
pub(super) fn awaited_event(pid: LocalPid, transfer: Transfer) -> Option<PollFlags> {
    // Unlike the transfer, `poll` does not hold its file. Another thread could give the descriptor to another one meanwhile.
    procfs::threads(pid).ok().filter(|threads| threads.len() == 1)?;
    let flags = procfs::FdInfo::read(pid, low_i32(transfer.fd)).ok()?.flags()?;
    if transfer.is_nonblocking || flags & libc::O_NONBLOCK != 0 || transfer.payload == Payload::Messages {
        return None;
    }
    match (transfer.kind, file_type(pid, transfer)?) {
        (TransferKind::Write, FileType::Fifo) => Some(PollFlags::OUT),
        (TransferKind::ReceiveAll, FileType::Socket) => {
            let socket = duplicate(pid, transfer)?;
            // The kernel restarts no call that has a timeout.
            let has_timeout = sockopt::socket_timeout(&socket, sockopt::Timeout::Recv).ok()?.is_some();
            (!has_timeout && receive_minimum(&socket)? <= 1).then_some(PollFlags::IN)
        }
        _ => None,
    }
}

/// The memory that a transfer reads or writes.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    /// The address and length of each part.
    pub(super) segments: Vec<[u64; 2]>,
    /// The address of the program's array of iovecs, if it has one.
    pub(super) array: u64,
    has_control: bool,
}

impl Buffers {
    /// Decodes the arguments of a transfer. Returns `None` if the kernel would reject them.
    pub(super) fn read(pid: LocalPid, payload: Payload, args: &[u64; 6]) -> Option<Buffers> {
        let single = |segment| Some(Buffers { segments: vec![segment], ..Buffers::default() });
        let open = || File::open(format!("/proc/{pid}/mem")).ok();
        match payload {
            Payload::Buffer => single([args[1], args[2]]),
            Payload::Length(arg) => single([0, args[arg]]),
            Payload::Messages => single([0, (args[2] & u64::from(u32::MAX)).min(IOVECS_MAX)]),
            Payload::Iovecs => Buffers::read_iovecs(&open()?, args[1], args[2]),
            Payload::Message => {
                let memory = open()?;
                let [_, _, array, count, control] = read_words(&memory, args[1]).ok()?;
                Some(Buffers { has_control: control != 0, ..Buffers::read_iovecs(&memory, array, count)? })
            }
        }
    }

    fn read_iovecs(memory: &File, array: u64, count: u64) -> Option<Buffers> {
        if count > IOVECS_MAX {
            return None;
        }
        let segments =
            (0..count).map(|index| read_words(memory, array.checked_add(index * IOVEC_BYTES)?).ok());
        Some(Buffers { segments: segments.collect::<Option<_>>()?, array, has_control: false })
    }

    fn total_bytes(&self) -> u64 {
        self.segments.iter().map(|[_, length]| *length).fold(0, u64::saturating_add).min(MAX_RW_COUNT)
    }

    fn receives_control(&self, transfer: Transfer) -> bool {
        self.has_control && transfer.kind != TransferKind::Write
    }
}

/// Returns whether a call goes on until it has transferred all `total` bytes, and checks for signals on the way.
fn waits_for_all(pid: LocalPid, transfer: Transfer, total: u64) -> Option<bool> {
    if transfer.kind == TransferKind::Random {
        return Some(true);
    }
    let fd = transfer.fd & u64::from(u32::MAX);
    // A file server may be silent, so it is not asked.
    let file = statx(CWD, format!("/proc/{pid}/fd/{fd}"), AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    let is_endless = NEVER_BLOCKING_DEVICES.contains(&(file.stx_rdev_major, file.stx_rdev_minor));
    let waits = match (transfer.kind, FileType::from_raw_mode(file.stx_mode.into())) {
        (_, FileType::CharacterDevice) if is_endless => return Some(true),
        (TransferKind::Copy, FileType::RegularFile | FileType::BlockDevice) => return Some(true),
        // A read that asks for more than its minimum has no fixed count natively either.
        (TransferKind::Read, FileType::CharacterDevice) if TERMINAL_MAJORS.contains(&file.stx_rdev_major) => {
            let settings = tcgetattr(duplicate(pid, transfer)?).ok()?;
            !settings.local_modes.contains(LocalModes::ICANON)
                && settings.special_codes[SpecialCodeIndex::VTIME] == 0
                && total <= settings.special_codes[SpecialCodeIndex::VMIN].into()
        }
        (_, FileType::Socket) => socket_waits_for_all(&duplicate(pid, transfer)?, transfer, total)?,
        (TransferKind::Read, _) | (TransferKind::Copy, FileType::Fifo) => false,
        (_, FileType::Fifo | FileType::CharacterDevice) => true,
        _ => false,
    };
    if !waits || transfer.is_nonblocking {
        return Some(false);
    }
    Some(procfs::FdInfo::read(pid, fd).ok()?.flags()? & libc::O_NONBLOCK == 0)
}

fn socket_waits_for_all(socket: &OwnedFd, transfer: Transfer, total: u64) -> Option<bool> {
    let is_stream = sockopt::socket_type(socket).ok()? == SocketType::STREAM;
    if transfer.payload == Payload::Messages {
        // On a stream the last message that was counted may be incomplete.
        return Some(!is_stream);
    }
    Some(is_stream && (transfer.kind != TransferKind::Read || total <= receive_minimum(socket)?.into()))
}

/// Returns whether a receive of `rest` bytes could wait although they have arrived. TCP wakes it only for `SO_RCVLOWAT` bytes.
fn could_miss_the_rest(pid: LocalPid, transfer: Transfer, rest: u64) -> bool {
    let is_below_minimum = |socket: OwnedFd| {
        sockopt::socket_domain(&socket) != Ok(AddressFamily::UNIX)
            && receive_minimum(&socket).is_some_and(|minimum| rest < minimum.into())
    };
    matches!(transfer.kind, TransferKind::Read | TransferKind::ReceiveAll)
        && transfer.payload != Payload::Messages
        && duplicate(pid, transfer).is_some_and(is_below_minimum)
}

/// A socket sends `SIGPIPE` only for a write that has moved no bytes, as the rest of this one would.
fn is_write_to_closed_socket(pid: LocalPid, transfer: Transfer) -> bool {
    let is_closed = |socket: OwnedFd| {
        if sockopt::socket_domain(&socket) == Ok(AddressFamily::UNIX) {
            // `poll` does not show that the peer has only shut down its input. Other sockets would lose their error.
            return sockopt::socket_type(&socket) == Ok(SocketType::STREAM)
                && send(&socket, &[], SendFlags::NOSIGNAL | SendFlags::DONTWAIT) == Err(Errno::PIPE);
        }
        let mut polled = [PollFd::new(&socket, PollFlags::empty())];
        // The `poll` of any other file could wait for a user's FUSE server.
        sockopt::socket_type(&socket).is_ok()
            && poll(&mut polled, Some(&Timespec::default())).is_ok()
            && polled[0].revents().contains(PollFlags::HUP)
    };
    transfer.kind == TransferKind::Write && duplicate(pid, transfer).is_some_and(is_closed)
}

fn receive_minimum(socket: &OwnedFd) -> Option<u32> {
    let mut minimum = [0; 4];
    machine::sys::sockopt::get(socket.as_fd(), libc::SO_RCVLOWAT, &mut minimum).ok()?;
    Some(u32::from_ne_bytes(minimum))
}

fn duplicate(pid: LocalPid, transfer: Transfer) -> Option<OwnedFd> {
    pidfd::duplicate_fd(pid, low_i32(transfer.fd)).ok()
}

/// Consoles and serial ports, the slaves of pseudoterminals, and USB serial ports. Root sends no `ioctl` to other devices.
const TERMINAL_MAJORS: [u32; 4] = [4, 136, 166, 188];

pub(super) const IOVEC_BYTES: u64 = 16;
