//! Receives a member's datagrams: load gossip and SWIM failure detection.

use std::error::Error;
use std::time::{Duration, Instant};

use cluster::membership::node_number;
use cluster::swim::Datagram;
use policy::balance::NodeNumber;
use policy::gossip::{Message, RECEIVE_INTERVAL_MIN};
use tokio::sync::mpsc;
use transport::NodeId;
use transport::endpoint::Connection;

use crate::event::{BalancerMessage, Event};

/// Reads a member's datagrams until its connection closes.
pub(crate) async fn receive_datagrams(connection: Connection, id: NodeId, events: mpsc::Sender<Event>) {
    let mut last_gossip: Option<Instant> = None;
    let (mut window_start, mut swim_count) = (Instant::now(), 0);
    while let Some(bytes) = connection.recv_datagram().await {
        // Rate limit: a well-behaved member never sends this much.
        if Datagram::has_version_prefix(&bytes) {
            if window_start.elapsed() >= Duration::from_secs(1) {
                (window_start, swim_count) = (Instant::now(), 0);
            }
            swim_count += 1;
            if swim_count > SWIM_DATAGRAMS_PER_S_MAX {
                continue;
            }
        } else {
            if last_gossip.is_some_and(|last| last.elapsed() < RECEIVE_INTERVAL_MIN) {
                continue;
            }
            last_gossip = Some(Instant::now());
        }
        match decode_datagram(&bytes) {
            Ok((sender, event)) if sender == node_number(id) => {
                if events.send(event).await.is_err() {
                    return;
                }
            }
            Ok((sender, _)) => {
                tracing::debug!("dropping a datagram from {id} that claims to be from node {sender}")
            }
            Err(reason) => tracing::debug!("dropping an invalid datagram from {id}: {reason}"),
        }
    }
}

/// Decodes a datagram into its claimed sender and the event for the agent.
fn decode_datagram(bytes: &[u8]) -> Result<(NodeNumber, Event), Box<dyn Error + Send + Sync>> {
    if Datagram::has_version_prefix(bytes) {
        let datagram = Datagram::decode(bytes)?;
        return Ok((datagram.sender(), Event::SwimDatagram(datagram)));
    }
    let message = Message::decode(bytes)?;
    Ok((NodeNumber(message.sender), Event::Balance(BalancerMessage::Gossip { message })))
}

/// Maximum number of SWIM datagrams that are accepted from one member per second.
const SWIM_DATAGRAMS_PER_S_MAX: u32 = 64;
