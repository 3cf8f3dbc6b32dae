//! Sends Raft messages to the other servers. Undeliverable messages are dropped and reported to the driver.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::timeout;
use transport::channel::StreamKind;
use transport::endpoint::Connection;
use transport::frame::{FrameError, FrameSender};

use super::connections::{ConsensusMessage, PeerConnections, SNAPSHOT_CHUNK_BYTES};
use super::driver::RaftInput;
use super::raft_types::Message;

/// Dispatches each message to a per-recipient task, so that a slow server does not delay the others.
pub(super) async fn dispatch_messages(
    mut messages: mpsc::Receiver<Message>,
    connections: PeerConnections,
    inputs: mpsc::Sender<RaftInput>,
) {
    let mut queues: BTreeMap<u64, mpsc::Sender<Message>> = BTreeMap::new();
    while let Some(message) = messages.recv().await {
        let (to, is_snapshot) = (message.to, message.snapshot.is_some());
        let queue = queues.entry(to).or_insert_with(|| {
            let (queue, queued) = mpsc::channel(SEND_QUEUE_MAX);
            tokio::spawn(send_to_server(to, queued, connections.clone(), inputs.clone()));
            queue
        });
        if queue.try_send(message).is_err() {
            report_undelivered(to, is_snapshot, &inputs);
        }
    }
}

/// Sends messages to one server over a long-lived stream, and each snapshot over a stream of its own.
async fn send_to_server(
    to: u64,
    mut queued: mpsc::Receiver<Message>,
    connections: PeerConnections,
    inputs: mpsc::Sender<RaftInput>,
) {
    let mut stream: Option<FrameSender> = None;
    let mut stream_connection = Weak::new();
    while let Some(message) = queued.recv().await {
        let Some(connection) = connections.by_raft_id(to) else {
            stream = None;
            report_undelivered(to, message.snapshot.is_some(), &inputs);
            continue;
        };
        if message.snapshot.is_some() {
            let inputs = inputs.clone();
            tokio::spawn(async move {
                let sent = timeout(SNAPSHOT_SEND_TIMEOUT, send_snapshot(&connection, message)).await;
                let delivered = matches!(sent, Ok(Ok(())));
                // If the driver has stopped, the result no longer matters.
                let _ = inputs.send(RaftInput::SnapshotSent { to, delivered }).await;
            });
            continue;
        }
        // A replaced connection stays open for some seconds, and accepts messages even if its peer has died.
        if !stream_connection.ptr_eq(&Arc::downgrade(&connection)) {
            (stream, stream_connection) = (None, Arc::downgrade(&connection));
        }
        let frame = ConsensusMessage::Message(Box::new(message));
        let sent = async {
            let sender = match &mut stream {
                Some(sender) => sender,
                None => stream.insert(connection.open(StreamKind::Cluster).await?.0),
            };
            sender.send(&frame, &[]).await
        };
        if !matches!(timeout(MESSAGE_SEND_TIMEOUT, sent).await, Ok(Ok(()))) {
            stream = None;
            report_undelivered(to, false, &inputs);
        }
    }
}

/// Sends a snapshot message on a stream of its own, and waits for the receiver's acknowledgement.
async fn send_snapshot(connection: &Connection, mut message: Message) -> Result<(), FrameError> {
    let state = message.snapshot.as_mut().map(|snapshot| std::mem::take(&mut snapshot.state));
    let (mut sender, mut receiver) = connection.open(StreamKind::Cluster).await?;
    sender.send(&ConsensusMessage::Message(Box::new(message)), &[]).await?;
    send_chunks(&mut sender, &state.unwrap_or_default()).await?;
    sender.finish();
    match receiver.recv::<ConsensusMessage>().await? {
        Some((ConsensusMessage::SnapshotEnd, _)) => Ok(()),
        _ => Err(FrameError::EarlierFrameIncomplete),
    }
}

/// Sends a large value in chunks, followed by an end marker.
pub(super) async fn send_chunks(sender: &mut FrameSender, bytes: &[u8]) -> Result<(), FrameError> {
    for chunk in bytes.chunks(SNAPSHOT_CHUNK_BYTES) {
        sender.send(&ConsensusMessage::SnapshotChunk, chunk).await?;
    }
    sender.send(&ConsensusMessage::SnapshotEnd, &[]).await
}

/// Notifies the Raft driver that a message or snapshot for server `to` was dropped.
fn report_undelivered(to: u64, is_snapshot: bool, inputs: &mpsc::Sender<RaftInput>) {
    let input = if is_snapshot {
        RaftInput::SnapshotSent { to, delivered: false }
    } else {
        RaftInput::Unreachable(to)
    };
    // If the driver's queue is full, Raft detects the loss from the missing reply.
    let _ = inputs.try_send(input);
}

/// Maximum number of queued messages per server.
const SEND_QUEUE_MAX: usize = 256;

/// Timeout for sending one message; after that the message is stale.
const MESSAGE_SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for sending a whole snapshot to another Raft server.
const SNAPSHOT_SEND_TIMEOUT: Duration = Duration::from_secs(60);
