//! RPC between agents: each request and its response use a stream of their own.

use std::sync::Arc;
use std::time::Duration;

use cluster::Participant;
use machine::exit::error_chain;
use protocol::api::{ForwardedRequest, Response};
use protocol::exchange::{self, Encoding};
use protocol::peer::{PeerRequest, PeerResponse};
use tokio::io::AsyncWrite;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;
use transport::NodeId;
use transport::channel::StreamKind;
use transport::endpoint::{CLOSE_NORMAL, Connection};
use transport::frame::{FrameError, Writer};
use transport::text::Text;

use super::Peers;
use crate::access::load_caller;
use crate::event::Event;
use crate::mover::Refusal;

impl Peers {
    /// Sends a request to a peer in the background, and passes the agent the event that `to_event` makes of the
    /// response, which is `None` if the peer does not reply.
    pub(crate) fn ask<F>(&self, node: NodeId, request: PeerRequest, to_event: F)
    where
        F: FnOnce(Option<PeerResponse>) -> Event + Send + 'static,
    {
        let (connection, events) = (self.connection(node), self.events.clone());
        tokio::spawn(async move {
            let response = send_if_connected(connection, &request).await.ok();
            to_event(response).send_to(&events).await;
        });
    }
}

/// Sends a request to another agent and returns its response.
///
/// # Errors
/// [`Refusal::Unreachable`], with the reason why no response arrived, or [`Refusal::Version`] if the agent does not
/// know the request.
pub(crate) async fn send_request(
    connection: &Connection,
    request: &PeerRequest,
) -> Result<PeerResponse, Refusal> {
    let round_trip = async {
        let (mut sender, mut receiver) = connection.open(StreamKind::Agent).await?;
        exchange::send(&mut sender, request, Encoding::for_peer(connection.version())).await?;
        sender.finish();
        exchange::recv_reply(&mut receiver).await
    };
    let reason = match timeout(REQUEST_TIMEOUT, round_trip).await {
        Ok(Ok(Some(response))) => return Ok(response),
        Ok(Err(error @ FrameError::UnsupportedRequest)) => {
            return Err(Refusal::Version { reason: error.to_string().into() });
        }
        Ok(Ok(None)) => Text::from("the peer closed the stream"),
        Ok(Err(error)) => error_chain(&error).into(),
        Err(_) => format!("no reply within {} s", REQUEST_TIMEOUT.as_secs()).into(),
    };
    Err(Refusal::Unreachable { reason })
}

/// Like [`send_request`], for the result of [`Peers::connection`](super::Peers::connection).
pub(crate) async fn send_if_connected(
    connection: Result<Connection, Refusal>,
    request: &PeerRequest,
) -> Result<PeerResponse, Refusal> {
    send_request(&connection?, request).await
}

/// Returns the reasons why a node does not accept a family, from its reply to an offer or from the lack of one.
pub(crate) fn offer_refusals(response: Result<PeerResponse, Refusal>) -> Vec<Refusal> {
    match response {
        Ok(PeerResponse::Refused(refusals)) => refusals,
        Ok(_) => vec![Refusal::Unreachable { reason: "the node sent an unexpected reply".into() }],
        Err(refusal) => vec![refusal],
    }
}

/// Serves the other agent's requests until the connection closes. Until `admitted_serial` is set, only `Hello` and
/// `Capabilities` requests are answered; all others wait.
pub(crate) async fn serve(
    connection: Connection,
    id: NodeId,
    mut admitted_serial: watch::Receiver<Option<u64>>,
    consensus: Participant,
    events: mpsc::Sender<Event>,
) {
    let read_permits = Arc::new(Semaphore::new(CONCURRENT_REQUEST_READS_MAX));
    while let Some((channel, mut sender, mut receiver)) = connection.accept().await {
        let (consensus, events, mut admitted_serial) =
            (consensus.clone(), events.clone(), admitted_serial.clone());
        let read_permits = Arc::clone(&read_permits);
        tokio::spawn(async move {
            if channel == StreamKind::Cluster && admitted_serial.wait_for(Option::is_some).await.is_ok() {
                return consensus.serve_stream(id, sender, receiver).await;
            }
            if channel != StreamKind::Agent {
                return sender.reset(CLOSE_NORMAL);
            }
            let read_request = async {
                let _permit = read_permits.acquire().await.ok()?;
                timeout(REQUEST_TIMEOUT, exchange::recv_request(&mut receiver, &mut sender)).await.ok()?
            };
            // Finish the stream, because a reset could discard the reply "unsupported".
            let Some((request, encoding)) = read_request.await else { return sender.finish() };
            if let PeerRequest::Forwarded(forwarded) = request {
                if admitted_serial.wait_for(Option::is_some).await.is_ok() {
                    serve_forwarded(id, forwarded, &mut sender, encoding, &events).await;
                }
                return sender.finish();
            }
            let (reply, response) = oneshot::channel();
            let is_introduction = matches!(request, PeerRequest::Hello(_) | PeerRequest::Capabilities);
            let event = if is_introduction && admitted_serial.borrow().is_none() {
                Event::UnverifiedPeerRequest { request, reply }
            } else if admitted_serial.wait_for(Option::is_some).await.is_ok() {
                Event::PeerRequested { id, request, reply }
            } else {
                return sender.reset(CLOSE_NORMAL);
            };
            let queued = events.send(event).await;
            if let (Ok(()), Ok(response)) = (queued, response.await)
                && exchange::send(&mut sender, &response, encoding).await.is_ok()
            {
                sender.finish();
            }
        });
    }
    // The connection can close before it is admitted, so wait for the admission: nothing else would report the close.
    let serial = admitted_serial.wait_for(Option::is_some).await.ok().and_then(|serial| *serial);
    if let Some(serial) = serial {
        Event::PeerDisconnected { id, serial }.send_to(&events).await;
    }
}

/// Passes a request that node `id` has forwarded to the event loop, and writes the responses to its stream.
async fn serve_forwarded(
    id: NodeId,
    request: Box<ForwardedRequest>,
    stream: &mut Writer<impl AsyncWrite + Unpin>,
    encoding: Encoding,
    events: &mpsc::Sender<Event>,
) {
    load_caller(request.uid).await;
    let (reply, started) = oneshot::channel();
    Event::RequestForwarded { id, request, reply }.send_to(events).await;
    let Ok(mut pending) = started.await else { return };
    // Wait for the final response even if the peer has stopped reading, or it could start work beyond its quota.
    let mut is_read = true;
    while let Some(response) = pending.responses.recv().await {
        if is_read {
            let sent = timeout(WRITE_TIMEOUT, exchange::send(stream, &response, encoding)).await;
            is_read = matches!(sent, Ok(Ok(())));
        }
        if !matches!(response, Response::Progress { .. }) {
            return;
        }
    }
}

/// Time after which a peer that does not read gets no more responses.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of requests that are read from one member at a time. Each can have the maximum message size, and a
/// member can open a thousand streams.
const CONCURRENT_REQUEST_READS_MAX: usize = 32;

/// Timeout for a request to another agent, which may have to start a warden before it replies.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
