//! Sends the list of this node's ports to all other nodes, and keeps the [`PortPublisher`], which watches the local
//! ports and runs the relay, informed of the cluster's members.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use ports::control::Member;
use ports::names::PortList;
use ports::publisher::{PortPublisher, RelayConfig};
use ports::relay::RelaySettings;
use protocol::peer::PeerRequest;
use protocol::view::{EventLevel, NodeState};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use transport::NodeId;
use transport::endpoint::Connection;
use transport::text::Text;

use crate::log::EventLog;
use crate::node::LocalNode;
use crate::options::AgentOptions;
use crate::peers::capabilities::PORTS_CAPABILITY;
use crate::peers::{self, Peer, Peers, peer_warden_ip};

#[derive(Debug)]
pub(super) struct Ports {
    pub(super) publisher: PortPublisher,
    local_ports: watch::Receiver<Option<PortList>>,
    notices: mpsc::Receiver<Text>,
    /// For each node, the serial number of the connection on which it is being sent the list of this node's ports.
    subscriber_connections: HashMap<NodeId, u64>,
}

impl Ports {
    /// Starts the task that watches this node's ports and keeps its relay running. If that fails, the agent runs
    /// without ports.
    pub(crate) fn open(
        options: &AgentOptions,
        node: &LocalNode,
        ip: IpAddr,
        log: &mut EventLog,
    ) -> Option<Ports> {
        let (root, me) = (options.dirs.ports_root(), &node.me);
        let publisher = match PortPublisher::new(root.clone(), &me.name) {
            Ok(publisher) => publisher,
            Err(error) => {
                let text = format!("ports are disabled: cannot create {}: {error}", root.display());
                log.record_notices([(EventLevel::Warning, text)]);
                return None;
            }
        };
        let settings = RelaySettings {
            root,
            state_dir: options.dirs.wardens_dir(),
            node_id: me.id,
            node_name: me.name.clone(),
            ip,
            udp_ports: options.udp_ports.0.clone(),
            lease: Duration::from_secs(options.lease_s.into()),
        };
        let (program, log) = (options.homing_exe.clone(), options.dirs.wardens_dir().join("relay.log"));
        let ((port_list_sender, local_ports), (notice_sender, notices)) =
            (watch::channel(None), mpsc::channel(QUEUED_WARNINGS_MAX));
        let config = RelayConfig { program, log, settings, trust_rules: options.trusted_port_users.clone() };
        tokio::spawn(publisher.clone().run(config, port_list_sender, notice_sender));
        Some(Ports { publisher, local_ports, notices, subscriber_connections: HashMap::new() })
    }

    pub(crate) fn update(&mut self, node: &LocalNode, peers: &Peers, log: &mut EventLog) {
        let me = &node.me;
        let others = peers.members.iter().map(|member| {
            let (peer, advertised_ip) = (peers.get(member.id), member.addr.ip());
            let link =
                peer.and_then(Peer::active_connection).filter(|_| peers.state_of(member.id) == NodeState::Ok);
            let distance = link.map(|link| link.rtt().as_millis().max(1).ilog(4));
            let ip = peer_warden_ip(peer, Some(advertised_ip)).unwrap_or(advertised_ip);
            Member { id: member.id, name: member.name.clone(), ip, distance }
        });
        let own = Member { id: me.id, name: me.name.clone(), ip: me.addr.ip(), distance: Some(0) };
        self.publisher.set_members(others.chain([own]).collect());
        for (id, connection) in peers.connections() {
            if let Some(serial) = peers.connection_serial(id)
                && self.subscriber_connections.get(&id) != Some(&serial)
                && peers.supports(id, PORTS_CAPABILITY)
            {
                self.subscriber_connections.insert(id, serial);
                tokio::spawn(publish_port_list(connection.clone(), self.local_ports.clone()));
            }
        }
        let notices = std::iter::from_fn(|| self.notices.try_recv().ok());
        log.record_notices(notices.map(|text| (EventLevel::Warning, text.into())));
    }
}

async fn publish_port_list(connection: Connection, mut port_list: watch::Receiver<Option<PortList>>) {
    let publish = async {
        loop {
            let request = port_list.borrow_and_update().clone().map(PeerRequest::Ports);
            if let Some(request) = request
                && peers::send_request(&connection, &request).await.is_err()
            {
                sleep(PUBLISH_RETRY_DELAY).await;
            } else if port_list.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = publish => {}
        _ = connection.closed() => {}
    }
}

const QUEUED_WARNINGS_MAX: usize = 16;
const PUBLISH_RETRY_DELAY: Duration = Duration::from_secs(1);
