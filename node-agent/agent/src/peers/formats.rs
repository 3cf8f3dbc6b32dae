//! Learns which storage formats the other nodes support, and refuses a node that cannot read the replicated state.

use cluster::format::StorageFormat;
use transport::endpoint::{CLOSE_NORMAL, Connection};
use transport::version::FIRST_MSGPACK_VERSION;
use transport::{Capabilities, NodeId};

use super::Peers;
use crate::event::DialError;

impl Peers {
    /// Records the newest format of a peer. If that is older than the cluster's, closes the connection with a reason
    /// that every release logs, and returns false.
    pub(super) fn check_peer_format(
        &mut self,
        id: NodeId,
        connection: &Connection,
        capabilities: &Capabilities,
    ) -> bool {
        let Some(newest) = newest_format(capabilities, connection.version()) else { return true };
        let handle = self.participant.handle();
        handle.node_formats().set(id, newest);
        let format = handle.format();
        if newest >= format {
            return true;
        }
        let name = self.members.get(id).map_or("this node", |member| &member.name);
        let reason = format!("the cluster uses storage format {format}: upgrade homing on {name}");
        connection.close(CLOSE_NORMAL, &reason);
        self.on_dial_failed(id, DialError::NoCommonVersion(reason));
        false
    }

    /// Checks the format of every connected peer, because the cluster's may have been raised since it connected.
    pub(crate) fn check_peer_formats(&mut self) {
        let connected: Vec<_> = self.connections().map(|(id, link)| (id, link.clone())).collect();
        for (id, connection) in connected {
            let capabilities = self.get(id).map(|peer| peer.capabilities.clone());
            // A peer's capabilities are empty until they have arrived.
            if let Some(capabilities) = capabilities.filter(|known| *known != Capabilities::default()) {
                self.check_peer_format(id, &connection, &capabilities);
            }
        }
    }
}

/// Returns the newest format of a peer, or `None` if the request for its capabilities has failed.
fn newest_format(capabilities: &Capabilities, protocol_version: u16) -> Option<StorageFormat> {
    // Only a peer with the first protocol version may lack that request.
    if *capabilities == Capabilities::default() && protocol_version >= FIRST_MSGPACK_VERSION {
        return None;
    }
    Some(capabilities.get(STORAGE_FORMAT_KEY).map_or(StorageFormat::V1, StorageFormat::shared_with))
}

/// Name of the capability that has the number of the newest storage format that a node supports.
pub(super) const STORAGE_FORMAT_KEY: &str = "storage format";
