//! The cluster's nodes as reported by the agent, and the links to their relays.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};

use ipc_home::traffic::Reading;
use machine::shares::QuotaClaim;
use tokio::sync::{Mutex, Notify};
use tokio::task::spawn_local;
use tokio::time::timeout;
use transport::endpoint::{CLOSE_NORMAL, Connection, Peer};
use transport::{KeyHash, NodeId};

use super::link::{Link, Stream};
use super::protocol::StreamHeader;
use super::{Relay, home, poll_until_some};
use crate::control::{Member, ToRelay};
use crate::names::{Port, PortList, PortName};

#[derive(Default)]
pub(super) struct Nodes {
    pub(super) by_id: RefCell<BTreeMap<NodeId, Node>>,
    pub(super) changed: Notify,
}

pub(super) struct Node {
    pub(super) member: Member,
    pub(super) port_list: PortList,
    /// Whether neither the node's agent nor its relay has responded for the duration of the lease.
    pub(super) is_lost: bool,
    last_seen: Instant,
    links: Vec<Rc<Link>>,
    dial_lock: Rc<Mutex<()>>,
}

impl Node {
    pub(super) fn new(member: Member) -> Node {
        let (port_list, links, dial_lock) = Default::default();
        Node { member, port_list, is_lost: false, last_seen: Instant::now(), links, dial_lock }
    }

    fn relay_key(&self) -> Option<KeyHash> {
        self.port_list.relay.map(|contact| contact.key)
    }
}

impl Nodes {
    /// Returns the port `name` from the port list of the node `home`.
    pub(super) fn port(&self, home: NodeId, name: &PortName) -> Option<Port> {
        self.by_id.borrow().get(&home)?.port_list.ports.iter().find(|port| port.name == *name).cloned()
    }

    /// Returns whether a node's agent responds.
    pub(super) fn is_reachable(&self, node: NodeId) -> bool {
        self.by_id.borrow().get(&node).is_some_and(|node| node.member.distance.is_some())
    }

    pub(super) fn port_names(&self, node_id: NodeId) -> Vec<PortName> {
        let nodes = self.by_id.borrow();
        let ports = nodes.get(&node_id).into_iter().flat_map(|node| &node.port_list.ports);
        ports.map(|port| port.name.clone()).collect()
    }

    /// Returns the peer's name and the data sent so far for each link.
    pub(super) fn sent_traffic(&self) -> Vec<(String, Reading)> {
        let nodes = self.by_id.borrow();
        let links = nodes.values().flat_map(|node| &node.links);
        links.map(|link| (link.peer.name.clone(), link.sent.borrow().read())).collect()
    }

    /// Drops closed links and detects lost nodes; called once a second. Returns false if no node has a port.
    pub(super) fn tick(&self, lease: Duration) -> bool {
        let mut nodes = self.by_id.borrow_mut();
        for node in nodes.values_mut() {
            node.links.retain(|link| link.connection.close_reason().is_none());
            if node.member.distance.is_some() {
                node.last_seen = Instant::now();
            }
            let is_lost = node.last_seen.elapsed() > lease && node.links.is_empty();
            if std::mem::replace(&mut node.is_lost, is_lost) != is_lost {
                self.changed.notify_one();
            }
        }
        nodes.values().any(|node| node.port_list.has_relayed_ports())
    }
}

impl Relay {
    /// Applies an update from the agent to the table of nodes, and disconnects relays that have left or were replaced.
    pub(super) fn apply_update(&self, update: ToRelay) {
        let mut nodes = self.nodes.by_id.borrow_mut();
        match update {
            ToRelay::Members(ids) => {
                nodes.extract_if(.., |id, _| !ids.contains(id)).for_each(|(_, node)| self.disconnect(&node))
            }
            ToRelay::Node(member, port_list) => {
                let key = port_list.as_ref().and_then(|port_list| port_list.relay).map(|contact| contact.key);
                let is_duplicate_key = key.is_some()
                    && nodes.values().any(|node| node.member.id != member.id && node.relay_key() == key);
                let node = nodes.entry(member.id).or_insert_with(|| Node::new(member.clone()));
                node.member = member;
                if let Some(port_list) = port_list.filter(|_| !is_duplicate_key) {
                    if node.relay_key() != key {
                        self.disconnect(node);
                        key.into_iter().for_each(|key| self.endpoint.allow_peer(key));
                    }
                    node.port_list = port_list;
                }
            }
        }
        self.nodes.changed.notify_one();
    }

    /// Closes the links to a node's relay, which resets its connections immediately and not after the lease.
    fn disconnect(&self, node: &Node) {
        node.relay_key().into_iter().for_each(|key| self.endpoint.disallow_peer(key));
        node.links
            .iter()
            .for_each(|link| link.connection.close(CLOSE_NORMAL, "the relay has exited or was replaced"));
    }

    pub(super) async fn accept_links(self: &Rc<Relay>) {
        while let Some(connection) = self.endpoint.accept().await {
            self.add_link(connection, false);
        }
    }

    /// Opens a stream to the relay of a node, which may be this one, and charges it to the user `uid`.
    pub(super) async fn open_stream(
        self: &Rc<Relay>,
        node: NodeId,
        uid: u32,
        header: StreamHeader,
    ) -> io::Result<Stream> {
        let link = self.await_link(node).await?;
        link.open_reserved(link.try_reserve_stream(uid)?, header).await
    }

    /// Reserves one stream of `link` for the user `uid`. If that user's quota is used up, logs an event and waits.
    pub(super) async fn reserve_stream(&self, link: &Link, uid: u32) -> QuotaClaim {
        match link.try_reserve_stream(uid) {
            Ok(claim) => return claim,
            Err(full) => self.log_event(format!("new connections to ports are delayed: {full}")),
        }
        link.stream_quota.wait(uid).await
    }

    /// Returns the QUIC connection to a node's relay, dialing until it is established or times out.
    pub(super) async fn await_link(self: &Rc<Relay>, node: NodeId) -> io::Result<Rc<Link>> {
        // Retry, because the other relay may still be starting or may not know this relay's key yet.
        let link = poll_until_some(DIAL_RETRY_DELAY, DIAL_TIMEOUT, async || self.try_connect(node).await);
        let why = "the relay at the port's home does not respond; run homing doctor to test the network path";
        link.await.ok_or_else(|| io::Error::other(why))
    }

    async fn try_connect(self: &Rc<Relay>, id: NodeId) -> Option<Rc<Link>> {
        let dial_lock = Rc::clone(&self.nodes.by_id.borrow().get(&id)?.dial_lock);
        let _guard = dial_lock.lock().await;
        let (ip, contact) = {
            let nodes = self.nodes.by_id.borrow();
            let node = nodes.get(&id)?;
            let is_current =
                |link: &&Rc<Link>| link.connection.close_reason().is_none() && link.peer.ip == node.member.ip;
            if let Some(link) = node.links.iter().rfind(is_current) {
                return Some(Rc::clone(link));
            }
            (node.member.ip, node.port_list.relay?)
        };
        let ip = match self.endpoint.local_addr().ip() {
            _ if id != self.settings.node_id => ip,
            own if own.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
            own => own,
        };
        let connecting = self.endpoint.connect(SocketAddr::new(ip, contact.udp_port), contact.key);
        self.add_link(timeout(DIAL_ATTEMPT_TIMEOUT, connecting).await.ok()?.ok()?, true)
    }

    fn add_link(self: &Rc<Relay>, connection: Connection, was_dialled: bool) -> Option<Rc<Link>> {
        let mut nodes = self.nodes.by_id.borrow_mut();
        let is_peer = |node: &Node| node.relay_key().map(Peer::Warden).as_ref() == Some(connection.peer());
        let node = nodes.values_mut().find(|node| is_peer(node));
        let node = node.filter(|node| node.links.len() < LINKS_PER_NODE_MAX)?;
        let link = Link::new(connection, node.member.clone(), was_dialled);
        node.links.push(Rc::clone(&link));
        let (relay, task_link) = (Rc::clone(self), Rc::clone(&link));
        let on_stream =
            move |header, stream| drop(spawn_local(home::handle_stream(Rc::clone(&relay), header, stream)));
        spawn_local(async move { task_link.serve(on_stream).await });
        Some(link)
    }
}

const DIAL_TIMEOUT: Duration = Duration::from_secs(15);
const DIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const DIAL_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Maximum number of QUIC connections to the relay of one node. Both sides may dial, and either may change its address.
const LINKS_PER_NODE_MAX: usize = 8;
