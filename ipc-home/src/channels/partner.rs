//! The connection between the two home wardens of a direct channel. Each channel has its own Unix connection, whose
//! closing signals that the peer has died. If the other end has a different home, the relay acts as its warden.

use std::io;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;

use machine::procfs;
use machine::sys::sockopt::refuse_passed_fds;
use machine::sys::untrusted::UntrustedFd;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use transport::NodeId;
use transport::frame::{Reader, Writer};

use super::protocol::PartnerMessage;

/// Returns whether a process's command line looks like a relay's. Only [`connect`] can confirm it.
#[must_use]
pub fn is_relay(pid: u32) -> bool {
    procfs::first_argument(pid).is_some_and(|verb| verb == RELAY_SUBCOMMAND.as_bytes())
}

/// Listens for other wardens, and passes each connection with the peer's PID to `on_connection`.
///
/// # Errors
/// Fails if the socket cannot be bound or configured.
pub fn listen(node: NodeId, on_connection: impl Fn(UnixStream, u32) + 'static) -> io::Result<()> {
    let address = SocketAddr::from_abstract_name(socket_name(node, std::process::id()))?;
    let listener = std::os::unix::net::UnixListener::bind_addr(&address)?;
    refuse_passed_fds(listener.as_fd());
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    spawn_local(async move {
        while let Ok((stream, _)) = listener.accept().await {
            if let Some((stream, pid)) = authenticate(stream) {
                on_connection(stream, pid);
            }
        }
    });
    Ok(())
}

/// Connects to a home warden. Returns `None` if the process is not one, or does not support direct channels.
#[must_use]
pub fn connect(node: NodeId, pid: u32) -> Option<UnixStream> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).ok()?;
    refuse_passed_fds(socket.as_fd());
    let address = SocketAddrUnix::new_abstract_name(socket_name(node, pid).as_bytes()).ok()?;
    rustix::net::connect(&socket, &address).ok()?;
    let (stream, peer) = authenticate(UnixStream::from_std(socket.into()).ok()?)?;
    (peer == pid).then_some(stream)
}

/// Spawns tasks that pass each received message to `on_message`, followed by `None` when the connection closes. Returns
/// the sender for outgoing messages; dropping it closes the connection.
pub fn spawn_connection(
    stream: UnixStream,
    on_message: impl Fn(Option<PartnerMessage>) + 'static,
) -> mpsc::UnboundedSender<PartnerMessage> {
    let ((reader, writer), (sender, mut outgoing)) = (stream.into_split(), mpsc::unbounded_channel());
    spawn_local(async move {
        let mut reader = Reader::new(reader);
        while let Ok(Some((message, _))) = reader.recv().await {
            on_message(Some(message));
        }
        on_message(None);
    });
    spawn_local(async move {
        let mut writer = Writer::new(writer);
        while let Some(message) = outgoing.recv().await
            && writer.send(&message, &[]).await.is_ok()
        {}
    });
    sender
}

/// Returns the connection and the peer's pid if the peer runs as our user. Any user can connect to an abstract name or
/// bind it, and may have sent descriptors by now.
fn authenticate(stream: UnixStream) -> Option<(UnixStream, u32)> {
    let peer = stream.peer_cred().ok().filter(|peer| peer.uid() == rustix::process::geteuid().as_raw());
    if let Some(pid) = peer.and_then(|peer| u32::try_from(peer.pid()?).ok()) {
        return Some((stream, pid));
    }
    drop(UntrustedFd::new(stream.into_std().ok()?.into()));
    None
}

fn socket_name(node: NodeId, pid: u32) -> String {
    format!("homing-ways-1-{pid}-{node}")
}

/// The hidden `homing` subcommand that runs a relay.
pub const RELAY_SUBCOMMAND: &str = "relay";
