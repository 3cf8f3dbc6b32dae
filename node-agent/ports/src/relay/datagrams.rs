//! The mirror of a datagram port. Each sender gets a relay connection, and a socket at the port's home to which the
//! server can reply.

use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use machine::{proc, sockets};
use migration::sys::messages::{Received, peek_sender, receive};
use migration::sys::untrusted::{Untrusted, congested_since, is_any_congested};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use rustix::net::{RecvFlags, SocketAddrUnix, recv};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

use super::line::{Heard, Line};
use super::mirror::Mirror;
use super::outlet::Outlet;
use super::ticket::Ticket;
use super::{export, import};
use crate::end::{Ending, identify, with_buffer};
use crate::names::Kind;
use crate::users::{Party, User};
use crate::worker::Errand;
use crate::{blocking, unix};

/// Identifies a datagram sender. A user's unbound sockets count as one sender, so datagrams that the user's programs
/// send one after another stay in order.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Sender {
    user: User,
    address: Vec<u8>,
}

struct Session {
    outlet: Outlet,
    ticket: Ticket,
    used_at: Cell<Instant>,
}

/// The sessions of one mirror. Each lasts until its relay connection closes, because the kernel does not report that a
/// sender is gone.
#[derive(Default)]
struct Sessions(HashMap<Sender, Weak<Session>>);

pub(super) async fn serve(mirror: &Rc<Mirror>) {
    // Replies count against this one buffer until their clients read them. Without the privilege, the default size
    // stays.
    let _ = set_socket_send_buffer_size_force(&mirror.socket, UNREAD_REPLY_BYTES);
    let mut sessions = Sessions::default();
    loop {
        let sent = match timeout(IDLE_MAX, next(&mirror.socket)).await {
            Ok(Ok((bytes, received))) => sessions.send(mirror, bytes, received).await,
            Ok(Err(error)) => Err(error),
            Err(_) => {
                sessions.end(|_, session| session.used_at.get().elapsed() >= IDLE_MAX);
                Ok(())
            }
        };
        sent.unwrap_or_else(|error| {
            mirror.relay.note(format!("a datagram to port {} was dropped: {error}", mirror.name))
        });
    }
}

/// Receives the next datagram. One from a user who blocks too many closes is discarded without receiving its descriptors.
async fn next(socket: &AsyncFd<Untrusted>) -> io::Result<(Bytes, Received)> {
    let read = |socket: &Untrusted| {
        if is_any_congested()
            && let Some(uid) = peek_sender(socket.as_fd())?.filter(|uid| congested_since(*uid).is_some())
        {
            return Ok(Err(uid));
        }
        with_buffer(|buffer| {
            let received = receive(socket.as_fd(), buffer, false)?;
            Ok(Ok((Bytes::copy_from_slice(&buffer[..received.bytes]), received)))
        })
    };
    loop {
        let uid = match socket.async_io(Interest::READABLE, read).await? {
            Ok(datagram) => return Ok(datagram),
            Err(congested) => congested,
        };
        if let Err(error) = blocking::await_closes(uid).await {
            // Dropping the last reference to a file can block too.
            let socket = Untrusted::new(socket.get_ref().try_clone()?).charge(uid);
            blocking::run(uid, move || Ok(recv(&socket, &mut [0], RecvFlags::DONTWAIT)?)).await?;
            return Err(error);
        }
    }
}

impl Sessions {
    async fn send(&mut self, mirror: &Rc<Mirror>, bytes: Bytes, received: Received) -> io::Result<()> {
        let from = received.sender.ok_or(io::ErrorKind::InvalidData)?;
        // A datagram carries no supplementary groups. The only relevant one, the port's, was checked here and is
        // checked again at home.
        let user = User { uid: from.uid, gid: from.gid, groups: vec![mirror.port.gid] };
        let sender = Sender { user, address: received.address };
        let session = match self.0.get(&sender).and_then(Weak::upgrade) {
            Some(session) => session,
            None => self.begin(mirror, sender, from.pid.unsigned_abs()).await?,
        };
        if !session.outlet.room().await {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        session.outlet.send(bytes, export::all(identify(received.descriptors)?, &session.ticket, false)?);
        session.used_at.set(Instant::now());
        Ok(())
    }

    async fn begin(&mut self, mirror: &Rc<Mirror>, sender: Sender, pid: u32) -> io::Result<Rc<Session>> {
        self.make_room(mirror, sender.user.uid).await;
        let client = Party::new(&mirror.relay.settings.node_name, pid, sender.user.clone());
        let (line, ticket) = mirror.open(client, Kind::Datagram, !sender.address.is_empty()).await?;
        // Like a passed descriptor, a reply address may lead to any service on this node.
        let session = Rc::new(Session {
            outlet: line.outlet.clone(),
            ticket: ticket.for_right()?,
            used_at: Cell::new(Instant::now()),
        });
        self.0.insert(sender.clone(), Rc::downgrade(&session));
        let (mirror, served) = (Rc::clone(mirror), Rc::clone(&session));
        spawn_local(async move {
            // After a failure the server's next reply is refused, just as when a local sender is gone.
            let _ = served.reply_all(&mirror, &sender, line).await;
        });
        Ok(session)
    }

    /// Frees capacity for another session of a user, by closing sessions of that user only.
    async fn make_room(&mut self, mirror: &Mirror, uid: u32) {
        self.end(|_, _| false);
        let count = self.last_uses(uid).count();
        if count >= SESSIONS_UNCHECKED && count.is_multiple_of(CHECK_EVERY) {
            let bound = spawn_blocking(sockets::bound_addresses).await.unwrap_or_default();
            let is_gone = |sender: &Sender| !sender.address.is_empty() && !bound.contains(&sender.address);
            // A sender in another network namespace is not listed, so the most recent ones are kept in any case.
            let mut uses: Vec<Instant> = self.last_uses(uid).collect();
            uses.sort_unstable();
            let recent = uses.into_iter().nth_back(SESSIONS_UNCHECKED - CHECK_EVERY - 1);
            self.end(|sender, session| {
                sender.user.uid == uid && is_gone(sender) && Some(session.used_at.get()) < recent
            });
        }
        if self.last_uses(uid).count() >= SESSIONS_MAX {
            let oldest = self.last_uses(uid).min();
            self.end(|sender, session| sender.user.uid == uid && Some(session.used_at.get()) == oldest);
            mirror.relay.note(format!(
                "{} sends to port {} from more than {SESSIONS_MAX} sockets; those idle longest get no replies",
                proc::user_name(uid),
                mirror.name
            ));
        }
    }

    fn last_uses(&self, uid: u32) -> impl Iterator<Item = Instant> {
        let own = self.0.iter().filter(move |(sender, _)| sender.user.uid == uid);
        own.filter_map(|(_, session)| Some(session.upgrade()?.used_at.get()))
    }

    fn end(&mut self, is_due: impl Fn(&Sender, &Session) -> bool) {
        let due = self
            .0
            .extract_if(|sender, session| session.upgrade().is_none_or(|session| is_due(sender, &session)));
        due.filter_map(|(_, session)| session.upgrade())
            .for_each(|session| session.outlet.end(Ending::Clean));
    }
}

impl Drop for Sessions {
    fn drop(&mut self) {
        self.end(|_, _| true);
    }
}

impl Session {
    async fn reply_all(&self, mirror: &Mirror, sender: &Sender, mut line: Line) -> io::Result<()> {
        while let Heard::Message(bytes, rights) = line.hear().await {
            let rights = import::all(rights, &self.ticket).await?;
            let (address, _file) = locate(mirror, sender).await?;
            // Poll, because an unconnected socket gets no event when the receiver has space again.
            while let Err(errno) = unix::send(
                &mirror.socket,
                (&bytes, &rights),
                Some(self.ticket.worker.credentials),
                Some(&address),
            ) {
                if errno != Errno::AGAIN {
                    return Err(errno.into());
                }
                sleep(FULL_PAUSE).await;
            }
            line.delivered();
            self.used_at.set(Instant::now());
        }
        Ok(())
    }
}

/// Resolves a sender's reply address with the sender's permissions. The relay runs as root, and the sender could
/// replace its socket file with a symlink to any socket.
async fn locate(mirror: &Mirror, sender: &Sender) -> io::Result<(SocketAddrUnix, Option<OwnedFd>)> {
    if let [0, name @ ..] = &sender.address[..] {
        return Ok((SocketAddrUnix::new_abstract_name(name)?, None));
    }
    let path = OsStr::from_bytes(sender.address.strip_suffix(&[0]).unwrap_or(&sender.address));
    let worker = mirror.relay.tickets.worker(&User { groups: Vec::new(), ..sender.user })?;
    let [file] = worker.ask(Errand::Locate(path.into()), &[]).await?;
    if unix::attributes(&file)?.uid != sender.user.uid {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok((SocketAddrUnix::new(unix::path_of(&file))?, Some(file)))
}

/// The number of sessions that one user may have at one port.
const SESSIONS_MAX: usize = 1024;

/// Number of sessions of one user from which those with closed sockets are cleaned up.
const SESSIONS_UNCHECKED: usize = 256;

/// Number of new sessions between cleanups, which are expensive because they list all sockets of the node.
const CHECK_EVERY: usize = 64;

/// Send buffer size for unread replies. The default buffer holds fewer than 300 short replies.
const UNREAD_REPLY_BYTES: usize = 4 << 20;

const IDLE_MAX: Duration = Duration::from_secs(600);
const FULL_PAUSE: Duration = Duration::from_millis(2);
