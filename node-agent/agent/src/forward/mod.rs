//! Forwards a user's request to another node, so that every verb works from every node.
//!
//! The local agent adds the caller's user ID and name. The receiver [admits](serve) the request and passes it to the
//! handlers of local requests, with a [`Caller`] that names the sender. The responses return unchanged on the request's
//! stream.
//!
//! The receiver cannot verify who the caller is, and need not: any node can start a job there as any user but root. So a
//! forwarded request may do only what such a job could, and never reaches anything of root's.

use std::time::Duration;

use machine::accounts::{known_user_name, user_name};
use machine::exit::Failure;
use machine::procfs;
use protocol::api::{ForwardedRequest, Request, Response};
use protocol::exchange::{self, Encoding};
use protocol::peer::PeerRequest;
use tokio::time::timeout;
use transport::NodeId;
use transport::channel::StreamKind;
use transport::endpoint::Connection;
use transport::frame::FrameError;
use wardens::confined;

use crate::access::Caller;
use crate::event::{ReplySender, send_response};
use crate::mover::{PROGRESS_TIMEOUT, Refusal};
use crate::peers::Peers;
use crate::programs::ProcessRegistry;

pub(super) use error::ForwardError;

mod details;
mod error;
mod serve;
mod signal;

pub(super) use serve::ForwardingQuotas;

impl Peers {
    /// Forwards a local caller's request to node `id`. If it returns an error, no reply has been sent.
    pub(crate) fn forward(
        &self,
        id: NodeId,
        caller: Caller,
        request: Request,
        reply: &ReplySender,
        programs: &ProcessRegistry,
    ) -> Result<(), Failure> {
        let node = self.name_of(id);
        let connection = programs.check_may_forward(caller).and_then(|()| self.forwarding_connection(id));
        let connection = connection.map_err(|error| error.to_failure(&node))?;
        tokio::spawn(relay_responses(connection, node, with_caller(caller, request), reply.clone()));
        Ok(())
    }

    /// Returns the connection to a node, if its agent can be sent forwarded requests.
    fn forwarding_connection(&self, id: NodeId) -> Result<Connection, ForwardError> {
        match self.connection(id) {
            // An agent with the legacy encoding drops an unknown request without a reply.
            Ok(connection) if Encoding::for_peer(connection.version()) == Encoding::LegacyBincode => {
                Err(ForwardError::Unsupported)
            }
            Ok(connection) => Ok(connection),
            Err(Refusal::Version { .. }) => Err(ForwardError::Unsupported),
            Err(refusal) => Err(ForwardError::Unreachable(refusal)),
        }
    }
}

impl ProcessRegistry {
    /// Checks that a caller is an ordinary process of this node. The receiver sees only a user ID, so it would give a
    /// sandboxed or confined caller all the rights of that user. The receiver also compares the user's name, which must
    /// therefore be known.
    fn check_may_forward(&self, caller: Caller) -> Result<(), ForwardError> {
        let pid = caller.pid.ok_or(ForwardError::UnknownCaller)?;
        for (file, kind) in [("pid", "PID"), ("user", "user"), ("net", "network")] {
            let callers = procfs::namespace(pid, file).ok_or(ForwardError::UnknownCaller)?;
            if Some(callers) != procfs::namespace("self", file) {
                return Err(ForwardError::OtherNamespace(kind));
            }
        }
        match confined::policy_of(&self.supervisor.sockets_dir, pid) {
            Ok(None) => known_user_name(caller.uid).map(drop).map_err(ForwardError::SenderLookup),
            Ok(Some(_)) => Err(ForwardError::Confined),
            Err(_) => Err(ForwardError::UnknownCaller),
        }
    }
}

fn with_caller(caller: Caller, request: Request) -> PeerRequest {
    let request = ForwardedRequest { uid: caller.uid, user: user_name(caller.uid), request };
    PeerRequest::Forwarded(Box::new(request))
}

/// Forwards a request to the named node, and passes its responses on until the final one or until the client has gone.
async fn relay_responses(connection: Connection, node: String, request: PeerRequest, reply: ReplySender) {
    let on_progress = |progress| {
        // Leave room for the final response if the client is slow to read.
        if reply.capacity() > 1 {
            send_response(&reply, progress);
        }
    };
    tokio::select! {
        result = send_forwarded(&connection, &request, on_progress) => {
            send_response(&reply, result.unwrap_or_else(|error| Response::Failed(error.to_failure(&node))));
        }
        () = reply.closed() => {}
    }
}

/// Sends a forwarded request and returns its final response. `on_progress` gets the responses before that one.
async fn send_forwarded(
    connection: &Connection,
    request: &PeerRequest,
    on_progress: impl Fn(Response),
) -> Result<Response, ForwardError> {
    let send = async {
        let (mut sender, receiver) = connection.open(StreamKind::Agent).await?;
        exchange::send(&mut sender, request, Encoding::for_peer(connection.version())).await?;
        sender.finish();
        Ok::<_, FrameError>(receiver)
    };
    let mut receiver = timeout(RESPONSE_TIMEOUT, send).await??;
    loop {
        match timeout(RESPONSE_TIMEOUT, exchange::recv_reply::<Response>(&mut receiver)).await?? {
            Some(progress @ Response::Progress { .. }) => on_progress(progress),
            Some(response) => return Ok(response),
            None => return Err(ForwardError::StreamClosed),
        }
    }
}

/// Maximum time between two responses to a forwarded request. It exceeds the time after which a home gives up on a
/// stalled migration. A dead node is noticed much sooner, because its connection is closed.
const RESPONSE_TIMEOUT: Duration = PROGRESS_TIMEOUT.saturating_mul(2);
