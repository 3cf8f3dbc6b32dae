//! Receives a member's datagrams: load gossip and SWIM failure detection.

use std::time::{Duration, Instant};

use cluster::membership::node_number;
use cluster::swim::Datagram;
use policy::balance::NodeNumber;
use policy::gossip::Message;
use tokio::sync::mpsc;
use transport::NodeId;
use transport::endpoint::Connection;

use crate::agent::Event;
use crate::agent::balance::News;

/// Reads a member's datagrams until its connection closes.
pub(in crate::agent) async fn hear(connection: Connection, id: NodeId, events: mpsc::Sender<Event>) {
    let mut last_gossip: Option<Instant> = None;
    let (mut second, mut watch) = (Instant::now(), 0);
    while let Some(bytes) = connection.datagram().await {
        // Rate limit: a well-behaved member never sends this much.
        if Datagram::is_meant_by(&bytes) {
            if second.elapsed() >= Duration::from_secs(1) {
                (second, watch) = (Instant::now(), 0);
            }
            watch += 1;
            if watch > WATCH_MAX {
                continue;
            }
        } else {
            if last_gossip.is_some_and(|last| last.elapsed() < GOSSIP_SPACING) {
                continue;
            }
            last_gossip = Some(Instant::now());
        }
        match read(&bytes) {
            Ok((sender, event)) if sender == node_number(id) => {
                if events.send(event).await.is_err() {
                    return;
                }
            }
            Ok((sender, _)) => tracing::debug!("dropping a datagram from {id} that claims to be from node {sender}"),
            Err(reason) => tracing::debug!("dropping an invalid datagram from {id}: {reason}"),
        }
    }
}

/// Decodes a datagram into its claimed sender and the event for the agent.
fn read(bytes: &[u8]) -> Result<(NodeNumber, Event), String> {
    if Datagram::is_meant_by(bytes) {
        let datagram = Datagram::decode(bytes).map_err(|error| error.to_string())?;
        return Ok((datagram.sender(), Event::Watch(datagram)));
    }
    let message = Message::decode(bytes).map_err(|error| error.to_string())?;
    Ok((NodeNumber(message.sender), Event::Balance(News::Gossip { message })))
}

/// Minimum interval between the load gossip messages of one member. Earlier ones are dropped.
const GOSSIP_SPACING: Duration = Duration::from_millis(50);

/// Maximum number of SWIM datagrams that are accepted from one member per second.
const WATCH_MAX: u32 = 64;
