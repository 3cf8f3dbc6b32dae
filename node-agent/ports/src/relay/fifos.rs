//! FIFOs among the ports. Nothing tells which way a program opens one before the other end is open, so each has one direction: other
//! nodes read one whose name ends in `.out`, and write any other. Nor does anything tell who opens it, so there it is its owner's alone.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use machine::user_files::{Credentials, Handle};
use migration::sys::readiness;
use rustix::fs::{CWD, Mode, OFlags, fstat, mkfifoat};
use rustix::io::{Errno, ioctl_fionread};
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::sleep;
use transport::NodeId;

use super::link::{Receiving, Stream};
use super::mirror::Served;
use super::protocol::{Frame, Opening};
use super::{Relay, home};
use crate::end::{End, Read, Shape};
use crate::names::{Name, Port};
use crate::unix;
use crate::users::User;

/// Makes the file that stands for one, and serves it.
pub(super) fn mirror(relay: &Rc<Relay>, name: &Path, home: NodeId, port: &Port) -> io::Result<Served> {
    let mirror = Mirror { relay: Rc::clone(relay), name: name.to_owned(), home, port: port.clone() };
    let (mut file, (served, ended)) = (mirror.make()?, oneshot::channel());
    spawn_local(async move {
        let serve = async {
            loop {
                let served = if is_read_afar(&mirror.port.name) {
                    mirror.serve_reader(&mut file).await
                } else {
                    mirror.serve_writers(&file).await
                };
                if let Err(error) = served {
                    mirror.relay.complain(&mirror.name.to_string_lossy(), &error);
                    sleep(AFTER_FAILURE).await;
                }
            }
        };
        tokio::select! {
            biased;
            _ = ended => {}
            () = serve => {}
        }
    });
    Ok(served)
}

struct Mirror {
    relay: Rc<Relay>,
    name: PathBuf,
    home: NodeId,
    port: Port,
}

impl Mirror {
    fn make(&self) -> io::Result<OwnedFd> {
        let (root, allowed) = (&self.relay.settings.root, allowed_mode(&self.port.name));
        let draft = root.join(".fifo");
        // One is there only after a failure.
        let _ = fs::remove_file(&draft);
        mkfifoat(CWD, &draft, Mode::from_raw_mode(self.port.mode & allowed))?;
        std::os::unix::fs::chown(&draft, Some(self.port.uid), Some(self.port.gid))?;
        let file = unix::locate(&draft)?;
        fs::rename(draft, root.join(&self.name)).map(|()| file)
    }

    async fn serve_reader(&self, file: &mut OwnedFd) -> io::Result<()> {
        let writer = await_reader(file).await?;
        // Were this one opened again at once, its reader might miss the end.
        *file = self.make()?;
        let (end, (_sending, mut receiving)) = (End::new(writer, Shape::PipeWriter)?, self.open().await?);
        loop {
            tokio::select! {
                piece = next_piece(&mut receiving) => match piece? {
                    Some(bytes) if end.write(&bytes, Vec::new(), None).await? => {}
                    _ => return Ok(()),
                },
                closed = end.closed() => return closed.map(drop),
            }
        }
    }

    /// One after the other, so that what they write stays in order.
    async fn serve_writers(&self, file: &OwnedFd) -> io::Result<()> {
        let mut reader = open(file, OFlags::RDONLY)?;
        // Each read then has whole writes, and is short enough to stay whole at home. It fails if more is in it already.
        let _ = rustix::pipe::fcntl_setpipe_size(&reader, libc::PIPE_BUF);
        loop {
            await_writer(&reader).await?;
            let (end, mut stream) = (End::new(reader, Shape::PipeReader)?, self.open().await?);
            send_all(&end, &mut stream).await?;
            reader = open(file, OFlags::RDONLY)?;
            next_piece(&mut stream.1).await?;
        }
    }

    async fn open(&self) -> io::Result<Stream> {
        let (name, uid) = (&self.port.name, self.port.uid);
        let link = self.relay.await_link(self.home).await?;
        let claim = self.relay.await_stream(&link, uid).await;
        let mut stream = link.open_claimed(claim, Opening::OwnedFifo { name: name.clone(), uid }).await?;
        if let Ok(Some(((), _))) = stream.1.frames.recv().await {
            return Ok(stream);
        }
        // An older relay has dropped the stream. On a link that has ended this fails, so no other relay gets the request.
        drop(stream);
        link.open_claimed(self.relay.await_stream(&link, uid).await, Opening::Fifo(name.clone())).await
    }
}

/// The home's part. `uid` is the owner of the mirror, which an older relay does not send.
pub(super) async fn answer(relay: &Rc<Relay>, name: &Name, uid: Option<u32>, mut stream: Stream) {
    let port = format!("{}/{name}", relay.settings.node_name);
    let served = async {
        let is_meant = |port: &Port| port.is_fifo() && uid.is_none_or(|uid| uid == port.uid);
        let listed = home::await_listing(relay, name, is_meant).await?;
        let owner = User { uid: listed.uid, gid: listed.gid, groups: Vec::new() };
        let _ticket = relay
            .admit_in_turn(relay.tickets.traffic(port.clone()), &stream.1.link.node.name, &owner)
            .await?;
        let file = locate(relay, name, &owner.here().into())?;
        if !is_read_afar(name) {
            return deliver_all(&file, &mut stream).await;
        }
        let reader = open(&file, OFlags::RDONLY)?;
        tokio::select! {
            came = await_writer(&reader) => came?,
            _ = next_piece(&mut stream.1) => return Ok(()),
        }
        // Or its reader has left, and the writer hears so by EPIPE.
        let _ = send_all(&End::new(reader, Shape::PipeReader)?, &mut stream).await;
        Ok(())
    };
    served.await.unwrap_or_else(|error| relay.complain(&port, &error));
}

/// Finds a FIFO of this node, without following links, and checks that it is `owner`'s and that `owner` may open it.
fn locate(relay: &Relay, name: &Name, owner: &Credentials) -> io::Result<OwnedFd> {
    let top = Handle::trusted(&relay.settings.root.join(&relay.settings.node_name))?;
    let file = owner.apply(|| top.beneath(name.path()))?;
    let found = file.metadata();
    if !found.file_type().is_fifo() || found.uid() != owner.uid {
        return Err(io::Error::other("the FIFO was replaced by another file"));
    }
    if found.mode() & allowed_mode(name) == 0 {
        return Err(Errno::ACCESS.into());
    }
    Ok(file.into())
}

/// Their writer has not waited for a reader, so what one reader leaves waits for the next.
async fn deliver_all(file: &OwnedFd, (sending, receiving): &mut Stream) -> io::Result<()> {
    let writer = await_reader(file).await?;
    let end = End::new(writer.try_clone()?, Shape::PipeWriter)?;
    while let Some(bytes) = next_piece(receiving).await? {
        for piece in bytes.chunks(libc::PIPE_BUF) {
            while !end.write(piece, Vec::new(), None).await? {
                await_reader(file).await?;
            }
        }
    }
    until(file, || ioctl_fionread(&writer).map(|unread| (unread == 0).then_some(()))).await?;
    drop((end, writer));
    sending.frames.send(&END, &[]).await.map_err(io::Error::other)
}

async fn send_all(end: &End, (sending, receiving): &mut Stream) -> io::Result<()> {
    loop {
        let read = tokio::select! {
            read = end.read() => read?,
            _ = next_piece(receiving) => return Err(io::Error::other(BROKEN)),
        };
        let Read::Message(bytes, _) = read else {
            return sending.frames.send(&END, &[]).await.map_err(io::Error::other);
        };
        sending.frames.send_bytes(&Frame::Message(Vec::new()), bytes).await.map_err(io::Error::other)?;
    }
}

/// `None` at a clean end.
async fn next_piece(receiving: &mut Receiving) -> io::Result<Option<Bytes>> {
    match receiving.frames.recv().await {
        Ok(Some((Frame::Message(_), bytes))) => Ok(Some(bytes)),
        Ok(Some((Frame::HalfClose, _))) => Ok(None),
        _ => Err(io::Error::other(BROKEN)),
    }
}

/// Returns the end to write to.
async fn await_reader(file: &OwnedFd) -> io::Result<OwnedFd> {
    until(file, || match open(file, OFlags::WRONLY) {
        Err(Errno::NXIO) => Ok(None),
        opened => opened.map(Some),
    })
    .await
}

/// Before one has come, a read would give the end of the file.
async fn await_writer(reader: &OwnedFd) -> io::Result<()> {
    readiness::readable(reader.try_clone()?)?.readable().await.map(drop)
}

/// For what the kernel has no event of.
async fn until<T>(file: &OwnedFd, look: impl Fn() -> Result<Option<T>, Errno>) -> io::Result<T> {
    let mut pause = Duration::from_millis(1);
    loop {
        match look()? {
            Some(found) => return Ok(found),
            None if fstat(file)?.st_nlink == 0 => return Err(io::Error::other("the FIFO was removed")),
            None => sleep(pause).await,
        }
        pause = PAUSE_MAX.min(pause * 2);
    }
}

fn open(file: &OwnedFd, access: OFlags) -> Result<OwnedFd, Errno> {
    rustix::fs::open(unix::path_of(file), access | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty())
}

/// The one permission that other nodes use.
fn allowed_mode(name: &Name) -> u32 {
    if is_read_afar(name) { 0o400 } else { 0o200 }
}

fn is_read_afar(name: &Name) -> bool {
    name.path().extension().is_some_and(|ending| ending == "out")
}

const END: Frame = Frame::HalfClose;
const BROKEN: &str = "the other node has broken off";
const PAUSE_MAX: Duration = Duration::from_millis(50);
const AFTER_FAILURE: Duration = Duration::from_secs(1);
