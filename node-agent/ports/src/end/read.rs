//! Reads the data that a program has sent.
//!
//! The kernel resets the peer only if the closing socket has unread data, and a killed relay must not look like a
//! server that has finished. So all data is read with `MSG_PEEK` first, and the last byte or message is *held*: it
//! stays in the socket until the next one arrives or the connection closes cleanly.

use std::cell::RefCell;
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use bytes::Bytes;
use machine::sockets;
use migration::sys::messages::{Received, peek_from, receive, receive_bytes};
use migration::sys::untrusted::Untrusted;
use rustix::net::{RecvFlags, recv};
use tokio::time::timeout;
use transport::frame::TAIL_BYTES_MAX;

use super::{End, Object, Shape, identify};
use crate::blocking;
use crate::names::Kind;

pub(crate) enum Read {
    Message(Bytes, Vec<(Object, Untrusted)>),
    /// End of file: the program will send nothing more.
    Over,
}

impl End {
    /// Waits for the next message or EOF. Cancel-safe.
    pub(crate) async fn read(&self) -> io::Result<Read> {
        loop {
            if let Some(read) = self.read_now().await? {
                return Ok(read);
            }
            if let Some(bytes) = self.held.get().filter(|bytes| *bytes > HARMLESS_BYTES)
                && timeout(SUSPECT_AFTER, self.descriptor.readable()).await.is_err()
                && sockets::peer_of(&self.descriptor).is_none_or(|peer| peer.is_congested)
            {
                // A single held byte keeps its whole buffer charged to the sender, which may be blocked until that is
                // freed.
                self.too_long_to_hold.set((bytes / 2).max(HARMLESS_BYTES));
                self.release()?;
            }
            self.descriptor.readable().await?.clear_ready();
        }
    }

    /// `None` if nothing is there. Cancel-safe.
    pub(crate) async fn read_now(&self) -> io::Result<Option<Read>> {
        match self.shape {
            Shape::PipeWriter => Ok(Some(Read::Over)),
            Shape::PipeReader => self.read_pipe().await,
            Shape::Socket(_) => {
                blocking::await_closes(self.uid).await?;
                self.try_read()
            }
        }
    }

    /// Reads a socket; `None` if nothing is there. What cannot be relayed is an error and stays unread.
    pub(crate) fn try_read(&self) -> io::Result<Option<Read>> {
        if let Some(ahead) = self.ahead.take() {
            return Ok(Some(ahead));
        }
        let read = with_buffer(|buffer| match self.shape {
            Shape::PipeReader | Shape::PipeWriter => Err(rustix::io::Errno::NOTSOCK.into()),
            Shape::Socket(Kind::Stream) => self.read_bytes(&mut buffer[..PIECE_BYTES]),
            Shape::Socket(kind) => self.read_message(kind, buffer),
        });
        match read {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            read => read.map(Some),
        }
    }

    /// Consumes the held byte or message, so that closing the socket does not reset the peer.
    pub(crate) fn release(&self) -> io::Result<()> {
        self.held.take().map_or(Ok(()), |_| self.take(&mut [0]).map(drop))
    }

    fn read_message(&self, kind: Kind, buffer: &mut [u8]) -> io::Result<Read> {
        let peeked = self.peek(buffer)?;
        if kind == Kind::Seqpacket && peeked.sender.is_none() {
            return Ok(Read::Over);
        }
        let rights = identify(peeked.descriptors)?;
        self.release()?;
        // Never hold a message that carries descriptors: it would keep them open.
        self.hold(peeked.bytes, kind == Kind::Seqpacket && rights.is_empty())?;
        Ok(Read::Message(Bytes::copy_from_slice(&buffer[..peeked.bytes]), rights))
    }

    fn read_bytes(&self, buffer: &mut [u8]) -> io::Result<Read> {
        let peeked = self.peek(buffer);
        if recv(&self.descriptor, &mut [0], RecvFlags::OOB | RecvFlags::PEEK | RecvFlags::DONTWAIT).is_ok() {
            return Err(io::Error::other("out-of-band data cannot be sent between nodes"));
        }
        let Received { bytes: count @ 1.., descriptors, .. } = peeked? else { return Ok(Read::Over) };
        let mut bytes = Bytes::copy_from_slice(&buffer[..count]);
        if identify(descriptors)?.is_empty() {
            self.take_all_but_one(count, buffer)?;
            return Ok(Read::Message(bytes, Vec::new()));
        }
        // The descriptors are attached to one of these bytes or to a later one. Only reading byte by byte reveals
        // which.
        self.release()?;
        let searched = count.min(SEARCHED_BYTES_MAX);
        for at in 0..searched {
            let rights =
                identify(receive(self.descriptor.as_fd(), &mut [0], false)?.charge(self.uid).descriptors)?;
            if !rights.is_empty() {
                self.take_all_but_one(count - at - 1, buffer)?;
                let with_rights = Read::Message(bytes.split_off(at), rights);
                if at == 0 {
                    return Ok(with_rights);
                }
                self.ahead.replace(Some(with_rights));
                return Ok(Read::Message(bytes, Vec::new()));
            }
        }
        peek_from(self.descriptor.as_fd(), 0)?;
        Ok(Read::Message(bytes.split_to(searched), Vec::new()))
    }

    /// Consumes the previously held byte and all but the last of `count` peeked bytes.
    fn take_all_but_one(&self, count: usize, buffer: &mut [u8]) -> io::Result<()> {
        let Some(others) = count.checked_sub(1) else { return Ok(()) };
        let mut left = others + usize::from(self.held.take().is_some());
        while left > 0 {
            left -= Some(self.take(&mut buffer[..left])?)
                .filter(|taken| *taken > 0)
                .ok_or(io::ErrorKind::UnexpectedEof)?;
        }
        self.hold(count, true)
    }

    fn hold(&self, bytes: usize, may_stay: bool) -> io::Result<()> {
        self.held.set(Some(bytes));
        if may_stay && bytes <= self.too_long_to_hold.get() { Ok(()) } else { self.release() }
    }

    fn peek(&self, buffer: &mut [u8]) -> io::Result<Received> {
        loop {
            match receive(self.descriptor.as_fd(), buffer, true) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => self.was_reset.set(true),
                peeked => return peeked.map(|peeked| peeked.charge(self.uid)),
            }
        }
    }

    /// Consumes data that was already peeked at.
    fn take(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            // A program that has kept a copy of the socket can replace the peeked data with messages that carry
            // descriptors.
            match receive_bytes(self.descriptor.as_fd(), buffer, self.uid) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => self.was_reset.set(true),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::Error::other("a program is still reading from a socket that it passed to another node"));
                }
                taken => return taken,
            }
        }
    }
}

/// Calls `work` with the thread's shared buffer, which fits the longest message.
pub(crate) fn with_buffer<T>(work: impl FnOnce(&mut [u8]) -> T) -> T {
    thread_local!(static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; TAIL_BYTES_MAX]));
    BUFFER.with_borrow_mut(|buffer| work(buffer))
}

/// Maximum number of stream bytes in one frame.
pub(super) const PIECE_BYTES: usize = 128 << 10;

/// Maximum number of bytes that are read one by one before yielding to other connections.
const SEARCHED_BYTES_MAX: usize = 4096;

/// Holding this many bytes leaves the sender writable even with the smallest `SO_SNDBUF`.
const HARMLESS_BYTES: usize = 128;

/// A sender that is silent for this long may be blocked by the held data.
const SUSPECT_AFTER: Duration = Duration::from_millis(5);
