//! FIFO ports. The direction in which a program opens a FIFO cannot be detected before the other end is open, so each
//! FIFO has a fixed direction: other nodes read it if its name ends in `.out`, and write it otherwise. The opener
//! cannot be identified either, so on other nodes only the owner has access.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use machine::sys::readiness;
use machine::sys::untrusted::UntrustedFd;
use machine::user_files::{Credentials, PathFd};
use rustix::fs::{CWD, Mode, OFlags, fstat, mkfifoat};
use rustix::io::Errno;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::sleep;
use transport::NodeId;

use super::link::{RecvHalf, Stream};
use super::mirror::MirrorHandle;
use super::protocol::{Frame, StreamHeader};
use super::slots::QuotaKind;
use super::{Relay, home};
use crate::local_fd::{IpcKind, LocalFd, ReadOutcome, open_pipe};
use crate::names::{Port, PortName};
use crate::users::User;
use crate::{blocking, unix};

/// Creates the local mirror of a remote FIFO and starts serving it.
pub(super) fn start_mirror(
    relay: &Rc<Relay>,
    name: &Path,
    home: NodeId,
    port: &Port,
) -> io::Result<MirrorHandle> {
    let mirror = FifoMirror { relay: Rc::clone(relay), path: name.to_owned(), home, port: port.clone() };
    let (mut file, (stop_handle, stopped)) = (mirror.create_fifo()?, oneshot::channel());
    spawn_local(async move {
        let serve = async {
            loop {
                let served = match is_read_remotely(&mirror.port.name) {
                    true => mirror.serve_reader(&mut file).await,
                    false => mirror.serve_writers(&file).await,
                };
                if let Err(error) = served {
                    mirror.relay.report_reset(&mirror.path.to_string_lossy(), &error);
                    sleep(MIRROR_RETRY_DELAY).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = stopped => {}
            () = serve => {}
        }
    });
    Ok(stop_handle)
}

struct FifoMirror {
    relay: Rc<Relay>,
    path: PathBuf,
    home: NodeId,
    port: Port,
}

impl FifoMirror {
    fn create_fifo(&self) -> io::Result<Fifo> {
        let (root, allowed) = (&self.relay.settings.root, remote_permission_bit(&self.port.name));
        let temp_path = root.join(".fifo");
        // The temporary file exists only after an earlier failure.
        let _ = fs::remove_file(&temp_path);
        mkfifoat(CWD, &temp_path, Mode::from_raw_mode(self.port.mode & allowed))?;
        std::os::unix::fs::chown(&temp_path, Some(self.port.uid), Some(self.port.gid))?;
        let file = Fifo { file: Arc::new(unix::open_path(&temp_path)?), uid: self.port.uid };
        fs::rename(temp_path, root.join(&self.path)).map(|()| file)
    }

    /// Waits for a local reader of the mirror, and copies to it the data of the FIFO at the port's home.
    async fn serve_reader(&self, file: &mut Fifo) -> io::Result<()> {
        let end = file.await_reader().await?;
        // Replace the FIFO: if the same one were reopened immediately, its reader could miss the EOF.
        *file = self.create_fifo()?;
        let (_sending, mut receiving) = self.open_stream().await?;
        loop {
            tokio::select! {
                chunk = next_chunk(&mut receiving) => match chunk? {
                    Some(bytes) if end.write(&bytes, Vec::new(), None).await? => {}
                    _ => return Ok(()),
                },
                closed = end.wait_closed() => return closed.map(drop),
            }
        }
    }

    /// Sends the data of the mirror's local writers to the port's home, one writer after another, so that it stays in
    /// order.
    async fn serve_writers(&self, file: &Fifo) -> io::Result<()> {
        let mut reader = file.open(OFlags::RDONLY).await?;
        // With a `PIPE_BUF`-sized pipe, each read returns whole writes and can be written atomically at home. This
        // fails if the pipe already holds more.
        reader = blocking::run_for_user(file.uid, move || {
            let _ = rustix::pipe::fcntl_setpipe_size(&reader, libc::PIPE_BUF);
            Ok(reader)
        })
        .await?;
        loop {
            let (end, mut stream) = (file.await_writer(reader).await?, self.open_stream().await?);
            copy_fifo_to_stream(&end, &mut stream).await?;
            // Reopen first, or a writer that reacts to the end of the stream and writes nothing would go unnoticed.
            reader = file.open(OFlags::RDONLY).await?;
            send_eof(&mut stream).await?;
            next_chunk(&mut stream.1).await?;
        }
    }

    /// Opens a stream to the relay at the FIFO's home.
    async fn open_stream(&self) -> io::Result<Stream> {
        let (name, uid) = (&self.port.name, self.port.uid);
        let link = self.relay.await_link(self.home).await?;
        let claim = self.relay.reserve_stream(&link, uid).await;
        let mut stream =
            link.open_reserved(claim, StreamHeader::OwnedFifo { name: name.clone(), uid }).await?;
        if let Ok(Some(((), _))) = stream.1.frame_receiver.recv().await {
            return Ok(stream);
        }
        // An older relay has dropped the stream, so retry with the old request. This fails on a closed link, so no
        // other relay can get the request.
        drop(stream);
        let claim = self.relay.reserve_stream(&link, uid).await;
        link.open_reserved(claim, StreamHeader::Fifo(name.clone())).await
    }
}

/// Connects a stream from another node's mirror to the local FIFO `name`. `uid` is the owner of that mirror, which an
/// older relay does not send.
pub(super) async fn serve_at_home(relay: &Rc<Relay>, name: &PortName, uid: Option<u32>, mut stream: Stream) {
    let port = format!("{}/{name}", relay.settings.node_name);
    let served = async {
        let is_requested = |port: &Port| port.is_fifo() && uid.is_none_or(|uid| uid == port.uid);
        let listed = home::await_published_port(relay, name, is_requested).await?;
        let owner = User::new(listed.uid, listed.gid);
        let permit = relay.await_permit(owner.uid, QuotaKind::Incoming).await;
        let _context = relay.incoming_conn_context(&port, permit, &stream.1.link.peer.name, &owner).await?;
        let file = find_local_fifo(relay, name, &owner.with_local_groups().into())?;
        if !is_read_remotely(name) {
            return copy_stream_to_fifo(&file, &mut stream).await;
        }
        let reader = file.open(OFlags::RDONLY).await?;
        let end = tokio::select! {
            end = file.await_writer(reader) => end?,
            _ = next_chunk(&mut stream.1) => return Ok(()),
        };
        // An error means that the remote reader has left; the writer then gets `EPIPE`.
        if copy_fifo_to_stream(&end, &mut stream).await.is_ok() {
            // Close first, or the next writer could mistake this reader for a new one.
            end.close().await?;
            let _ = send_eof(&mut stream).await;
        }
        Ok(())
    };
    served.await.unwrap_or_else(|error| relay.report_reset(&port, &error));
}

/// Finds a local FIFO without following symlinks, and checks that `owner` owns it and may open it.
fn find_local_fifo(relay: &Relay, name: &PortName, owner: &Credentials) -> io::Result<Fifo> {
    let node_dir = PathFd::open_trusted(&relay.settings.node_dir())?;
    let file = owner.run_as(|| node_dir.open_beneath(name.path()))?;
    let metadata = file.metadata();
    if !metadata.file_type().is_fifo() || metadata.uid() != owner.uid {
        return Err(io::Error::other("the FIFO was replaced by another file"));
    }
    if metadata.mode() & remote_permission_bit(name) == 0 {
        return Err(Errno::ACCESS.into());
    }
    Ok(Fifo { file: Arc::new(file.into()), uid: owner.uid })
}

/// Writes the received data to the FIFO. The remote writer did not wait for a reader, so data that one reader leaves is
/// kept for the next.
async fn copy_stream_to_fifo(file: &Fifo, stream: &mut Stream) -> io::Result<()> {
    let end = file.await_reader().await?;
    while let Some(bytes) = next_chunk(&mut stream.1).await? {
        for chunk in bytes.chunks(libc::PIPE_BUF) {
            while !end.write(chunk, Vec::new(), None).await? {
                file.await_reader().await?.close().await?;
            }
        }
    }
    file.poll_until(async || Ok(end.is_drained().await?.then_some(()))).await?;
    end.close().await?;
    send_eof(stream).await
}

async fn send_eof((sending, _): &mut Stream) -> io::Result<()> {
    sending.frames.send(&Frame::HalfClose, &[]).await.map_err(io::Error::other)
}

/// Forwards the FIFO's data until the last writer has closed it.
async fn copy_fifo_to_stream(end: &LocalFd, (sending, receiving): &mut Stream) -> io::Result<()> {
    loop {
        let read = tokio::select! {
            read = end.read() => read?,
            _ = next_chunk(receiving) => return Err(io::Error::other(ABORTED_MESSAGE)),
        };
        let ReadOutcome::Message(bytes, _) = read else { return Ok(()) };
        sending.send_message(Vec::new(), bytes).await?;
    }
}

/// Receives the next chunk of data. Returns `None` at a clean EOF.
async fn next_chunk(receiving: &mut RecvHalf) -> io::Result<Option<Bytes>> {
    match receiving.frame_receiver.recv().await {
        Ok(Some((Frame::Message(_), bytes))) => Ok(Some(bytes)),
        Ok(Some((Frame::HalfClose, _))) => Ok(None),
        _ => Err(io::Error::other(ABORTED_MESSAGE)),
    }
}

/// An `O_PATH` descriptor of a FIFO, and the user who is charged for the [blocking threads](blocking) that open it.
struct Fifo {
    file: Arc<OwnedFd>,
    uid: u32,
}

impl Fifo {
    /// Waits until the FIFO has a reader, and returns its write end.
    async fn await_reader(&self) -> io::Result<LocalFd> {
        let open = async || match self.open(OFlags::WRONLY).await {
            Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(None),
            opened => opened.map(Some),
        };
        LocalFd::new(self.poll_until(open).await?.into_inner(), IpcKind::PipeWriter, self.uid)
    }

    /// Waits until the FIFO has had a writer. Before that, a read would return EOF.
    async fn await_writer(&self, reader: UntrustedFd) -> io::Result<LocalFd> {
        let reader = readiness::register_untrusted(reader, false)?;
        drop(reader.readable().await?);
        LocalFd::new(reader.into_inner().into_inner(), IpcKind::PipeReader, self.uid)
    }

    /// Polls `check` with backoff, for conditions that have no kernel event. Fails if the FIFO is removed.
    async fn poll_until<T>(&self, check: impl AsyncFn() -> io::Result<Option<T>>) -> io::Result<T> {
        let mut pause = Duration::from_millis(1);
        loop {
            if let Some(value) = check().await? {
                return Ok(value);
            }
            if fstat(&self.file)?.st_nlink == 0 {
                return Err(io::Error::other("the FIFO was removed"));
            }
            sleep(pause).await;
            pause = FIFO_POLL_INTERVAL_MAX.min(pause * 2);
        }
    }

    async fn open(&self, access: OFlags) -> io::Result<UntrustedFd> {
        let (file, uid) = (Arc::clone(&self.file), self.uid);
        let open = move || Ok(UntrustedFd::new(open_pipe(&file, access)?).charge_to_user(uid));
        blocking::run_for_user(uid, open).await
    }
}

/// Returns the permission bit for the one direction in which other nodes may use this FIFO: owner read if its name ends
/// in `.out`, and otherwise owner write.
fn remote_permission_bit(name: &PortName) -> u32 {
    if is_read_remotely(name) { 0o400 } else { 0o200 }
}

fn is_read_remotely(name: &PortName) -> bool {
    name.path().extension().is_some_and(|extension| extension == "out")
}

const ABORTED_MESSAGE: &str = "the other node aborted the transfer through the FIFO";
const FIFO_POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);
const MIRROR_RETRY_DELAY: Duration = Duration::from_secs(1);
