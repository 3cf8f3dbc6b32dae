//! Proxies between a port and TCP, for programs that only speak TCP. A failure on one side resets the other.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use rustix::net::Shutdown;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use crate::end::{End, Read, Shape};
use crate::names::Kind;

/// `homing port share`: each client of the port gets a connection to `server`.
pub async fn share(port: UnixListener, server: SocketAddr) {
    serve(async || {
        let (client, _) = port.accept().await?;
        Ok(async move { join(client, TcpStream::connect(server).await?).await })
    })
    .await;
}

/// `homing port open`: each client of `listener` gets a connection to the port.
pub async fn open(listener: TcpListener, port: PathBuf) {
    serve(async || {
        let ((client, _), port) = (listener.accept().await?, port.clone());
        set_socket_linger(&client, RESETS)?;
        Ok(async move { join(UnixStream::connect(port).await?, client).await })
    })
    .await;
}

async fn serve<F: Future<Output = io::Result<()>> + 'static>(accept: impl AsyncFn() -> io::Result<F>) {
    let complain = |error: io::Error| tracing::warn!("a connection was reset: {error}");
    let accept_all = async {
        loop {
            match accept().await.map_err(complain) {
                Ok(joined) => drop(spawn_local(async move { joined.await.map_err(complain) })),
                Err(()) => sleep(ACCEPT_AGAIN).await,
            }
        }
    };
    LocalSet::new().run_until(accept_all).await;
}

async fn join(unix: UnixStream, mut tcp: TcpStream) -> io::Result<()> {
    // Zero linger resets the TCP connection on close, even if this process is killed.
    set_socket_linger(&tcp, RESETS)?;
    tcp.set_nodelay(true)?;
    let uid = unix.peer_cred()?.uid();
    let end = End::new(unix.into_std()?.into(), Shape::Socket(Kind::Stream), uid)?;
    let (mut reader, mut writer) = tcp.split();
    let up = async {
        loop {
            match end.read().await? {
                Read::Message(bytes, rights) if rights.is_empty() => writer.write_all(&bytes).await?,
                Read::Message(..) => return Err(io::Error::other("descriptors cannot be passed over TCP")),
                Read::Over if end.was_reset() => return Err(io::ErrorKind::ConnectionReset.into()),
                Read::Over => return writer.shutdown().await,
            }
        }
    };
    let down = async {
        let mut buffer = vec![0; PIECE_BYTES];
        while let count @ 1.. = reader.read(&mut buffer).await? {
            if !end.write(&buffer[..count], Vec::new(), None).await? {
                // Do not fail yet: data that the Unix side has already sent must still be forwarded.
                return Ok(false);
            }
        }
        end.shut(Shutdown::Write);
        Ok(true)
    };
    let ((), is_whole) = tokio::try_join!(up, down)?;
    if is_whole {
        set_socket_linger(&tcp, None)?;
    }
    end.release()
}

const RESETS: Option<Duration> = Some(Duration::ZERO);
const PIECE_BYTES: usize = 64 << 10;
const ACCEPT_AGAIN: Duration = Duration::from_secs(1);
