//! Proxies between a port and TCP, for programs that only speak TCP. A failure on one side resets the other.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use machine::user_files::Entry;
use rustix::net::Shutdown;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use crate::local_fd::{IpcKind, LocalFd, ReadOutcome};
use crate::names::SocketKind;

/// Runs `homing port share` for a TCP server: proxies each client of the port to a new TCP connection to `server`.
pub async fn proxy_port_to_tcp(port: UnixListener, server: SocketAddr) {
    accept_loop(async || {
        let (client, _) = port.accept().await?;
        Ok(async move { proxy(client, TcpStream::connect(server).await?).await })
    })
    .await;
}

/// Runs `homing port open`: proxies each TCP client of `listener` to a new connection to the port.
pub async fn proxy_tcp_to_port(listener: TcpListener, port: PathBuf) {
    accept_loop(async || {
        let ((client, _), port) = (listener.accept().await?, port.clone());
        set_socket_linger(&client, LINGER_FOR_RESET)?;
        Ok(async move {
            let socket = Entry::locate_published(&port)?.into_file()?;
            proxy(UnixStream::connect(socket.proc_fd_path()).await?, client).await
        })
    })
    .await;
}

async fn accept_loop<F: Future<Output = io::Result<()>> + 'static>(accept: impl AsyncFn() -> io::Result<F>) {
    let log_reset = |error: io::Error| tracing::warn!("a proxied TCP connection was reset: {error}");
    let accept_all = async {
        loop {
            match accept().await.map_err(log_reset) {
                Ok(proxying) => drop(spawn_local(async move { proxying.await.map_err(log_reset) })),
                Err(()) => sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    };
    LocalSet::new().run_until(accept_all).await;
}

async fn proxy(unix: UnixStream, mut tcp: TcpStream) -> io::Result<()> {
    // Zero linger resets the TCP connection on close, even if this process is killed.
    set_socket_linger(&tcp, LINGER_FOR_RESET)?;
    tcp.set_nodelay(true)?;
    let uid = unix.peer_cred()?.uid();
    let end = LocalFd::new(unix.into_std()?.into(), IpcKind::Socket(SocketKind::Stream), uid)?;
    let (mut reader, mut writer) = tcp.split();
    let to_tcp = async {
        loop {
            match end.read().await? {
                ReadOutcome::Message(bytes, fds) if fds.is_empty() => writer.write_all(&bytes).await?,
                ReadOutcome::Message(..) => {
                    return Err(io::Error::other("descriptors cannot be passed over TCP"));
                }
                ReadOutcome::Eof if end.was_reset.get() => return Err(ErrorKind::ConnectionReset.into()),
                ReadOutcome::Eof => return writer.shutdown().await,
            }
        }
    };
    let from_tcp = async {
        let mut buffer = vec![0; PROXY_CHUNK_BYTES];
        while let count @ 1.. = reader.read(&mut buffer).await? {
            if !end.write(&buffer[..count], Vec::new(), None).await? {
                // Do not fail yet: data that the Unix side has already sent must still be forwarded.
                return Ok(false);
            }
        }
        end.shutdown(Shutdown::Write);
        Ok(true)
    };
    let ((), is_complete) = tokio::try_join!(to_tcp, from_tcp)?;
    if is_complete {
        set_socket_linger(&tcp, None)?;
    }
    end.consume_peeked()
}

/// The `SO_LINGER` value that makes closing a TCP socket reset its connection.
const LINGER_FOR_RESET: Option<Duration> = Some(Duration::ZERO);
const PROXY_CHUNK_BYTES: usize = 64 << 10;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);
