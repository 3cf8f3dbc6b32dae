//! Which members are Raft servers: the wanted number, promotion and demotion.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use transport::NodeId;

use super::{Membership, Refused, Role};

/// How the cluster chooses its Raft servers. With the default, only a join token's role makes a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerPolicy {
    wanted: u8,
    shares_ca_key: bool,
    /// Members that were demoted and not promoted since. A server that retires in order to leave is not among them.
    pub(super) demoted: BTreeSet<NodeId>,
}

impl Membership {
    /// Returns the number of Raft servers up to which joining nodes become servers.
    #[must_use]
    pub fn servers_wanted(&self) -> u8 {
        self.server_policy.wanted
    }

    /// Returns whether every Raft server gets a copy of the CA key.
    #[must_use]
    pub fn shares_ca_key(&self) -> bool {
        self.server_policy.shares_ca_key
    }

    /// Returns whether a node is a member with the server role.
    #[must_use]
    pub fn is_server(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.role == Role::Server)
    }

    /// Returns the members that were demoted, and so must stop their Raft server and delete the CA key.
    #[must_use]
    pub fn demoted(&self) -> &BTreeSet<NodeId> {
        &self.server_policy.demoted
    }

    pub(crate) fn set_servers_wanted(&mut self, wanted: u8) {
        self.server_policy.wanted = wanted;
        self.server_policy.shares_ca_key = true;
    }

    pub(super) fn promote(&mut self, id: NodeId) -> Result<(), Refused> {
        self.nodes.get_mut(&id).ok_or(Refused::UnknownNode)?.role = Role::Server;
        self.server_policy.demoted.remove(&id);
        self.server_policy.shares_ca_key = true;
        Ok(())
    }

    pub(super) fn demote(&mut self, id: NodeId) -> Result<(), Refused> {
        // The node may be the only one with the new CA key.
        if self.is_ca_rotating() {
            return Err(Refused::Rotating);
        }
        self.retire_server(id)?;
        // Otherwise the next node that joins would undo the administrator's choice.
        let remaining = u8::try_from(self.servers().count()).unwrap_or(u8::MAX);
        self.set_servers_wanted(self.servers_wanted().min(remaining));
        self.server_policy.demoted.insert(id);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use transport::identity::TokenRecord;

    use super::*;
    use crate::membership::{Command, Node, Token};
    use crate::{State, StorageFormat};

    fn id(number: u8) -> NodeId {
        NodeId([number; 32])
    }

    fn new_state(servers_wanted: u8, further_uses: u16, may_become_server: bool) -> State {
        let record = TokenRecord { id: [1; 4], tag: [0; 32], expires_s: 1000, used: false };
        let token = Token { record, role: Role::Node, further_uses, may_become_server };
        let first = Node { name: "n1".into(), addr: None, role: Role::Server };
        State::bootstrap(vec![(id(1), first)], vec![token]).with_servers_wanted(servers_wanted)
    }

    fn admit(membership: &mut Membership, number: u8) -> Result<(), Refused> {
        membership.apply(Command::Admit { token: [1; 4], id: id(number), name: format!("n{number}") })
    }

    fn servers(membership: &Membership) -> Vec<u8> {
        membership.servers().map(|(id, _)| id.0[0]).collect()
    }

    #[test]
    fn a_token_admits_as_many_nodes_as_it_has_uses() {
        let mut membership = new_state(1, 2, false).membership;
        admit(&mut membership, 2).unwrap();
        assert_eq!(admit(&mut membership, 2), Err(Refused::NameTaken("n2".into())));
        let results = [3, 4, 5].map(|number| admit(&mut membership, number));
        assert_eq!(results, [Ok(()), Ok(()), Err(Refused::TokenUsed)]);
    }

    #[test]
    fn joining_nodes_fill_the_wanted_servers_unless_their_role_is_fixed() {
        for (may_become_server, expected) in [(true, vec![1, 2, 3]), (false, vec![1])] {
            let mut membership = new_state(3, 9, may_become_server).membership;
            (2..=5).for_each(|number| admit(&mut membership, number).unwrap());
            assert_eq!(servers(&membership), expected);
        }
    }

    #[test]
    fn a_removed_server_is_replaced_but_a_demoted_one_is_not() {
        let mut membership = new_state(3, 9, true).membership;
        (2..=3).for_each(|number| admit(&mut membership, number).unwrap());
        membership.apply(Command::Remove { id: id(2) }).unwrap();
        admit(&mut membership, 4).unwrap();
        membership.apply(Command::Demote { id: id(3) }).unwrap();
        admit(&mut membership, 5).unwrap();
        assert_eq!(servers(&membership), [1, 4]);
        assert!(membership.demoted().contains(&id(3)));
        membership.apply(Command::Promote { id: id(3) }).unwrap();
        assert_eq!(servers(&membership), [1, 3, 4]);
        assert!(membership.demoted().is_empty());
    }

    #[test]
    fn a_refused_demotion_changes_nothing() {
        let mut membership = new_state(3, 9, true).membership;
        let before = membership.clone();
        assert_eq!(membership.apply(Command::Demote { id: id(1) }), Err(Refused::LastServer));
        assert_eq!(membership.apply(Command::Demote { id: id(9) }), Err(Refused::UnknownNode));
        assert_eq!(membership, before);
        admit(&mut membership, 2).unwrap();
        membership.apply(Command::Rotate { authority_pem: String::new() }).unwrap();
        assert_eq!(membership.apply(Command::Demote { id: id(1) }), Err(Refused::Rotating));
    }

    #[test]
    fn only_a_cluster_that_the_releases_could_create_can_start_at_format_1() {
        let cases = [(1, 0, StorageFormat::V1), (3, 0, StorageFormat::V2), (1, 4, StorageFormat::V2)];
        for (servers_wanted, further_uses, format) in cases {
            let state = new_state(servers_wanted, further_uses, false);
            assert_eq!((state.format(), state.membership.shares_ca_key()), (format, servers_wanted > 1));
            let decoded = crate::raft::decode_state(state.applied(), &state.encode().unwrap()).unwrap();
            assert_eq!(decoded, state);
        }
    }
}
