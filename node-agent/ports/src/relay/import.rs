//! Imports descriptors passed from another node. The program gets a descriptor of the same type, whose other end the
//! relay holds.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use migration::sys::untrusted::Untrusted;
use rustix::fs::{Mode, fchown};
use rustix::io::ioctl_fionbio;
use rustix::pipe::{PipeFlags, pipe_with};
use tokio::time::sleep;

use super::home;
use super::junction::{Junction, Role};
use super::line::{Heard, Line};
use super::protocol::Right;
use super::ticket::Ticket;
use crate::end::{End, Ending, Object, Shape};
use crate::names::Kind;
use crate::unix;
use crate::worker::Errand;

pub(super) async fn all(rights: Vec<(Right, Line)>, parent: &Ticket) -> io::Result<Vec<Untrusted>> {
    let mut descriptors = Vec::new();
    for (Right { object, leads, hops }, line) in rights {
        let ticket = parent.for_right()?;
        descriptors.push(match object {
            Object::End(shape) => {
                let (ours, theirs) = ends(shape, &ticket).await?;
                Junction::start(Rc::new(ours), line, ticket, Role { leads, hops, is_borrowed: false });
                match shape {
                    Shape::Socket(_) => Untrusted::harmless(theirs),
                    // The receiver can lock the pipe before the relay has closed its copy.
                    Shape::PipeReader | Shape::PipeWriter => Untrusted::new(theirs).charge(parent.local_uid),
                }
            }
            Object::Listener(kind) => Untrusted::harmless(listener(kind, line, ticket).await?),
            Object::Memory { position } => Untrusted::harmless(memory(position, line, &ticket).await?),
            Object::Accepted(_) => return Err(io::ErrorKind::InvalidData.into()),
        });
    }
    Ok(descriptors)
}

/// Creates a socket pair or pipe. Returns the relay's end and the program's end, which has the type `end_type`.
async fn ends(shape: Shape, ticket: &Ticket) -> io::Result<(End, OwnedFd)> {
    let (ours, theirs, opposite) = match shape {
        Shape::Socket(kind) => {
            let [ours, theirs] = ticket.worker.ask(Errand::Pair(kind), &[]).await?;
            let end = End::new(ours, shape, ticket.local_uid)?;
            // Queue one byte to leave unread, so that even a program that never sends can be reset.
            unix::send(&theirs, (&[0], &[] as &[OwnedFd]), None, None)?;
            end.try_read()?;
            return Ok((end, theirs));
        }
        Shape::PipeReader => {
            pipe_with(PipeFlags::CLOEXEC).map(|(reader, writer)| (writer, reader, Shape::PipeWriter))?
        }
        // Use packet mode, so that a short write stays atomic among those of other writers.
        Shape::PipeWriter => pipe_with(PipeFlags::CLOEXEC | PipeFlags::DIRECT)
            .map(|(reader, writer)| (reader, writer, Shape::PipeReader))?,
    };
    ioctl_fionbio(&ours, true)?;
    // Give the pipe to the user, because paths such as `/dev/stdin` reopen it.
    fchown(&ours, Some(ticket.worker.credentials.uid), None)?;
    Ok((End::new(ours, opposite, ticket.local_uid)?, theirs))
}

async fn memory(position: u64, mut line: Line, ticket: &Ticket) -> io::Result<OwnedFd> {
    let mut copy = ticket.relay.memfds.create(ticket.uid()).await?;
    loop {
        match line.hear().await {
            Heard::Message(bytes, _) => copy.append(&bytes).await?,
            Heard::Word(_) => {}
            Heard::End(Ending::Clean) => return copy.finish(position),
            Heard::End(Ending::Reset) => return Err(io::Error::other("the transfer of a memfd was cut short")),
        }
    }
}

/// Creates an unlinked listening socket to which only the relay can connect.
async fn listener(kind: Kind, line: Line, ticket: Ticket) -> io::Result<OwnedFd> {
    let path = ticket.relay.settings.root.join(".listener");
    let (listener, file) = (unix::bound(kind, &path)?, unix::locate(&path)?);
    fs::remove_file(&path)?;
    rustix::fs::chmod(unix::path_of(&file), Mode::from_raw_mode(0o666))?;
    let [] = ticket.worker.ask(Errand::Listen, &[&listener]).await?;
    ioctl_fionbio(&listener, false)?;
    ticket.run(async move |ticket| {
        connect_all(line, kind, &file, ticket).await;
        Ok(())
    });
    Ok(listener)
}

async fn connect_all(mut line: Line, kind: Kind, file: &OwnedFd, parent: &Ticket) {
    let mut closed = pin!(async {
        while unix::probe(&unix::path_of(file)).is_some() {
            sleep(PROBE_EVERY).await
        }
    });
    loop {
        // Check for a closed listener only between connections: the program may accept one and then close the listener.
        let heard = tokio::select! {
                    heard = line.hear() => heard,
                    () = &mut closed => return,
        };
        let accepted = match heard {
            Heard::Message(_, mut rights) => rights.pop(),
            Heard::Word(_) => continue,
            Heard::End(_) => None,
        };
        let Some((Right { object: Object::Accepted(client), .. }, line)) = accepted else { return };
        let joined = async {
            let mut ticket = parent.relay.admit(Rc::clone(&parent.port), line.node(), &client.user)?;
            ticket.local_uid = parent.local_uid;
            home::join(unix::socket(kind)?, kind, file, (client, line), ticket).await
        };
        joined.await.unwrap_or_else(|error| parent.complain(&error));
    }
}

/// Interval for probing the listener, because no event reports that it was closed.
const PROBE_EVERY: Duration = Duration::from_millis(500);
