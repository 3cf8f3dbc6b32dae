//! Handles requests from other relays for this node's ports.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use machine::proc;
use machine::sockets::{self, Open};
use migration::sys::untrusted::Untrusted;
use rustix::fs::fstat;
use rustix::net::SocketAddrUnix;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::Relay;
use super::junction::{Junction, Role};
use super::line::Line;
use super::link::Stream;
use super::protocol::Opening;
use super::ticket::Ticket;
use crate::control::{Client, Usage};
use crate::end::{End, Shape};
use crate::names::{Kind, Name, Port};
use crate::unix;
use crate::users::{Party, User};
use crate::worker::Errand;

pub(super) async fn answer(relay: Rc<Relay>, opening: Opening, mut stream: Stream) {
    match opening {
        Opening::Connect { name, kind, client, has_address } => {
            let (line, port) = (Line::new(stream), format!("{}/{name}", relay.settings.node_name));
            let joined = async {
                let traffic = relay.tickets.traffic(port.clone());
                let mut ticket = relay.admit_in_turn(traffic, line.node(), &client.user).await?;
                let socket = Untrusted::new(unix::socket(kind)?);
                if has_address {
                    // Autobind, so that the server has an address to reply to.
                    rustix::net::bind(&socket, &SocketAddrUnix::new_unnamed())?;
                }
                name_client(&socket, client, &line, &mut ticket)?;
                ticket.local_uid = connect(&socket, &relay.settings.root.join(&port), &name, &ticket).await?;
                let end = End::new(socket.into_inner(), Shape::Socket(kind), ticket.local_uid)?;
                Junction::start(Rc::new(end), line, ticket, Role::SERVER);
                io::Result::Ok(())
            };
            joined.await.unwrap_or_else(|error| relay.complain(&port, &error));
        }
        Opening::Shortcut(token) => {
            let offer = relay.offers.borrow_mut().remove(&token);
            // If the offering connection has closed, the other end learns that on the old stream.
            let _ = offer.map(|offer| offer.send(stream).is_ok());
        }
        Opening::Usage => {
            for port in usage(&relay).await {
                if stream.0.frames.send(&port, &[]).await.is_err() {
                    return;
                }
            }
        }
        Opening::Fifo(name) => super::fifos::answer(&relay, &name, None, stream).await,
        Opening::OwnedFifo { name, uid } => {
            if stream.0.frames.send(&(), &[]).await.is_ok() {
                super::fifos::answer(&relay, &name, Some(uid), stream).await;
            }
        }
        Opening::Right { .. } | Opening::KnowsWays => {}
    }
}

/// Connects `socket` to the port at `path` with the client's permissions, and returns the port's owner.
async fn connect(socket: &OwnedFd, path: &Path, name: &Name, ticket: &Ticket) -> io::Result<u32> {
    let mut refused_by = None;
    loop {
        let [file] = ticket.worker.ask(Errand::Locate(path.into()), &[]).await?;
        let found = unix::attributes(&file)?;
        if let Some(former) = refused_by.as_ref().map(unix::attributes).transpose()?
            && former.id == found.id
        {
            return Err(rustix::io::Errno::CONNREFUSED.into());
        }
        // Check the listing, because not every socket that a symlink points to is a port.
        await_listing(&ticket.relay, name, |port| port.uid == found.uid).await?;
        match ticket.worker.connect(socket, &file).await {
            // The server may have renamed a new socket over this one since it was looked up.
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => refused_by = Some(file),
            connected => return connected.map(|()| found.uid),
        }
    }
}

/// Waits until a local port is listed and `matches`, and returns it. The other node may have received the listing
/// before this relay.
pub(super) async fn await_listing(
    relay: &Relay,
    name: &Name,
    matches: impl Fn(&Port) -> bool,
) -> io::Result<Port> {
    let listed = async {
        loop {
            match relay.nodes.port(relay.settings.node_id, name).filter(&matches) {
                Some(port) => return port,
                None => sleep(LOOK_AGAIN).await,
            }
        }
    };
    timeout(LISTED_WITHIN, listed).await.map_err(|_| io::Error::other("the file is not a listed port"))
}

/// Connects `socket` to the server at `file` with the client's credentials, and starts forwarding.
pub(super) async fn join(
    socket: OwnedFd,
    kind: Kind,
    file: &OwnedFd,
    (client, line): (Party, Line),
    mut ticket: Ticket,
) -> io::Result<()> {
    let socket = Untrusted::new(socket);
    name_client(&socket, client, &line, &mut ticket)?;
    ticket.worker.connect(&socket, file).await?;
    let end = End::new(socket.into_inner(), Shape::Socket(kind), ticket.local_uid)?;
    Junction::start(Rc::new(end), line, ticket, Role::SERVER);
    Ok(())
}

/// Records the client before the server can query it, with the node name that the link has authenticated.
fn name_client(socket: &OwnedFd, client: Party, line: &Line, ticket: &mut Ticket) -> io::Result<()> {
    ticket.name_client(fstat(socket)?.st_ino, Party { node: line.node().into(), ..client });
    Ok(())
}

/// Collects the usage of all local ports. This reads the descriptors of every process, so it runs only on request and
/// never concurrently.
pub(super) async fn usage(relay: &Relay) -> HashMap<Name, Usage> {
    let mut inspector = Arc::clone(&relay.looking).lock_owned().await;
    let (node, names) = (relay.settings.node_name.clone(), relay.nodes.own_names(relay.settings.node_id));
    let rate = |name: Name| (relay.tickets.traffic(format!("{node}/{name}")).messages_per_s.get(), name);
    let rates: Vec<_> = names.into_iter().map(rate).collect();
    let (top, afar) = (relay.settings.root.join(&node), relay.tickets.clients());
    let look = move || {
        let found =
            inspector.inspect(&top, rates.iter().map(|(_, name)| name.clone()).collect(), LINK_PATIENCE);
        let (sockets, holders) = (sockets::all(), holders(&node));
        let holder = |inode: u32| holders.get(&inode.into()).cloned();
        let client = |inode: u32| {
            afar.get(&inode.into())
                .cloned()
                .or_else(|| Some(Client { party: holder(inode)?, inode: inode.into(), bytes: None }))
        };
        let one = |(messages_per_s, name): (u64, Name)| {
            let file = &found.get(&name)?.file;
            let file = sockets::File::new(file.dev(), file.ino());
            let ours: Vec<_> = sockets.iter().filter(|socket| socket.file == Some(file)).collect();
            let server =
                ours.iter().max_by_key(|socket| socket.backlog).and_then(|socket| holder(socket.inode));
            let mut inodes: Vec<_> = ours.iter().map(|socket| Some(socket.inode)).collect();
            inodes.sort_unstable();
            let clients = sockets.iter().filter(|socket| inodes.binary_search(&socket.peer).is_ok());
            Some((
                name,
                Usage {
                    server,
                    clients: clients.filter_map(|socket| client(socket.inode)).collect(),
                    messages_per_s,
                },
            ))
        };
        rates.into_iter().filter_map(one).collect()
    };
    spawn_blocking(look).await.unwrap_or_default()
}

/// Maps each socket inode to the oldest process that holds the socket.
fn holders(node: &str) -> HashMap<u64, Party> {
    let (mut holders, mut processes) = (HashMap::new(), proc::processes());
    processes.sort_by_key(|process| process.start_ticks);
    for process in processes {
        let user = User { uid: process.uids[1], gid: process.gids[1], groups: Vec::new() };
        let party = Party { node: node.into(), pid: process.pid, program: process.comm.into(), user };
        for (_, open) in sockets::open_in(process.pid) {
            if let Open::Socket(inode) = open {
                holders.entry(inode).or_insert_with(|| party.clone());
            }
        }
    }
    holders
}

const LINK_PATIENCE: Duration = Duration::from_millis(500);
const LISTED_WITHIN: Duration = Duration::from_secs(2);
const LOOK_AGAIN: Duration = Duration::from_millis(10);
