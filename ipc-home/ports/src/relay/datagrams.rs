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
use machine::accounts::user_name;
use machine::procfs;
use machine::sockets;
use machine::sys::messages::{ReceivedMessage, peek_sender, receive};
use machine::sys::untrusted::{UntrustedFd, close_backlog_since, has_close_backlog};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use rustix::net::{RecvFlags, SocketAddrUnix, recv};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::{sleep, timeout};

use super::context::ConnContext;
use super::mirror::Mirror;
use super::relay_conn::{Incoming, RelayConnection};
use super::send_queue::SendQueue;
use super::slots::QuotaKind;
use super::{export, import};
use crate::local_fd::{CloseKind, classify_fds, with_message_buffer};
use crate::names::SocketKind;
use crate::users::{PeerProcess, User};
use crate::worker::WorkerRequest;
use crate::{blocking, unix};

/// Identifies a datagram sender. A user's unbound sockets count as one sender, so datagrams that the user's programs
/// send one after another stay in order.
#[derive(Clone, PartialEq, Eq, Hash)]
struct DatagramSender {
    user: User,
    address: Vec<u8>,
}

/// The relay connection that carries one local sender's datagrams to the port's home, and the replies back.
struct DatagramSession {
    send_queue: SendQueue,
    context: ConnContext,
    last_used_at: Cell<Instant>,
}

/// The datagram sessions of one mirror, by sender. Each lasts until its relay connection closes, because the kernel
/// does not report that a sender is gone.
#[derive(Default)]
struct DatagramSessions(HashMap<DatagramSender, Weak<DatagramSession>>);

pub(super) async fn serve(mirror: &Rc<Mirror>) {
    // Replies count against this one buffer until their clients read them. Without the privilege, the default size
    // stays.
    let _ = set_socket_send_buffer_size_force(&mirror.socket, REPLY_BUFFER_BYTES);
    let mut sessions = DatagramSessions::default();
    loop {
        let sent = match timeout(SESSION_IDLE_TIMEOUT, next_datagram(&mirror.socket)).await {
            Ok(Ok((bytes, received))) => sessions.send(mirror, bytes, received).await,
            Ok(Err(error)) => Err(error),
            Err(_) => {
                sessions.close_matching(|_, used_at| used_at.elapsed() >= SESSION_IDLE_TIMEOUT);
                Ok(())
            }
        };
        sent.unwrap_or_else(|error| {
            mirror.relay.log_event(format!("a datagram to port {} was dropped: {error}", mirror.name))
        });
    }
}

/// Receives the next datagram. If too many descriptors from its sender are still blocked in `close`, the datagram is
/// discarded without receiving its descriptors.
async fn next_datagram(socket: &AsyncFd<UntrustedFd>) -> io::Result<(Bytes, ReceivedMessage)> {
    let read = |socket: &UntrustedFd| {
        if has_close_backlog()
            && let Some(uid) = peek_sender(socket.as_fd())?.filter(|uid| close_backlog_since(*uid).is_some())
        {
            return Ok(Err(uid));
        }
        with_message_buffer(|buffer| {
            let received = receive(socket.as_fd(), buffer, false)?;
            Ok(Ok((Bytes::copy_from_slice(&buffer[..received.data_len]), received)))
        })
    };
    loop {
        let uid = match socket.async_io(Interest::READABLE, read).await? {
            Ok(datagram) => return Ok(datagram),
            Err(congested) => congested,
        };
        if let Err(error) = blocking::wait_for_pending_closes(uid).await {
            // Dropping the last reference to a file can block too.
            let socket = UntrustedFd::new(socket.get_ref().try_clone()?).charge_to_user(uid);
            blocking::run_for_user(uid, move || Ok(recv(&socket, &mut [0], RecvFlags::DONTWAIT)?)).await?;
            return Err(error);
        }
    }
}

impl DatagramSessions {
    async fn send(&mut self, mirror: &Rc<Mirror>, bytes: Bytes, received: ReceivedMessage) -> io::Result<()> {
        let from = received.sender.ok_or(io::ErrorKind::InvalidData)?;
        // A datagram carries no supplementary groups. The only relevant one, the port's, was checked here and is
        // checked again at home.
        let user = User { uid: from.uid, gid: from.gid, groups: vec![mirror.port.gid] };
        let sender = DatagramSender { user, address: received.address };
        let session = match self.0.get(&sender).and_then(Weak::upgrade) {
            Some(session) => session,
            None => self.open_session(mirror, sender, from.pid.unsigned_abs()).await?,
        };
        if !session.send_queue.wait_for_space().await {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let fds = export::export_fds(classify_fds(received.descriptors)?, &session.context, false)?;
        session.send_queue.send(bytes, fds);
        session.last_used_at.set(Instant::now());
        Ok(())
    }

    async fn open_session(
        &mut self,
        mirror: &Rc<Mirror>,
        sender: DatagramSender,
        pid: u32,
    ) -> io::Result<Rc<DatagramSession>> {
        self.evict_sessions(mirror, sender.user.uid).await;
        let client = PeerProcess::new(&mirror.relay.settings.node_name, pid, sender.user.clone());
        let permit =
            mirror.relay.shared.connection_quotas.try_acquire(sender.user.uid, QuotaKind::Outgoing)?;
        let (relay_conn, context) =
            mirror.connect_to_home(permit, client, SocketKind::Datagram, !sender.address.is_empty()).await?;
        // Like a passed descriptor, a reply address may lead to any service on this node.
        let session = Rc::new(DatagramSession {
            send_queue: relay_conn.send_queue.clone(),
            context: context.for_passed_fd()?,
            last_used_at: Cell::new(Instant::now()),
        });
        self.0.insert(sender.clone(), Rc::downgrade(&session));
        let (mirror, task_session) = (Rc::clone(mirror), Rc::clone(&session));
        spawn_local(async move {
            // After a failure the server's next reply is refused, just as when a local sender is gone.
            let _ = task_session.deliver_replies(&mirror, &sender, relay_conn).await;
        });
        Ok(session)
    }

    /// Makes room for another datagram session of the user `uid`, by closing only sessions of that user.
    async fn evict_sessions(&mut self, mirror: &Mirror, uid: u32) {
        let is_own = |sender: &DatagramSender| sender.user.uid == uid;
        self.close_matching(|_, _| false);
        let count = self.last_use_times(uid).count();
        if count >= SESSION_GC_THRESHOLD && count.is_multiple_of(NEW_SESSIONS_PER_GC) {
            let bound = spawn_blocking(sockets::bound_addresses).await.unwrap_or_default();
            let is_gone =
                |sender: &DatagramSender| !sender.address.is_empty() && !bound.contains(&sender.address);
            // A sender in another network namespace is not listed, so the most recent ones are kept in any case.
            let mut uses: Vec<Instant> = self.last_use_times(uid).collect();
            uses.sort_unstable();
            let recent = uses.into_iter().nth_back(SESSION_GC_THRESHOLD - NEW_SESSIONS_PER_GC - 1);
            self.close_matching(|sender, used_at| {
                is_own(sender) && is_gone(sender) && Some(used_at) < recent
            });
        }
        if self.last_use_times(uid).count() >= SESSIONS_MAX {
            let oldest = self.last_use_times(uid).min();
            self.close_matching(|sender, used_at| is_own(sender) && Some(used_at) == oldest);
            let (user, port) = (user_name(uid), &mirror.name);
            mirror.relay.log_event(format!(
                "{user} sends to port {port} from more than {SESSIONS_MAX} sockets; those idle longest get no replies"
));
        }
    }

    fn last_use_times(&self, uid: u32) -> impl Iterator<Item = Instant> {
        let own = self.0.iter().filter(move |(sender, _)| sender.user.uid == uid);
        own.filter_map(|(_, session)| Some(session.upgrade()?.last_used_at.get()))
    }

    fn close_matching(&mut self, should_close: impl Fn(&DatagramSender, Instant) -> bool) {
        let closing = self.0.extract_if(|sender, session| {
            session.upgrade().is_none_or(|session| should_close(sender, session.last_used_at.get()))
        });
        let open = closing.filter_map(|(_, session)| session.upgrade());
        open.for_each(|session| session.send_queue.close(CloseKind::Clean));
    }
}

impl Drop for DatagramSessions {
    fn drop(&mut self) {
        self.close_matching(|_, _| true);
    }
}

impl DatagramSession {
    async fn deliver_replies(
        &self,
        mirror: &Mirror,
        sender: &DatagramSender,
        mut relay_conn: RelayConnection,
    ) -> io::Result<()> {
        while let Incoming::Message(bytes, fds) = relay_conn.recv().await {
            let fds = import::import_fds(fds, &self.context).await?;
            let (address, _file) = resolve_reply_address(mirror, sender).await?;
            // Poll, because an unconnected socket gets no event when the receiver has space again.
            let credentials = Some(self.context.worker.credentials);
            while let Err(errno) = unix::sendmsg(&mirror.socket, (&bytes, &fds), credentials, Some(&address))
            {
                if errno != Errno::AGAIN {
                    return Err(errno.into());
                }
                sleep(SEND_RETRY_DELAY).await;
            }
            relay_conn.mark_delivered();
            self.last_used_at.set(Instant::now());
        }
        Ok(())
    }
}

/// Resolves a sender's reply address with the sender's permissions. The relay runs as root, and the sender could
/// replace its socket file with a symlink to any socket.
async fn resolve_reply_address(
    mirror: &Mirror,
    sender: &DatagramSender,
) -> io::Result<(SocketAddrUnix, Option<OwnedFd>)> {
    if let [0, name @ ..] = &sender.address[..] {
        return Ok((SocketAddrUnix::new_abstract_name(name)?, None));
    }
    let path = OsStr::from_bytes(sender.address.strip_suffix(&[0]).unwrap_or(&sender.address));
    let worker = mirror.relay.shared.worker(&User::new(sender.user.uid, sender.user.gid))?;
    let [file] = worker.call(WorkerRequest::OpenPath(path.into()), &[]).await?;
    if unix::cached_stat(&file)?.uid != sender.user.uid {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok((SocketAddrUnix::new(procfs::fd_path(&file))?, Some(file)))
}

/// Maximum number of sockets from which one user may send to one datagram port and get replies.
const SESSIONS_MAX: usize = 1024;

/// Once a user has this many datagram sessions at a port, those whose sender sockets are closed get removed.
const SESSION_GC_THRESHOLD: usize = 256;

/// Number of new sessions between cleanups, which are expensive because they list all sockets of the node.
const NEW_SESSIONS_PER_GC: usize = 64;

/// Send buffer size for unread replies. The default buffer holds fewer than 300 short replies.
const REPLY_BUFFER_BYTES: usize = 4 << 20;

const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
const SEND_RETRY_DELAY: Duration = Duration::from_millis(2);
