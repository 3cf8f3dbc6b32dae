//! The calls that transfer a number of bytes, and where their arguments specify it.
//!
//! A ptrace stop makes such a call return the count so far. The kernel does not restart it, so homing has to.

/// The arguments of one call that transfers bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The kind of transfer.
    pub kind: TransferKind,
    /// The layout of its buffers.
    pub payload: Payload,
    /// The descriptor that the call can wait for.
    pub fd: u64,
    /// Whether argument 3 is a file offset.
    pub has_offset: bool,
    /// Whether a flag tells the call not to wait.
    pub is_nonblocking: bool,
}

/// The kind of a [`Transfer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferKind {
    /// `read` and its variants, and a receive without `MSG_WAITALL`.
    Read,
    /// `write`, `sendto` and their variants.
    Write,
    /// A receive with `MSG_WAITALL`, or a `recvmmsg` that waits for all its messages.
    ReceiveAll,
    /// A receive with `MSG_WAITALL` and `MSG_PEEK`.
    PeekAll,
    /// `sendfile` and `copy_file_range`, which advance their own offsets.
    Copy,
    /// `getrandom`.
    Random,
}

/// The layout of a [`Transfer`]'s buffers. Arguments count from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// Arguments 1 and 2 are an address and a length.
    Buffer,
    /// Arguments 1 and 2 are an array of iovecs and its length.
    Iovecs,
    /// Argument 1 points to a `struct msghdr`.
    Message,
    /// Arguments 1 and 2 are an array of `struct mmsghdr` and its length. The call counts messages instead of bytes.
    Messages,
    /// Only the length matters, which is in this argument.
    Length(usize),
}

impl Transfer {
    /// Decodes a call. Returns `None` if no program can expect it to transfer a known number of bytes.
    #[must_use]
    pub fn of_call(nr: u64, args: &[u64; 6]) -> Option<Transfer> {
        use Payload::{Buffer, Iovecs, Length, Message, Messages};
        use TransferKind::{Copy, PeekAll, Random, Read, ReceiveAll, Write};
        let has = |arg: usize, flag: i32| args[arg] & u64::from(flag.unsigned_abs()) != 0;
        let plain =
            |kind, payload| Transfer { kind, payload, fd: args[0], has_offset: false, is_nonblocking: false };
        // With the offset -1, `preadv2` and `pwritev2` use the file's own.
        let at = |kind, payload| Transfer { has_offset: args[3] != u64::MAX, ..plain(kind, payload) };
        let with_flags = |kind| Transfer { is_nonblocking: has(5, libc::RWF_NOWAIT), ..at(kind, Iovecs) };
        let on_socket = |kind, payload, flags| Transfer {
            is_nonblocking: has(flags, libc::MSG_DONTWAIT),
            ..plain(kind, payload)
        };
        let receive = |payload, flags| {
            let kind = match (has(flags, libc::MSG_WAITALL), has(flags, libc::MSG_PEEK)) {
                (true, true) => PeekAll,
                (true, false) => ReceiveAll,
                (false, true) => return None,
                (false, false) => Read,
            };
            (!has(flags, libc::MSG_OOB | libc::MSG_ERRQUEUE)).then(|| on_socket(kind, payload, flags))
        };
        Some(match nr.cast_signed() {
            libc::SYS_read => plain(Read, Buffer),
            libc::SYS_readv => plain(Read, Iovecs),
            libc::SYS_pread64 => at(Read, Buffer),
            libc::SYS_preadv => at(Read, Iovecs),
            libc::SYS_preadv2 => with_flags(Read),
            libc::SYS_write => plain(Write, Buffer),
            libc::SYS_writev => plain(Write, Iovecs),
            libc::SYS_pwrite64 => at(Write, Buffer),
            libc::SYS_pwritev => at(Write, Iovecs),
            libc::SYS_pwritev2 => with_flags(Write),
            libc::SYS_sendto => on_socket(Write, Buffer, 3),
            libc::SYS_sendmsg => on_socket(Write, Message, 2),
            libc::SYS_recvfrom => receive(Buffer, 3)?,
            libc::SYS_recvmsg => receive(Message, 2)?,
            libc::SYS_sendmmsg => on_socket(Write, Messages, 3),
            libc::SYS_recvmmsg if !has(3, libc::MSG_WAITFORONE | libc::MSG_ERRQUEUE) => {
                on_socket(ReceiveAll, Messages, 3)
            }
            libc::SYS_sendfile => plain(Copy, Length(3)),
            libc::SYS_copy_file_range => Transfer { fd: args[2], ..plain(Copy, Length(4)) },
            libc::SYS_getrandom => plain(Random, Length(1)),
            _ => return None,
        })
    }
}

/// Returns whether the raw result of a later part of a transfer must replace the count of the earlier parts. A socket
/// reports these errors only once, and then the end of the stream, which would make a truncated stream look complete.
#[must_use]
pub fn is_broken_connection(result: i64) -> bool {
    [libc::ECONNRESET, libc::ETIMEDOUT].map(|errno| -i64::from(errno)).contains(&result)
}

/// Maximum number of bytes that the kernel transfers in one call.
pub const MAX_RW_COUNT: u64 = 0x7fff_f000;

/// The major and minor numbers of the devices that fill any buffer without waiting: zero, full, random and urandom.
pub const NEVER_BLOCKING_DEVICES: [(u32, u32); 4] = [(1, 5), (1, 7), (1, 8), (1, 9)];
