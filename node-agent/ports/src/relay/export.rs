//! Exports descriptors that a program passes to another node. The relay keeps each one and serves it over its own relay
//! connection.

use std::io;
use std::os::fd::OwnedFd;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use machine::sockets;
use migration::sys::readiness;
use migration::sys::untrusted::Untrusted;
use rustix::net::{SocketFlags, accept_with};
use tokio::io::unix::AsyncFd;
use tokio::task::spawn_local;

use super::junction::{Junction, Role};
use super::line::{Heard, Line};
use super::outlet::{Departure, Outlet};
use super::protocol::Right;
use super::splice;
use super::ticket::Ticket;
use crate::end::{End, Ending, Object, Shape};
use crate::names::Kind;
use crate::users::Party;
use crate::{blocking, unix};

pub(super) fn all(
    rights: Vec<(Object, Untrusted)>,
    parent: &Ticket,
    may_circle: bool,
) -> io::Result<Vec<Departure>> {
    let one = |(object, descriptor): (Object, Untrusted)| -> io::Result<Departure> {
        let (ticket, right) = (parent.for_right()?, Right { object: object.clone(), leads: false, hops: 0 });
        Ok(match object {
            Object::End(shape) => end(descriptor, shape, ticket, may_circle)?,
            Object::Listener(kind) => (
                right,
                parent.uid(),
                Box::new(move |line| {
                    ticket.run(async move |ticket| listen(descriptor, kind, line, ticket).await)
                }),
            ),
            _ => {
                (right, parent.uid(), Box::new(move |line| drop(spawn_local(copy(descriptor, line, ticket)))))
            }
        })
    };
    rights.into_iter().map(one).collect()
}

fn end(descriptor: Untrusted, shape: Shape, ticket: Ticket, may_circle: bool) -> io::Result<Departure> {
    let id = (unix::attributes(&descriptor)?.id.1, shape);
    let opposite = match shape {
        Shape::Socket(_) => sockets::peer_of(&descriptor).map(|peer| (peer.inode.into(), shape)),
        Shape::PipeReader => Some((id.0, Shape::PipeWriter)),
        Shape::PipeWriter => Some((id.0, Shape::PipeReader)),
    };
    // Reuse an existing reader: two readers that each hold back a byte would read each other's byte again.
    let known = ticket.relay.borrowed.borrow().get(&id).and_then(Weak::upgrade);
    let is_first = known.is_none();
    let given = known.map_or_else(|| End::passed(descriptor, shape, ticket.local_uid).map(Rc::new), Ok)?;
    ticket.relay.borrowed.borrow_mut().insert(id, Rc::downgrade(&given));
    let ours = opposite.and_then(|id| ticket.relay.ends.borrow().get(&id)?.upgrade());
    let ours = ours.filter(|junction| is_first && !junction.role.is_borrowed);
    let Role { leads, hops, .. } = ours.as_ref().map_or(Role::SERVER, |junction| junction.role);
    let right =
        Right { object: Object::End(shape), leads, hops: if may_circle { next_hop(hops)? } else { 0 } };
    let ours = ours.as_ref().map(Rc::downgrade).unwrap_or_default();
    let uid = ticket.uid();
    let start = move |line| match ours.upgrade() {
        Some(junction) => drop(spawn_local(splice::onto(junction, given, line, ticket))),
        None => lend(given, line, ticket, !leads),
    };
    Ok((right, uid, Box::new(start)))
}

pub(super) fn lend(given: Rc<End>, line: Line, ticket: Ticket, leads: bool) {
    Junction::start(given, line, ticket, Role { leads, hops: 0, is_borrowed: true });
}

/// Increments the hop count, up to a limit: sockets that were passed through each other would circulate forever.
pub(super) fn next_hop(hops: u8) -> io::Result<u8> {
    let circles = || {
        io::Error::other(format!(
            "a descriptor was forwarded between nodes {HOPS_MAX} times without reaching a program"
        ))
    };
    (hops < HOPS_MAX).then(|| hops + 1).ok_or_else(circles)
}

async fn copy(memory: Untrusted, mut line: Line, ticket: Ticket) {
    if let Err(error) = send_content(&memory, &line).await {
        return ticket.complain(&error);
    }
    drop((memory, ticket));
    // Wait until the other relay has read the stream, which counts against the user's share of the link until then.
    while let Heard::Word(_) = line.hear().await {}
}

async fn send_content(memory: &OwnedFd, line: &Line) -> io::Result<()> {
    let mut offset = 0;
    while line.outlet.room().await {
        let mut piece = vec![0; PIECE_BYTES];
        let count @ 1.. = rustix::io::pread(memory, &mut piece[..], offset)? else { break };
        piece.truncate(count);
        line.outlet.send(piece.into(), Vec::new());
        offset += count as u64;
    }
    line.outlet.end(Ending::Clean);
    Ok(())
}

/// Accepts connections on behalf of the remote holder of the listener, until that process closes it.
async fn listen(listener: Untrusted, kind: Kind, mut line: Line, ticket: &Ticket) -> io::Result<()> {
    let (listener, outlet) = (readiness::untrusted(listener, false)?, line.outlet.clone());
    tokio::select! {
        () = async { while let Heard::Word(_) = line.hear().await {} } => Ok(()),
        failed = accept_all(&listener, kind, &outlet, ticket) => failed,
    }
}

async fn accept_all(
    listener: &AsyncFd<Untrusted>,
    kind: Kind,
    outlet: &Outlet,
    parent: &Ticket,
) -> io::Result<()> {
    while outlet.room().await {
        while !unix::is_readable(listener) {
            listener.readable().await?.clear_ready();
        }
        // Accept on a blocking thread: a program that has kept a copy controls whether the listener blocks.
        let copy = Untrusted::new(listener.get_ref().try_clone()?);
        let accept = move || Ok(Untrusted::new(accept_with(copy, SocketFlags::CLOEXEC)?));
        let connection = match blocking::run(parent.local_uid, accept).await {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            accepted => accepted?,
        };
        let client = Party::behind(&connection, &parent.relay.settings.node_name)?;
        let end = Rc::new(End::new(connection.into_inner(), Shape::Socket(kind), client.user.uid)?);
        let Ok(mut ticket) = parent.for_right().inspect_err(|error| parent.complain(error)) else { continue };
        ticket.local_uid = client.user.uid;
        let right = Right { object: Object::Accepted(client), leads: false, hops: 0 };
        outlet.send(
            Bytes::new(),
            vec![(
                right,
                parent.uid(),
                Box::new(move |line| Junction::start(end, line, ticket, Role::CLIENT)),
            )],
        );
    }
    Ok(())
}

const HOPS_MAX: u8 = 64;
const PIECE_BYTES: usize = 256 << 10;
