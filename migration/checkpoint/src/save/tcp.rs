//! Saves TCP listeners, and the connections whose other end is in the tree or closed.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::time::Duration;

use machine::procfs;
use machine::sockets::tcp_receiver;
use machine::sys::{self, pidfd};
use machine::units::to_usize;
use rustix::event::PollFlags;
use rustix::net::{self, SocketType, ipproto, sockopt};

use super::SaveError;
use super::channels::duplicate;
use super::descriptors::Opened;
use super::outsiders::Outsiders;
use super::tree::FrozenTree;
use crate::description::{Description, Object, TcpConnection, TcpEnd, TcpListener};
use crate::tcp::{self, Info, canonical, local_address, peer_address};
use crate::{probe, readiness, socket_options};

/// The TCP sockets of a tree.
#[derive(Debug)]
pub(super) struct TcpSockets<'a> {
    opened: &'a [Opened],
    outsiders: &'a Outsiders,
    /// The connected sockets, by their own and their peer's address.
    by_addresses: Option<HashMap<[SocketAddr; 2], &'a Opened>>,
    /// Both ends of a connection get the same result, so that a restore never replaces only one with a standard stream.
    results: HashMap<(u64, u64), Result<Object, String>>,
    listening_at: HashSet<SocketAddr>,
    /// How long the frozen tree waits for the unsent bytes of a connection.
    delivery_timeout: Duration,
    pub(super) connections: Vec<TcpConnection>,
}

/// One end of a connection.
struct End<'a> {
    opened: &'a Opened,
    own: OwnedFd,
    addresses: [SocketAddr; 2],
}

pub(super) fn is_tcp(socket: &OwnedFd) -> bool {
    sockopt::socket_type(socket) == Ok(SocketType::STREAM)
        && sockopt::socket_protocol(socket) == Ok(Some(ipproto::TCP))
        && local_address(socket).is_ok()
}

impl<'a> TcpSockets<'a> {
    pub(super) fn new(opened: &'a [Opened], outsiders: &'a Outsiders) -> TcpSockets<'a> {
        TcpSockets {
            opened,
            outsiders,
            by_addresses: None,
            results: HashMap::new(),
            listening_at: HashSet::new(),
            delivery_timeout: DELIVERY_TIMEOUT,
            connections: Vec::new(),
        }
    }

    pub(super) fn save(&mut self, opened: &Opened, own: OwnedFd) -> Result<Object, SaveError> {
        let address = local_address(&own)?;
        if sockopt::socket_acceptconn(&own)? {
            let saved = self.save_listener(opened, &own, address);
            return saved.map_err(|why| opened.obstacle(format_args!("which listens on {address}: {why}")));
        }
        let Some(peer) = peer_address(&own) else {
            return Err(opened.obstacle(UNCONNECTED));
        };
        if !self.results.contains_key(&opened.inode()) {
            let other = self.find([peer, address]).filter(|other| other.inode() != opened.inode());
            let saved = self.save_connection(End { opened, own, addresses: [address, peer] }, other);
            let connection = self.connections.len().saturating_sub(1);
            for (swaps, socket) in [opened].into_iter().chain(other).enumerate() {
                let result = saved.as_ref().map(|end| Object::Tcp { connection, end: end ^ swaps });
                self.results.insert(socket.inode(), result.map_err(ToString::to_string));
            }
        }
        let saved = self.results[&opened.inode()].clone();
        saved.map_err(|why| opened.obstacle(format_args!("a TCP connection from {address} to {peer}: {why}")))
    }

    fn save_listener(&mut self, opened: &Opened, own: &OwnedFd, address: SocketAddr) -> io::Result<Object> {
        self.check_socket(opened, own, address)?;
        let is_idle = readiness::current(own, PollFlags::IN).is_empty();
        require(is_idle || opened.omits_input, "it has a connection to accept")?;
        // Nothing shows whether a program chooses among them.
        require(
            self.listening_at.insert(address),
            "it shares its port with another listener (SO_REUSEPORT)",
        )?;
        let model = tcp::new_socket(address)?;
        let options = socket_options::read_tcp(own, &model)?;
        let mut any_port = address;
        any_port.set_port(0);
        require(net::bind(&model, &any_port).is_ok(), "this machine no longer has that address")?;
        Ok(Object::TcpListener(TcpListener::new(address, Info::of(own)?.backlog, options)))
    }

    fn find(&mut self, addresses: [SocketAddr; 2]) -> Option<&'a Opened> {
        let with_addresses = |opened: &'a Opened| {
            let own = duplicate(opened).ok().filter(is_tcp)?;
            Some(([local_address(&own).ok()?, peer_address(&own)?].map(canonical), opened))
        };
        let sockets = self.opened.iter().filter(|opened| opened.metadata.file_type().is_socket());
        let all = self.by_addresses.get_or_insert_with(|| sockets.filter_map(with_addresses).collect());
        all.get(&addresses.map(canonical)).copied()
    }

    /// Adds a connection, and returns the index of `near` among its ends.
    fn save_connection(&mut self, near: End<'_>, far: Option<&Opened>) -> io::Result<usize> {
        let [address, peer] = near.addresses;
        let far = match far {
            Some(opened) => {
                let own = pidfd::duplicate_fd(opened.pid, opened.fd)?;
                let addresses = [local_address(&own)?, address];
                Some(End { opened, own, addresses })
            }
            None => None,
        };
        require(
            far.is_some() || self.has_closed_peer(&near)?,
            "it leaves the tree, or has yet to be accepted",
        )?;
        check_port(peer)?;
        let ends = [Some(&near), far.as_ref()];
        for end in ends.into_iter().flatten() {
            self.check_socket(end.opened, &end.own, end.addresses[0])?;
        }
        for (sender, receiver) in far.iter().flat_map(|far| [(&near, far), (far, &near)]) {
            let deliver = || tcp::deliver(&sender.own, &receiver.own, self.delivery_timeout);
            if !Info::of(&sender.own)?.has_delivered_all() && !probe::ask(deliver)? {
                // This try has failed, so the tree need not stay frozen for the other connections.
                self.delivery_timeout = Duration::ZERO;
                return Err(io::Error::other("it has more unsent bytes than its receiver's buffer can take"));
            }
        }
        let far_end = far.as_ref().map(read_end).transpose()?.unwrap_or_else(|| TcpEnd::closed(peer));
        let (mut saved, mut ends) = (TcpConnection { ends: [read_end(&near)?, far_end] }, ends);
        // A `connect` that the freeze has interrupted is repeated, which succeeds only on a socket that has connected.
        let has_connected =
            Info::of(&near.own)?.acknowledged_flags > saved.ends[0].is_shut_for_writing.into();
        if !has_connected {
            saved.ends.reverse();
            ends.reverse();
        }
        rehearse(&mut saved, ends)?;
        self.connections.push(saved);
        Ok(usize::from(!has_connected))
    }

    /// Returns whether the other end was on this machine, and has been closed. A restore needs its port for a moment.
    fn has_closed_peer(&self, end: &End<'_>) -> io::Result<bool> {
        let [address, peer] = end.addresses.map(canonical);
        let is_in_tree = |inode: u32| {
            self.opened.iter().any(|other| other.inode() == (end.opened.metadata.dev(), inode.into()))
        };
        let is_unused = |from| {
            tcp_receiver(peer, from)
                .is_none_or(|found| found.inode == 0 || found.listens && is_in_tree(found.inode))
        };
        let info = Info::of(&end.own)?;
        Ok(info.state == CLOSE_WAIT
            && info.has_delivered_all()
            && (peer.ip().is_loopback() || peer.ip() == address.ip())
            && [address, SocketAddr::new(address.ip(), 0)].into_iter().all(is_unused))
    }

    fn check_socket(&self, opened: &Opened, own: &OwnedFd, address: SocketAddr) -> io::Result<()> {
        if let Some(other) = self.outsiders.holder_of(&opened.link_text, &opened.metadata) {
            return Err(io::Error::other(format!("{other} has it open too")));
        }
        let namespace = |socket: &OwnedFd| {
            let mut cookie = [0; size_of::<u64>()];
            sys::sockopt::get(socket.as_fd(), SO_NETNS_COOKIE, &mut cookie).ok().map(|_| cookie)
        };
        require(namespace(own).is_some(), "saving it needs Linux 5.14")?;
        require(
            namespace(own) == namespace(&tcp::new_socket(address)?),
            "it belongs to another network namespace",
        )?;
        require(
            !matches!(address, SocketAddr::V6(address) if address.scope_id() != 0),
            "its address is link-local",
        )?;
        check_port(address)
    }
}

fn check_port(address: SocketAddr) -> io::Result<()> {
    let first = procfs::read_text("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    let first = first.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(UNPRIVILEGED_PORT_MIN);
    require(address.port() >= first || rustix::process::geteuid().is_root(), "only root can bind its port")
}

/// Returns all of an end but its options.
fn read_end(End { opened, own, addresses: [address, peer] }: &End<'_>) -> io::Result<TcpEnd> {
    let (state, events) = (Info::of(own)?.state, readiness::current(own, PollFlags::PRI | PollFlags::RDHUP));
    require([ESTABLISHED, FIN_WAIT2, CLOSE_WAIT].contains(&state), "it is being closed")?;
    require(!events.contains(PollFlags::ERR), "it has an error to report")?;
    let found = tcp_receiver(*address, *peer).filter(|found| u64::from(found.inode) == opened.metadata.ino());
    let found =
        found.ok_or_else(|| io::Error::other("it is bound to a device, or this kernel lacks tcp_diag"))?;
    let mut unread = vec![0; to_usize(rustix::io::ioctl_fionread(own)?)];
    // Both `FIONREAD` and a read stop at the mark of urgent data, even if that has been read.
    let rest = (found.unread as usize).checked_sub(unread.len());
    let is_whole = rest.is_some_and(|rest| rest <= usize::from(state == CLOSE_WAIT));
    let is_plain = is_whole && !events.contains(PollFlags::PRI);
    require(
        is_plain && (unread.is_empty() || socket_options::peek(own, &mut unread)? == unread.len()),
        "it has urgent data",
    )?;
    Ok(TcpEnd {
        address: *address,
        unread,
        is_shut_for_reading: events.contains(PollFlags::RDHUP) && state != CLOSE_WAIT,
        is_shut_for_writing: state == FIN_WAIT2,
        early_options: socket_options::read_early(own, Info::of(own)?.segment_bytes),
        options: Vec::new(),
    })
}

/// Restores a connection on other ports, which shows that its user can. Adds the options in which the originals differ.
fn rehearse(saved: &mut TcpConnection, originals: [Option<&End<'_>>; 2]) -> io::Result<()> {
    let models = tcp::connect(saved, saved.ends.each_ref().map(|end| SocketAddr::new(end.address.ip(), 0)))?;
    let rehearsed = tcp::fill(saved, &models).and_then(|()| {
        for ((end, original), model) in saved.ends.iter_mut().zip(originals).zip(&models) {
            if let Some(original) = original {
                end.options = socket_options::read_tcp(&original.own, model)?;
            }
        }
        Ok(())
    });
    models.into_iter().for_each(tcp::reset);
    rehearsed
}

/// The connections of a tree that is being killed. They outlive it until they are reset.
#[derive(Debug)]
pub(super) struct KilledConnections(Vec<OwnedFd>);

impl KilledConnections {
    /// Opens the saved connections of the processes that are still frozen. This changes nothing for a tree that continues.
    pub(super) fn hold(tree: &FrozenTree, description: &Description) -> KilledConnections {
        let mut sockets = HashMap::new();
        for (member, process) in tree.members.iter().zip(&description.processes) {
            let running = process.running().filter(|_| tree.frozen.contains_key(&member.pid));
            for descriptor in running.iter().flat_map(|running| &running.descriptors) {
                if matches!(description.open_files[descriptor.open_file].object, Object::Tcp { .. }) {
                    let open = || pidfd::duplicate_fd(member.pid, descriptor.number.cast_signed());
                    sockets.entry(descriptor.open_file).or_insert_with(open);
                }
            }
        }
        KilledConnections(sockets.into_values().flatten().collect())
    }

    /// Frees their ports for a restore, which `TIME_WAIT` would occupy for a minute.
    pub(super) fn reset(self) {
        self.0.into_iter().for_each(tcp::reset);
    }
}

fn require(is_met: bool, otherwise: &'static str) -> io::Result<()> {
    if is_met { Ok(()) } else { Err(io::Error::other(otherwise)) }
}

/// `TCP_CORK` holds bytes back for 200 ms.
const DELIVERY_TIMEOUT: Duration = Duration::from_millis(600);

pub(super) const UNCONNECTED: &str = "which is a TCP socket that is not connected yet, or not any more";

const UNPRIVILEGED_PORT_MIN: u16 = 1024;

// From asm-generic/socket.h and net/tcp_states.h.
const SO_NETNS_COOKIE: i32 = 71;
const ESTABLISHED: u8 = 1;
const FIN_WAIT2: u8 = 5;
const CLOSE_WAIT: u8 = 8;
