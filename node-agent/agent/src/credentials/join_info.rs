//! Information about the cluster that a joining node receives.

use protocol::peer::Member;

/// Cluster information for a joining node, sent as the text lines of a [grant](transport::join::JoinGrant).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JoinInfo {
    /// The cluster's name.
    pub cluster_name: String,
    /// Members that the new node can dial.
    pub members: Vec<Member>,
    /// Whether the new node becomes a Raft server.
    pub is_raft_server: bool,
    /// Number of nodes in the cluster, including the new one and others that have no address yet. Releases 8a4a5a0 and
    /// 162d9ef do not send it.
    pub node_count: Option<usize>,
}

impl JoinInfo {
    /// Encodes the cluster's name, the new node's role and the members as the text lines of the reply to a join
    /// request.
    pub(crate) fn to_lines(&self) -> Vec<String> {
        let member = |Member { id, name, addr }: &Member| format!("member {} {name} {addr}", id.to_hex());
        let cluster = format!("cluster {}", self.cluster_name);
        let role = self.is_raft_server.then(|| "role server".to_owned());
        let nodes = self.node_count.map(|count| format!("nodes {count}"));
        std::iter::once(cluster).chain(role).chain(nodes).chain(self.members.iter().map(member)).collect()
    }

    /// Parses the text lines in the reply to a join request, ignoring those of an unknown kind.
    #[must_use]
    pub fn parse(lines: &[String]) -> JoinInfo {
        let mut info = JoinInfo::default();
        for line in lines {
            match line.split(' ').collect::<Vec<_>>().as_slice() {
                ["role", "server"] => info.is_raft_server = true,
                ["nodes", count] => info.node_count = count.parse().ok(),
                ["cluster", name] => info.cluster_name = (*name).to_owned(),
                ["member", id, name, addr] => {
                    if let (Ok(id), Ok(addr)) = (id.parse(), addr.parse()) {
                        info.members.push(Member { id, name: (*name).to_owned(), addr });
                    }
                }
                _ => {}
            }
        }
        info
    }
}
