//! Handles a report that this machine's disk is a clone. The agent verifies it, prints an error and exits, before it
//! touches anything that belongs to the original machine.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::Part;
use machine::address::is_here;
use machine::exit::{ExitCode, Failure};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use transport::NodeId;
use transport::endpoint::{AgentEndpoint, Connection};
use tui::model::EventLevel;

use super::Node;
use crate::agent::log::Notice;
use crate::agent::peers::newcomers::COPY;
use crate::agent::protocol::{Hello, Machine, PeerRequest, PeerResponse};
use crate::agent::{AgentError, Event, peers};

/// Whether peers report that this node is running on another machine, and at which address.
#[derive(Debug, Default)]
pub(in crate::agent) enum Copied {
    /// No peer has reported a clone.
    #[default]
    No,
    /// A peer has reported the original at this address, which has yet to be probed.
    Said(SocketAddr),
    /// The address is being probed, or the probe found nothing.
    Unclear(SocketAddr),
}

impl Node {
    /// Checks whether the reason with which member `peer_name` closed a connection reports this machine as a clone.
    pub(in crate::agent) fn hear_of_copy(&mut self, who: &str, reason: &str) -> Option<Notice> {
        let addr = reason.strip_prefix(COPY)?.parse().ok()?;
        let is_news = matches!(self.copied, Copied::No);
        self.copied = Copied::Said(addr);
        is_news.then(|| {
            let text = format!(
                "{who} reports that {} is running at {addr}, and that this machine is a copy of it: {NEXT}",
                self.me.name
            );
            (EventLevel::Error, text)
        })
    }

    /// Returns a newly reported address of the original, which must be probed: a peer's report alone does not stop the
    /// agent.
    pub(in crate::agent) fn original_to_look_for(&mut self) -> Option<SocketAddr> {
        let Copied::Said(addr) = self.copied else { return None };
        self.copied = Copied::Unclear(addr);
        Some(addr)
    }

    /// Fails if this machine may be a clone, because leaving under the shared identity would expel the original.
    ///
    /// # Errors
    /// `Refused` if this machine may be a clone.
    pub(in crate::agent) fn may_speak(&self, what: &str) -> Result<(), Failure> {
        let (Copied::Said(addr) | Copied::Unclear(addr)) = self.copied else { return Ok(()) };
        let why = format!("{} is running at {addr}, and this machine is a copy of it", self.me.name);
        Err(Failure::new(ExitCode::Refused, what, why).next(NEXT))
    }
}

/// Checks whether the node is still running at its previous address, before this agent contacts any peer. Peers would
/// mistake a clone for a restart, and kill the processes that they share with the node.
///
/// # Errors
/// [`AgentError::ClonedDisk`] if another machine replies there with this node's identity.
pub(in crate::agent) async fn check_former_address(
    endpoint: &AgentEndpoint,
    former: SocketAddr,
    me: &Hello,
) -> Result<(), AgentError> {
    if former == me.member.addr || is_here(former.ip()) {
        return Ok(());
    }
    match timeout(FORMER_MAX, answers_elsewhere(endpoint, former, me)).await {
        Ok(true) => Err(AgentError::Copy { name: me.member.name.clone(), addr: former }),
        _ => Ok(()),
    }
}

/// Probes `addr` in the background, and sends [`Event::CloneConfirmed`] if the node is really running there.
pub(in crate::agent) fn look_for_original(
    endpoint: &Arc<AgentEndpoint>,
    addr: SocketAddr,
    me: Hello,
    events: mpsc::Sender<Event>,
) {
    let endpoint = Arc::clone(endpoint);
    tokio::spawn(async move {
        if answers_elsewhere(&endpoint, addr, &me).await {
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::Copied(addr)).await;
        }
    });
}

/// Serves a peer that has this node's own key, reporting only which machine this is.
pub(in crate::agent) fn meet_oneself(
    connection: &Connection,
    me: NodeId,
    part: Part,
    events: mpsc::Sender<Event>,
) {
    let closed = watch::channel(None).1;
    let meeting = peers::serve(connection.clone(), me, closed, part, events);
    tokio::spawn(timeout(MEETING_MAX, meeting));
}

/// Returns whether another machine replies at `addr` with this node's identity.
async fn answers_elsewhere(endpoint: &AgentEndpoint, addr: SocketAddr, me: &Hello) -> bool {
    let Ok(connection) = endpoint.connect(addr, Some(me.member.id)).await else { return false };
    match peers::ask(&connection, &PeerRequest::Hello(me.clone())).await {
        Ok(PeerResponse::Hello(other)) => is_another(&me.machine, &other.machine),
        // Agents of older versions close a connection that presents their own key. This agent does not, so it is
        // another machine.
        _ => connection.end().is_some(),
    }
}

/// Returns whether the reply came from another machine; a router may have forwarded the probe back to this one.
fn is_another(own: &Machine, other: &Machine) -> bool {
    own != other
}

/// Advice for the user of a machine with a cloned disk.
pub(crate) const NEXT: &str =
    "to make this machine a separate node: homing leave --force, then join again";

/// Timeout for probing the previous address; a running agent replies sooner.
const FORMER_MAX: Duration = Duration::from_secs(3);

const MEETING_MAX: Duration = Duration::from_secs(5);
