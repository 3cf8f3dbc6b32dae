//! Passes descriptors to and from a traced process.

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, RawFd};

use machine::pid::LocalPid;
use machine::sys::{Errno, fds, pidfd};

use crate::process::memory::{read_words, write_words};
use crate::process::remote::Injector;
use crate::process::tracee::TraceError;

/// Gives a process `file` as its descriptor `number`, which must be free, as must one other. `scratch` is its memory and
/// an address in it that may be overwritten.
///
/// # Errors
/// Fails if the process dies. The inner error is that of a failed step.
pub fn install_descriptor(
    remote: &mut Injector<'_>,
    pid: LocalPid,
    scratch: (&File, u64),
    descriptor: (BorrowedFd<'_>, bool),
    number: u64,
) -> Result<Result<(), Errno>, TraceError> {
    retry_with_hard_limit(remote, scratch, |remote| {
        install_within_limit(remote, pid, scratch, descriptor, number)
    })
}

/// Calls dup3(2) with these arguments in the process, even if the new number is beyond its soft limit.
///
/// # Errors
/// Fails if the thread has died or stopped responding. The inner error is that of the call.
pub fn duplicate_descriptor(
    remote: &mut Injector<'_>,
    scratch: (&File, u64),
    args: [u64; 3],
) -> Result<Result<(), Errno>, TraceError> {
    retry_with_hard_limit(remote, scratch, |remote| Ok(remote.call(libc::SYS_dup3, args)?.map(drop)))
}

/// Runs `create`, and again with a raised limit on descriptors if that may have made it fail.
///
/// # Errors
/// Fails if the thread has died or stopped responding. The inner error is that of `create`.
pub fn retry_with_hard_limit<T>(
    remote: &mut Injector<'_>,
    (memory, at): (&File, u64),
    create: impl Fn(&mut Injector<'_>) -> Result<Result<T, Errno>, TraceError>,
) -> Result<Result<T, Errno>, TraceError> {
    let outcome = create(remote)?;
    let prlimit = |remote: &mut Injector<'_>, new, old| {
        remote
            .call(libc::SYS_prlimit64, [0, libc::RLIMIT_NOFILE.into(), new, old])
            .map(|result| result.is_ok())
    };
    // Another process may have lowered the soft limit since the number was given out.
    let (old, raised) = (at + OLD_LIMIT_OFFSET, at + RAISED_LIMIT_OFFSET);
    let is_raised = matches!(outcome, Err(Errno(libc::EMFILE | libc::EINVAL | libc::EBADF)))
        && prlimit(remote, 0, old)?
        && read_words(memory, old).and_then(|[_, hard]| write_words(memory, raised, &[hard, hard])).is_ok()
        && prlimit(remote, raised, 0)?;
    if !is_raised {
        return Ok(outcome);
    }
    let outcome = create(remote)?;
    prlimit(remote, old, 0)?;
    Ok(outcome)
}

fn install_within_limit(
    remote: &mut Injector<'_>,
    pid: LocalPid,
    scratch: (&File, u64),
    (file, closes_on_exec): (BorrowedFd<'_>, bool),
    number: u64,
) -> Result<Result<(), Errno>, TraceError> {
    let received = match pass_descriptor(remote, pid, scratch, (file, closes_on_exec))? {
        Ok(received) if received != number => received,
        outcome => return Ok(outcome.map(drop)),
    };
    // Unlike dup3(2), this cannot replace another descriptor.
    let command = if closes_on_exec { libc::F_DUPFD_CLOEXEC } else { libc::F_DUPFD };
    let moved = remote.call(libc::SYS_fcntl, [received, command.unsigned_abs().into(), number])?;
    close(remote, received)?;
    match moved {
        Ok(other) if other != number => close(remote, other).map(|()| Err(Errno(libc::EBUSY))),
        outcome => Ok(outcome.map(drop)),
    }
}

/// Passes a descriptor to a process over a socket pair created in it. Returns the descriptor's number in the process.
pub(crate) fn pass_descriptor(
    remote: &mut Injector<'_>,
    pid: LocalPid,
    (memory, scratch_at): (&File, u64),
    (file, closes_on_exec): (BorrowedFd<'_>, bool),
) -> Result<Result<u64, Errno>, TraceError> {
    let kind = (libc::SOCK_DGRAM | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK) as u64;
    let pair = remote.call(libc::SYS_socketpair, [libc::AF_UNIX as u64, kind, 0, scratch_at])?;
    let (sending_fd, receiving_fd) = match pair.and_then(|_| Ok(read_words(memory, scratch_at)?)) {
        Ok([both]) => (both & 0xffff_ffff, both >> 32),
        Err(errno) => return Ok(Err(errno)),
    };
    let mut outcome =
        send(pid, sending_fd, file).and_then(|()| prepare_message(memory, scratch_at)).map(|()| 0);
    // This frees the lower number, which the process would have given to a new descriptor.
    close(remote, sending_fd)?;
    if outcome.is_ok() {
        let flags = if closes_on_exec { libc::MSG_CMSG_CLOEXEC } else { 0 } | libc::MSG_DONTWAIT;
        let received =
            remote.call(libc::SYS_recvmsg, [receiving_fd, scratch_at, flags.unsigned_abs().into()])?;
        outcome = received.and_then(|_| received_number(memory, scratch_at));
    }
    close(remote, receiving_fd)?;
    Ok(outcome)
}

fn close(remote: &mut Injector<'_>, number: u64) -> Result<(), TraceError> {
    remote.call_checked("closing a descriptor", libc::SYS_close, [number]).map(drop)
}

fn send(pid: LocalPid, number: u64, file: BorrowedFd<'_>) -> Result<(), Errno> {
    let socket = pidfd::duplicate_fd(pid, RawFd::try_from(number).unwrap_or(-1))?;
    // Another thread may have replaced the socket, with one whose peer trusts messages from root.
    if rustix::net::sockopt::socket_peercred(&socket)?.pid.as_raw_pid().cast_unsigned() != pid.get() {
        return Err(Errno(libc::EPERM));
    }
    // The other process controls the socket's mode.
    fds::send_with_flags(socket.as_fd(), &[0], Some(file), rustix::net::SendFlags::DONTWAIT)
}

/// Writes a `struct msghdr` for one data byte and one passed descriptor.
fn prepare_message(memory: &File, at: u64) -> Result<(), Errno> {
    let header = [0, 0, at + IOVEC_OFFSET, 1, at + CMSG_OFFSET, CMSG_BYTES, 0];
    Ok(write_words(memory, at, &[&header[..], &[at + PAYLOAD_OFFSET, 1]].concat())?)
}

fn received_number(memory: &File, at: u64) -> Result<u64, Errno> {
    let ([length], [data]) = (
        read_words(memory, at + MSG_CONTROLLEN_OFFSET)?,
        read_words(memory, at + CMSG_OFFSET + CMSG_HEADER_BYTES)?,
    );
    // A process at its descriptor limit receives only the data byte.
    if length > CMSG_HEADER_BYTES { Ok(data & 0xffff_ffff) } else { Err(Errno(libc::EMFILE)) }
}

// Offsets in the scratch memory: `msg_controllen` within the 56-byte `struct msghdr`, and the buffers that follow it.
const MSG_CONTROLLEN_OFFSET: u64 = 40;
const IOVEC_OFFSET: u64 = 56;
const PAYLOAD_OFFSET: u64 = 72;
const CMSG_OFFSET: u64 = 80;
/// `CMSG_SPACE` for one descriptor, and the size of the `cmsghdr` that precedes it.
const CMSG_BYTES: u64 = 24;
const CMSG_HEADER_BYTES: u64 = 16;

// Offsets of two `struct rlimit` in the scratch memory.
const OLD_LIMIT_OFFSET: u64 = 128;
const RAISED_LIMIT_OFFSET: u64 = 144;
