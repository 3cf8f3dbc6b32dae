//! Admits and answers the requests that other nodes forward.

use cluster::membership::node_number;
use machine::accounts::known_user_name;
use machine::shares::{QuotaClaim, Quotas};
use protocol::api::{ForwardedRequest, Response};
use tokio::sync::mpsc;
use transport::NodeId;

use super::ForwardError;
use crate::event::{PendingResponses, ReplySender, send_response};
use crate::peers::Peers;

/// Limits the forwarded requests that are in progress at this node, for each sending node and for each user.
#[derive(Debug)]
pub(crate) struct ForwardingQuotas {
    by_node: Quotas,
    by_user: Quotas,
}

impl Default for ForwardingQuotas {
    fn default() -> ForwardingQuotas {
        ForwardingQuotas {
            by_node: Quotas::new(REQUESTS_MAX, REQUESTS_PER_NODE_MAX),
            by_user: Quotas::new(REQUESTS_MAX, REQUESTS_PER_USER_MAX),
        }
    }
}

impl ForwardingQuotas {
    /// Admits or refuses a request that node `from` has forwarded. If it is admitted, returns the sender for its responses.
    pub(crate) fn admit(
        &self,
        from: NodeId,
        forwarded: &ForwardedRequest,
        peers: &Peers,
    ) -> (PendingResponses, Option<ReplySender>) {
        let (reply, responses) = mpsc::channel(QUEUED_RESPONSES_MAX);
        let admitted = self.claim(from, forwarded, peers);
        if let Err(error) = &admitted {
            send_response(&reply, Response::Failed(error.to_failure(&peers.own_name)));
        }
        let reply = admitted.is_ok().then_some(reply);
        (PendingResponses { responses, _claims: admitted.ok() }, reply)
    }

    fn claim(
        &self,
        from: NodeId,
        forwarded: &ForwardedRequest,
        peers: &Peers,
    ) -> Result<[QuotaClaim; 2], ForwardError> {
        if !forwarded.request.is_forwardable() {
            return Err(ForwardError::NotForwardable);
        }
        let (uid, sender) = (forwarded.uid, peers.name_of(from));
        let Ok(node_claim) = self.by_node.claim(node_number(from).0, 1) else {
            return Err(ForwardError::TooManyRequests(sender));
        };
        // A user ID that has no name here belongs to no other user, but one whose lookup has failed may.
        let name = known_user_name(uid).map_err(ForwardError::ReceiverLookup)?;
        if let Some(receiver_user) = name.clone().filter(|name| *name != forwarded.user) {
            let sender_user = forwarded.user.clone();
            return Err(ForwardError::UserMismatch { uid, sender, sender_user, receiver_user });
        }
        let user_claim = self.by_user.claim(uid, 1);
        let user = name.unwrap_or_else(|| uid.to_string());
        Ok([node_claim, user_claim.map_err(|_| ForwardError::TooManyRequests(user))?])
    }
}

/// Maximum number of forwarded requests in progress, of all nodes and users together.
const REQUESTS_MAX: u64 = 512;

/// Maximum number of requests in progress that one node has forwarded.
const REQUESTS_PER_NODE_MAX: u64 = 128;

/// Maximum number of forwarded requests in progress for one user, from all nodes together.
const REQUESTS_PER_USER_MAX: u64 = 32;

/// Maximum number of responses queued for a slow peer.
const QUEUED_RESPONSES_MAX: usize = 16;
