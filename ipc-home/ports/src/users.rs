//! Identities of clients, and the rules that say on behalf of which users a remote node may connect.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::str::FromStr;

use machine::accounts::{allowed_groups, fetch_allowed_groups, look_up_user_id};
use machine::config;
use machine::procfs;
use machine::user_files::Credentials;
use nix::sys::socket::{getsockopt, sockopt};
use serde::{Deserialize, Serialize};
use transport::text::Text;

/// The credentials that the kernel uses for permission checks.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct User {
    /// User ID, which is the same on every node.
    pub uid: u32,
    /// Primary group ID.
    pub gid: u32,
    /// Supplementary group IDs.
    pub groups: Vec<u32>,
}

impl User {
    pub(crate) const NOBODY: User = User::new(65_534, 65_534);

    /// Creates a user without supplementary groups.
    pub(crate) const fn new(uid: u32, gid: u32) -> User {
        User { uid, gid, groups: Vec::new() }
    }

    /// Waits until the name service has answered what [`User::with_local_groups`] asks, or has timed out.
    pub(crate) async fn load_local_groups(&self) {
        let gids: Vec<u32> = self.groups.iter().copied().take(GROUPS_MAX).chain([self.gid]).collect();
        if let Err(error) = fetch_allowed_groups(self.uid, &gids).await {
            tracing::debug!(uid = self.uid, %error, "groups that cannot be checked are dropped");
        }
    }

    /// Returns the user with only the groups that they are known to be allowed on this machine.
    pub(crate) fn with_local_groups(&self) -> User {
        let gid = allowed_groups(self.uid, &[self.gid]).pop().unwrap_or(User::NOBODY.gid);
        let groups = &self.groups[..self.groups.len().min(GROUPS_MAX)];
        User { uid: self.uid, gid, groups: allowed_groups(self.uid, groups) }
    }
}

impl From<User> for Credentials {
    fn from(User { uid, gid, groups }: User) -> Credentials {
        Credentials { uid, gid, groups }
    }
}

/// The client or server process of a connection to a port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerProcess {
    /// Name of the process's home node.
    pub node: Text,
    /// PID at the home node; 0 if it has none.
    pub pid: u32,
    /// Command name, as shown by `ps`.
    pub program: Text,
    /// The user that the process runs as.
    pub user: User,
}

impl PeerProcess {
    pub(crate) fn new(node: &str, pid: u32, user: User) -> PeerProcess {
        let program = procfs::command(pid).unwrap_or_default();
        PeerProcess { node: node.into(), pid, program: program.into(), user }
    }

    /// Identifies the peer of a local socket from the credentials that the kernel reports.
    pub(crate) fn from_socket_peer(socket: &impl AsFd, node: &str) -> io::Result<PeerProcess> {
        let peer = getsockopt(socket, sockopt::PeerCredentials)?;
        let groups = machine::sys::peer::groups(socket.as_fd())?.to_vec();
        let user = User { uid: peer.uid(), gid: peer.gid(), groups };
        Ok(PeerProcess::new(node, peer.pid().unsigned_abs(), user))
    }
}

/// Users on whose behalf one node, or every node, may connect. The syntax is `[NODE:]USERS`, where `USERS` is a name, a
/// uid, `FIRST-LAST_PROC_SCAN` or `people`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustRule {
    node: Option<String>,
    uids: Vec<RangeInclusive<u32>>,
}

impl TrustRule {
    /// Returns whether this rule lets `node` connect on behalf of the user `uid`.
    pub(crate) fn allows(&self, node: &str, uid: u32) -> bool {
        self.node.as_ref().is_none_or(|only| only == node) && self.uids.iter().any(|uids| uids.contains(&uid))
    }
}

/// Why a text is not a [`TrustRule`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum TrustRuleError {
    #[error("`{0}` is not a user on this machine, a uid range such as 2000-2999, or `people`")]
    UnknownUsers(String),
    #[error(transparent)]
    Node(#[from] config::NodeNameError),
}

impl FromStr for TrustRule {
    type Err = TrustRuleError;

    fn from_str(text: &str) -> Result<TrustRule, TrustRuleError> {
        let (node, users) = text.split_once(':').map_or((None, text), |(node, users)| (Some(node), users));
        let single_user = || users.parse().ok().or_else(|| look_up_user_id(users)).map(|uid| uid..=uid);
        let range =
            users.split_once('-').and_then(|(first, last)| Some(first.parse().ok()?..=last.parse().ok()?));
        let uids = match range.filter(|range| !range.is_empty()).or_else(single_user) {
            _ if users == "people" => HUMAN_UIDS.to_vec(),
            Some(uids) => vec![uids],
            None => return Err(TrustRuleError::UnknownUsers(users.to_owned())),
        };
        Ok(TrustRule { node: node.map(config::parse_node_name).transpose()?, uids })
    }
}

/// Returns whether a uid is in the ranges of human users, as opposed to root and system users.
#[must_use]
pub fn is_human_uid(uid: u32) -> bool {
    HUMAN_UIDS.iter().any(|uids| uids.contains(&uid))
}

/// The uid ranges of human users. Debian and systemd use the gap between them for service accounts.
const HUMAN_UIDS: [RangeInclusive<u32>; 2] = [1000..=59_999, 65_536..=i32::MAX.unsigned_abs()];

/// Maximum number of supplementary groups that are accepted for a remote client.
const GROUPS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_users_are_trusted_only_by_name() {
        let covers = |trust: &str, node, uid| trust.parse::<TrustRule>().unwrap().allows(node, uid);
        assert!(covers("people", "bravo", 1000) && covers("people", "bravo", 1_500_000));
        assert!(
            [0, 105, 999, 61_184, 65_534, u32::MAX].into_iter().all(|uid| !covers("people", "bravo", uid))
        );
        assert!(covers("bravo:root", "bravo", 0) && !covers("bravo:root", "carol", 0));
        assert!(covers("100-199", "bravo", 199) && !covers("100-199", "bravo", 200));
        assert!(
            ["", "9-1", "no-such-user", "B:root"].into_iter().all(|text| text.parse::<TrustRule>().is_err())
        );
    }

    #[test]
    fn people_are_the_users_from_1000_to_59999_and_above_65535() {
        let uids = [999, 1000, 59_999, 60_000, 65_535, 65_536];
        assert_eq!(uids.map(is_human_uid), [false, true, true, false, false, true]);
    }
}
