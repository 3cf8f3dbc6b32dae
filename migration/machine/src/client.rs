//! A connection from any local user to one of homing's control sockets.
//!
//! These sockets do not accept descriptors. A plain read would close a passed descriptor, which [can
//! block](crate::sys::untrusted) the server's only thread.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::net::{self, RecvAncillaryBuffer, RecvFlags, ReturnFlags, SendFlags, Shutdown};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixListener;
use tokio::net::unix::UCred;

use crate::sys::readiness;
use crate::sys::untrusted::UntrustedFd;

/// The server's end of a client connection. A shared reference can read and write; a read fails if descriptors were
/// passed.
#[derive(Debug)]
pub struct ClientStream(AsyncFd<UntrustedFd>);

impl ClientStream {
    /// Waits for the next client, and returns it with its credentials.
    ///
    /// # Errors
    /// Returns the error of the failed system call.
    pub async fn accept(listener: &UnixListener) -> io::Result<(ClientStream, UCred)> {
        let (stream, _) = listener.accept().await?;
        let credentials = stream.peer_cred();
        let socket = UntrustedFd::new(OwnedFd::from(stream.into_std()?));
        // Otherwise a peek skips an out-of-band byte, and the read after it discards that byte's descriptors.
        net::sockopt::set_socket_oobinline(&socket, true)?;
        Ok((ClientStream(readiness::register_untrusted(socket, true)?), credentials?))
    }

    fn read(socket: &UntrustedFd, buffer: &mut [u8]) -> io::Result<usize> {
        let (empty_control, flags) = (&mut RecvAncillaryBuffer::default(), RecvFlags::PEEK);
        let peeked = net::recvmsg(socket, &mut [IoSliceMut::new(buffer)], empty_control, flags)?;
        if peeked.flags.contains(ReturnFlags::CTRUNC) {
            let reason = "this socket does not accept passed descriptors";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        match peeked.bytes {
            0 => Ok(0),
            count => Ok(net::recv(socket, &mut buffer[..count], RecvFlags::empty())?.0),
        }
    }
}

impl AsFd for ClientStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.get_ref().as_fd()
    }
}

impl AsyncRead for &ClientStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let mut ready = ready!(self.0.poll_read_ready(cx))?;
            let unfilled = buffer.initialize_unfilled_to(buffer.remaining().min(READ_BYTES_MAX));
            if let Ok(read) = ready.try_io(|socket| ClientStream::read(socket.get_ref(), unfilled)) {
                return Poll::Ready(read.map(|count| buffer.advance(count)));
            }
        }
    }
}

impl AsyncWrite for &ClientStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut ready = ready!(self.0.poll_write_ready(cx))?;
            if let Ok(sent) = ready.try_io(|socket| Ok(net::send(socket, bytes, SendFlags::NOSIGNAL)?)) {
                return Poll::Ready(sent);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(net::shutdown(*self, Shutdown::Write)?))
    }
}

/// Maximum size of one read, which limits the cost of zeroing the buffer each time.
const READ_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Read, Write};
    use std::mem::MaybeUninit;
    use std::os::unix::net::UnixStream;

    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// The listener does not refuse descriptors, as on kernels without `SO_PASSRIGHTS`.
    #[tokio::test]
    async fn bytes_pass_and_descriptors_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        for flags in [SendFlags::empty(), SendFlags::OOB] {
            let mut client = UnixStream::connect(&path).unwrap();
            let (stream, _) = ClientStream::accept(&listener).await.unwrap();
            client.write_all(b"a").unwrap();
            (&stream).write_u8((&stream).read_u8().await.unwrap()).await.unwrap();
            assert_eq!(client.read(&mut [0; 2]).unwrap(), 1);

            let (mut space, fds) = ([MaybeUninit::uninit(); 64], [listener.as_fd()]);
            let mut control = SendAncillaryBuffer::new(&mut space);
            assert!(control.push(SendAncillaryMessage::ScmRights(&fds)));
            match net::sendmsg(&client, &[IoSlice::new(b"b")], &mut control, flags) {
                // The kernel was built without out-of-band data.
                Err(rustix::io::Errno::OPNOTSUPP) => continue,
                sent => assert_eq!(sent, Ok(1)),
            }
            client.write_all(b"c").unwrap();
            assert_eq!((&stream).read_u8().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
    }
}
