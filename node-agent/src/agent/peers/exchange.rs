//! RPC between agents: each request and its response use a stream of their own.

use std::sync::Arc;
use std::time::Duration;

use cluster::Part;
use machine::exit::chain;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::timeout;
use transport::NodeId;
use transport::channel::Channel;
use transport::endpoint::{CODE_DONE, Connection};
use transport::text::Text;

use crate::agent::Event;
use crate::agent::protocol::{PeerRequest, PeerResponse};
use crate::mover::Refusal;

/// Sends a request to another agent and returns its response.
///
/// # Errors
/// [`Refusal::Unreachable`], with the reason why no response arrived.
pub(in crate::agent) async fn ask(
    connection: &Connection,
    request: &PeerRequest,
) -> Result<PeerResponse, Refusal> {
    let exchange = async {
        let (mut sender, mut receiver) = connection.open(Channel::Agent).await?;
        sender.send(request, &[]).await?;
        sender.finish();
        receiver.recv::<PeerResponse>().await
    };
    let reason = match timeout(ASK_MAX, exchange).await {
        Ok(Ok(Some((response, _)))) => return Ok(response),
        Ok(Ok(None)) => Text::from("the peer closed the stream"),
        Ok(Err(error)) => chain(&error).into(),
        Err(_) => format!("no reply within {} s", ASK_MAX.as_secs()).into(),
    };
    Err(Refusal::Unreachable { reason })
}

/// Serves the other agent's requests until the connection closes. Until `gate` opens, only `Hello` and `Capabilities`
/// requests are answered; all others wait.
pub(in crate::agent) async fn serve(
    connection: Connection,
    id: NodeId,
    mut gate: watch::Receiver<Option<u64>>,
    part: Part,
    events: mpsc::Sender<Event>,
) {
    let reading = Arc::new(Semaphore::new(READ_AT_ONCE_MAX));
    while let Some((channel, mut sender, mut receiver)) = connection.accept().await {
        let (part, events, mut gate) = (part.clone(), events.clone(), gate.clone());
        let reading = Arc::clone(&reading);
        tokio::spawn(async move {
            if channel == Channel::Cluster && gate.wait_for(Option::is_some).await.is_ok() {
                return part.converse(id, sender, receiver).await;
            }
            if channel != Channel::Agent {
                return sender.reset(CODE_DONE);
            }
            let question = async {
                let _place = reading.acquire().await.ok()?;
                timeout(ASK_MAX, receiver.recv::<PeerRequest>()).await.ok()?.ok()?
            };
            let Some((request, _)) = question.await else { return sender.reset(CODE_DONE) };
            let (reply, response) = oneshot::channel();
            let is_introduction = matches!(request, PeerRequest::Hello(_) | PeerRequest::Facts);
            let event = if is_introduction && gate.borrow().is_none() {
                Event::StrangerAsked { request, reply }
            } else if gate.wait_for(Option::is_some).await.is_ok() {
                Event::PeerAsked { id, request, reply }
            } else {
                return sender.reset(CODE_DONE);
            };
            let asked = events.send(event).await;
            if let (Ok(()), Ok(response)) = (asked, response.await)
                && sender.send(&response, &[]).await.is_ok()
            {
                sender.finish();
            }
        });
    }
    // The connection can close before it is admitted, so wait for the admission: nothing else would report the close.
    let serial = gate.wait_for(Option::is_some).await.ok().and_then(|serial| *serial);
    if let Some(serial) = serial {
        // Sending fails only if the agent is shutting down.
        let _ = events.send(Event::PeerClosed { id, serial }).await;
    }
}

/// Maximum number of requests that are read from one member at a time. Each can have the maximum message size, and a
/// member can open a thousand streams.
const READ_AT_ONCE_MAX: usize = 32;

/// Timeout for a request to another agent, which may have to start a warden before it replies.
pub(super) const ASK_MAX: Duration = Duration::from_secs(5);
