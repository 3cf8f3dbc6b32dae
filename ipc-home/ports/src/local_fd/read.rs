//! Reads the data that a program has sent.
//!
//! The kernel resets the peer only if the closing socket has unread data, and a killed relay must not look like a
//! server that has finished. So all data is read with `MSG_PEEK` first, and the last byte or message stays in the
//! socket until the next one arrives or the connection closes cleanly.

use std::cell::RefCell;
use std::io;
use std::num::NonZero;
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use machine::sockets;
use machine::sys::messages::{ReceivedMessage, receive, receive_bytes, set_peek_offset};
use machine::sys::untrusted::UntrustedFd;
use rustix::net::{RecvFlags, recv};
use tokio::time::timeout;
use transport::frame::TAIL_BYTES_MAX;

use super::{FdType, IpcKind, LocalFd, classify_fds};
use crate::blocking;
use crate::names::SocketKind;

/// The result of reading from a program's socket or pipe.
pub(crate) enum ReadOutcome {
    Message(Bytes, Vec<(FdType, UntrustedFd)>),
    /// End of file: the program will send nothing more.
    Eof,
}

impl LocalFd {
    /// Waits for the next message or EOF. Cancel-safe.
    pub(crate) async fn read(&self) -> io::Result<ReadOutcome> {
        loop {
            if let Some(read) = self.read_now().await? {
                return Ok(read);
            }
            if let Some(bytes) = self.peeked_bytes.get().filter(|bytes| *bytes > HARMLESS_UNREAD_BYTES)
                && timeout(SENDER_STALL_TIMEOUT, self.descriptor.readable()).await.is_err()
                && sockets::peer_of(&self.descriptor).is_none_or(|peer| peer.is_congested)
            {
                // A single unread byte keeps its whole buffer charged to the sender, which may be blocked until that is
                // freed.
                self.leave_unread_max.set((bytes / 2).max(HARMLESS_UNREAD_BYTES));
                self.consume_peeked()?;
            }
            self.descriptor.readable().await?.clear_ready();
        }
    }

    /// Reads the available data; returns `None` if there is none. Cancel-safe.
    pub(crate) async fn read_now(&self) -> io::Result<Option<ReadOutcome>> {
        match self.ipc_kind {
            IpcKind::PipeWriter => Ok(Some(ReadOutcome::Eof)),
            IpcKind::PipeReader => self.read_pipe().await,
            IpcKind::Socket(_) => {
                blocking::wait_for_pending_closes(self.uid).await?;
                self.try_read()
            }
        }
    }

    /// Reads from a socket; returns `None` if it is empty. Data that cannot be relayed causes an error and stays
    /// unread.
    pub(crate) fn try_read(&self) -> io::Result<Option<ReadOutcome>> {
        if let Some(ahead) = self.read_ahead.take() {
            return Ok(Some(ahead));
        }
        let read = with_message_buffer(|buffer| match self.ipc_kind {
            IpcKind::PipeReader | IpcKind::PipeWriter => Err(rustix::io::Errno::NOTSOCK.into()),
            IpcKind::Socket(SocketKind::Stream) => self.read_bytes(&mut buffer[..READ_CHUNK_BYTES]),
            IpcKind::Socket(kind) => self.read_message(kind, buffer),
        });
        match read {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            read => read.map(Some),
        }
    }

    /// Removes from the socket the last byte or message, which was only peeked at, so that closing the socket does not
    /// reset the peer.
    pub(crate) fn consume_peeked(&self) -> io::Result<()> {
        self.peeked_bytes.take().map_or(Ok(()), |_| self.consume(&mut [0]).map(drop))
    }

    fn read_message(&self, kind: SocketKind, buffer: &mut [u8]) -> io::Result<ReadOutcome> {
        let peeked = self.peek(buffer)?;
        if kind == SocketKind::Seqpacket && peeked.sender.is_none() {
            return Ok(ReadOutcome::Eof);
        }
        let fds = classify_fds(peeked.descriptors)?;
        self.consume_peeked()?;
        // Never leave a message with descriptors unread: that would keep them open.
        self.finish_peeked_read(peeked.data_len, kind == SocketKind::Seqpacket && fds.is_empty())?;
        Ok(ReadOutcome::Message(Bytes::copy_from_slice(&buffer[..peeked.data_len]), fds))
    }

    fn read_bytes(&self, buffer: &mut [u8]) -> io::Result<ReadOutcome> {
        let peeked = self.peek(buffer);
        if recv(&self.descriptor, &mut [0], RecvFlags::OOB | RecvFlags::PEEK | RecvFlags::DONTWAIT).is_ok() {
            return Err(io::Error::other("out-of-band data cannot be sent between nodes"));
        }
        let ReceivedMessage { data_len: count @ 1.., descriptors, .. } = peeked? else {
            return Ok(ReadOutcome::Eof);
        };
        let mut bytes = Bytes::copy_from_slice(&buffer[..count]);
        if classify_fds(descriptors)?.is_empty() {
            self.consume_all_but_last_byte(count, buffer)?;
            return Ok(ReadOutcome::Message(bytes, Vec::new()));
        }
        // The descriptors are attached to one of these bytes or to a later one. Only reading byte by byte reveals
        // which.
        self.consume_peeked()?;
        let searched = count.min(FD_SEARCH_BYTES_MAX);
        for at in 0..searched {
            let received = receive(self.descriptor.as_fd(), &mut [0], false)?.attribute_fds_to(self.uid);
            let fds = classify_fds(received.descriptors)?;
            if !fds.is_empty() {
                self.consume_all_but_last_byte(count - at - 1, buffer)?;
                let with_fds = ReadOutcome::Message(bytes.split_off(at), fds);
                if at == 0 {
                    return Ok(with_fds);
                }
                self.read_ahead.replace(Some(with_fds));
                return Ok(ReadOutcome::Message(bytes, Vec::new()));
            }
        }
        set_peek_offset(self.descriptor.as_fd(), 0)?;
        Ok(ReadOutcome::Message(bytes.split_to(searched), Vec::new()))
    }

    /// Removes from the socket the byte that the previous read left there, and all but the last of `count` peeked
    /// bytes.
    fn consume_all_but_last_byte(&self, count: usize, buffer: &mut [u8]) -> io::Result<()> {
        let Some(others) = count.checked_sub(1) else { return Ok(()) };
        let mut remaining = others + usize::from(self.peeked_bytes.take().is_some());
        while remaining > 0 {
            let consumed = NonZero::new(self.consume(&mut buffer[..remaining])?);
            remaining -= consumed.ok_or(io::ErrorKind::UnexpectedEof)?.get();
        }
        self.finish_peeked_read(count, true)
    }

    /// Finishes a read of `bytes` bytes whose last byte or message was only peeked at. If allowed, that stays in the
    /// socket, so that a relay crash resets the connection. Otherwise it is consumed.
    fn finish_peeked_read(&self, bytes: usize, may_leave: bool) -> io::Result<()> {
        self.peeked_bytes.set(Some(bytes));
        if may_leave && bytes <= self.leave_unread_max.get() { Ok(()) } else { self.consume_peeked() }
    }

    fn peek(&self, buffer: &mut [u8]) -> io::Result<ReceivedMessage> {
        loop {
            match receive(self.descriptor.as_fd(), buffer, true) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => self.was_reset.set(true),
                peeked => return peeked.map(|peeked| peeked.attribute_fds_to(self.uid)),
            }
        }
    }

    /// Removes data from the socket that was already read with `MSG_PEEK`.
    fn consume(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            // A program that has kept a copy of the socket can replace the peeked data with messages that carry
            // descriptors.
            match receive_bytes(self.descriptor.as_fd(), buffer, self.uid) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => self.was_reset.set(true),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let why = "a program is still reading from a socket that it passed to another node";
                    return Err(io::Error::other(why));
                }
                consumed => return consumed,
            }
        }
    }
}

/// Calls `work` with the thread's shared buffer, which fits the longest message.
pub(crate) fn with_message_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    thread_local!(static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; TAIL_BYTES_MAX]));
    BUFFER.with_borrow_mut(|buffer| work(buffer))
}

/// Maximum number of stream bytes in one frame.
pub(super) const READ_CHUNK_BYTES: usize = 128 << 10;

/// Maximum number of bytes that are read one by one, to find the byte that carries passed descriptors, before other
/// connections get a turn.
const FD_SEARCH_BYTES_MAX: usize = 4096;

/// The relay may always leave the end of a read of up to this size unread in the socket: the sender can still write,
/// even with the smallest `SO_SNDBUF`.
const HARMLESS_UNREAD_BYTES: usize = 128;

/// A program that sends nothing for this long may be blocked by the data that the relay has left unread in its socket.
const SENDER_STALL_TIMEOUT: Duration = Duration::from_millis(5);
