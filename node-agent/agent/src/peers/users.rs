//! Compares the names that nodes have for the same user IDs.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools;
use machine::accounts::{fetch_user_names, local_user_ids};
use ports::users::is_human_uid;
use protocol::api::UserMismatch;
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::view::NodeState;
use tokio::time::timeout;
use transport::endpoint::Connection;
use transport::text::Text;

use super::Peers;
use crate::peers;

/// The capability of answering [`PeerRequest::UserNames`].
pub(super) const CAPABILITY_USER_NAMES: &str = "user-names";

/// The nodes with which user names are compared.
#[derive(Debug)]
pub(crate) struct NameComparison(Vec<(String, Connection)>);

impl NameComparison {
    /// Selects the healthy nodes that can answer, and whose name satisfies `is_wanted`.
    pub(crate) fn with_nodes(peers: &Peers, is_wanted: impl Fn(&str) -> bool) -> NameComparison {
        let nodes = peers.connections().filter_map(|(id, connection)| {
            let name = peers.name_of(id);
            let can_answer = peers.state_of(id) == NodeState::Ok && peers.supports(id, CAPABILITY_USER_NAMES);
            (can_answer && is_wanted(&name)).then(|| (name, connection.clone()))
        });
        NameComparison(nodes.collect())
    }

    /// Returns where this node's `names` differ. A node that does not answer within `limit` is left out.
    pub(crate) async fn find_mismatches(
        self,
        names: &BTreeMap<u32, String>,
        limit: Duration,
    ) -> Vec<UserMismatch> {
        let request = &PeerRequest::UserNames { uids: names.keys().copied().collect() };
        let comparisons = self.0.into_iter().map(|(node, connection)| async move {
            match timeout(limit, peers::send_request(&connection, request)).await {
                Ok(Ok(PeerResponse::UserNames(theirs))) => compare(names, &node, theirs),
                _ => Vec::new(),
            }
        });
        join_all(comparisons).await.concat()
    }
}

fn compare(names: &BTreeMap<u32, String>, node: &str, theirs: Vec<(u32, Text)>) -> Vec<UserMismatch> {
    let differing = theirs.into_iter().take(names.len()).filter_map(|(uid, name_there)| {
        let name = Text::from(names.get(&uid)?.as_str());
        (name != name_there).then(|| UserMismatch { uid, name, node: node.to_owned(), name_there })
    });
    differing.collect()
}

/// Answers another node's request for the names of users.
pub(crate) async fn answer_user_names(mut uids: Vec<u32>) -> PeerResponse {
    uids.truncate(COMPARED_USERS_MAX);
    let names = fetch_user_names(&uids).await;
    PeerResponse::UserNames(names.into_iter().map(|(uid, name)| (uid, name.into())).collect())
}

impl Peers {
    /// Compares the names of the caller, of the owners of jobs, and of the users in `/etc/passwd` with all other nodes.
    /// System users are left out, because each machine numbers them in the order of installation.
    pub(crate) fn find_user_mismatches(
        &self,
        caller_uid: u32,
    ) -> impl Future<Output = Vec<UserMismatch>> + use<> {
        let state = self.cluster_state();
        let owners = state.queue.jobs().map(|job| job.owner.uid);
        let uids = [caller_uid].into_iter().chain(owners).chain(local_user_ids());
        let uids: Vec<u32> =
            uids.filter(|uid| is_human_uid(*uid)).unique().take(COMPARED_USERS_MAX).collect();
        let comparison = NameComparison::with_nodes(self, |_| true);
        async move {
            let names = fetch_user_names(&uids).await;
            let mut mismatches = comparison.find_mismatches(&names, COMPARISON_TIMEOUT).await;
            mismatches.sort_by(|one, other| (one.uid, &one.node).cmp(&(other.uid, &other.node)));
            mismatches.truncate(REPORTED_MISMATCHES_MAX);
            mismatches
        }
    }
}

/// Maximum number of user IDs in one request.
const COMPARED_USERS_MAX: usize = 512;

/// Maximum number of mismatches in a reply, so that it fits in one message.
const REPORTED_MISMATCHES_MAX: usize = 100;

/// Time that `homing doctor` waits for a node, which may itself wait for its name service.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(4);
