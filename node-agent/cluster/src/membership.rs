//! The replicated cluster membership: nodes with their roles and addresses, join tokens, and permanently removed nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::identity::{TOKENS_MAX, TokenRecord};
use transport::wire::added;

use crate::{PEERS_MAX, StorageFormat};
pub use rotation::{CaRotation, RotationStep};
use servers::ServerPolicy;

/// A node's role in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// A node that runs programs and follows the replicated state.
    #[default]
    Node,
    /// A node that also stores the Raft log and may be a voter.
    Server,
}

/// A node that belongs to the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Node name, unique among the current members.
    pub name: String,
    /// UDP address of the node's agent; unknown until the agent has started once.
    pub addr: Option<SocketAddr>,
    /// Whether the node is a Raft server or only follows the log.
    pub role: Role,
}

/// A join token and the role that it grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The join token's ID, expiry time and used flag, without its secret.
    pub record: TokenRecord,
    /// The role of the node that joins with this token.
    pub role: Role,
    /// Number of nodes that may join after the next one. The record is marked as used with the last of them.
    #[serde(default, with = "added")]
    pub further_uses: u16,
    /// Whether the node becomes a Raft server, whatever `role` is, while the cluster has fewer than it wants.
    #[serde(default, with = "added")]
    pub may_become_server: bool,
}

impl Token {
    /// Returns a token that admits one node in this role.
    #[must_use]
    pub fn single_use(record: TokenRecord, role: Role) -> Token {
        Token { record, role, further_uses: 0, may_become_server: false }
    }
}

/// The replicated membership state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    nodes: BTreeMap<NodeId, Node>,
    tokens: BTreeMap<[u8; 4], Token>,
    /// IDs of removed nodes. An ID derives from a key and is never readmitted, so a removed node can rejoin only with a
    /// new key.
    removed: BTreeSet<NodeId>,
    /// The latest CA rotation; `None` if the first CA has never been replaced.
    rotation: Option<CaRotation>,
    /// The storage format in force, which every member must support.
    #[serde(default, with = "added")]
    format: StorageFormat,
    #[serde(default, with = "added")]
    server_policy: ServerPolicy,
}

impl Membership {
    /// Returns the nodes that belong to the cluster.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }

    /// Returns the storage format in force, on which the effect of a command may depend.
    #[must_use]
    pub fn format(&self) -> StorageFormat {
        self.format
    }

    /// Switches to `format`, unless a later one is in force.
    pub(crate) fn raise_format(&mut self, format: StorageFormat) {
        self.format = self.format.max(format);
    }

    /// Returns the stored join tokens, including used ones.
    #[must_use]
    pub fn tokens(&self) -> &BTreeMap<[u8; 4], Token> {
        &self.tokens
    }

    /// Returns the IDs of the permanently removed nodes.
    #[must_use]
    pub fn removed(&self) -> &BTreeSet<NodeId> {
        &self.removed
    }

    /// Returns the latest rotation of the cluster's CA.
    #[must_use]
    pub fn ca_rotation(&self) -> Option<&CaRotation> {
        self.rotation.as_ref()
    }

    /// Returns whether a CA rotation is in progress.
    #[must_use]
    pub fn is_ca_rotating(&self) -> bool {
        self.rotation.as_ref().is_some_and(|rotation| !rotation.is_complete())
    }

    /// Iterates over the nodes that are Raft servers.
    pub fn servers(&self) -> impl Iterator<Item = (NodeId, &Node)> {
        self.nodes.iter().filter(|(_, node)| node.role == Role::Server).map(|(id, node)| (*id, node))
    }

    /// Looks up a node by name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<(NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.name == name).map(|(id, node)| (*id, node))
    }

    /// Applies a committed membership command, or returns why it is refused.
    pub(super) fn apply(&mut self, command: Command) -> Result<(), Refused> {
        match command {
            Command::Bootstrap { nodes, tokens } => self.bootstrap(nodes, tokens),
            Command::AddToken { now_s, token } => self.add_token(now_s, token),
            Command::RevokeToken { id } => self.tokens.remove(&id).map(drop).ok_or(Refused::UnknownToken),
            Command::Admit { token, id, name } => self.admit_node(token, id, name),
            Command::SetAddress { id, addr } => {
                self.nodes.get_mut(&id).ok_or(Refused::UnknownNode)?.addr = Some(addr);
                Ok(())
            }
            Command::Remove { id } => self.remove_node(id),
            Command::Retire { id } => self.retire_server(id),
            Command::Promote { id } => self.promote(id),
            Command::Demote { id } => self.demote(id),
            Command::ConfirmDemotion { .. } => Ok(()),
            Command::Rotate { authority_pem } => self.start_ca_rotation(authority_pem),
            Command::ConfirmRotationStep { id, number, step } => {
                if let Some(rotation) = &mut self.rotation {
                    rotation.confirm_step(id, number, step);
                }
                self.advance_ca_rotation();
                Ok(())
            }
        }
    }

    fn bootstrap(&mut self, nodes: Vec<(NodeId, Node)>, tokens: Vec<Token>) -> Result<(), Refused> {
        if !self.nodes.is_empty() {
            return Err(Refused::AlreadyBootstrapped);
        }
        self.nodes = nodes.into_iter().take(NODES_MAX).collect();
        self.tokens = tokens.into_iter().take(TOKENS_MAX).map(|token| (token.record.id, token)).collect();
        Ok(())
    }

    fn add_token(&mut self, now_s: u64, token: Token) -> Result<(), Refused> {
        self.tokens.retain(|_, old| now_s < old.record.expires_s.saturating_add(EXPIRED_TOKEN_RETENTION_S));
        if self.tokens.len() >= TOKENS_MAX {
            return Err(Refused::TooManyTokens);
        }
        self.tokens.insert(token.record.id, token);
        Ok(())
    }

    /// Adds a node that joins with a token that is not used up, and counts the use.
    fn admit_node(&mut self, token: [u8; 4], id: NodeId, name: String) -> Result<(), Refused> {
        let lacks_servers = self.servers().count() < usize::from(self.servers_wanted());
        let token = self.tokens.get_mut(&token).ok_or(Refused::UnknownToken)?;
        if token.record.used {
            return Err(Refused::TokenUsed);
        }
        if self.nodes.values().any(|node| node.name == name) {
            return Err(Refused::NameTaken(name));
        }
        let number = node_number(id);
        if self.nodes.keys().chain(&self.removed).any(|existing| node_number(*existing) == number) {
            return Err(Refused::KeyNotUsable);
        }
        if self.nodes.len() >= NODES_MAX {
            return Err(Refused::TooManyNodes);
        }
        match token.further_uses.checked_sub(1) {
            Some(further_uses) => token.further_uses = further_uses,
            None => token.record.used = true,
        }
        let role = if token.may_become_server && lacks_servers { Role::Server } else { token.role };
        self.nodes.insert(id, Node { name, addr: None, role });
        Ok(())
    }

    /// Refuses to demote or remove the only Raft server, without which nothing could be committed.
    fn check_not_last_server(&self, id: NodeId) -> Result<(), Refused> {
        if self.servers().map(|(server, _)| server).eq([id]) { Err(Refused::LastServer) } else { Ok(()) }
    }

    /// Demotes a Raft server to a plain node. The leader then removes it from the Raft configuration.
    fn retire_server(&mut self, id: NodeId) -> Result<(), Refused> {
        self.check_not_last_server(id)?;
        self.nodes.get_mut(&id).ok_or(Refused::UnknownNode)?.role = Role::Node;
        Ok(())
    }

    /// Removes a node permanently: its ID is never admitted again.
    fn remove_node(&mut self, id: NodeId) -> Result<(), Refused> {
        self.check_not_last_server(id)?;
        // Any other unknown node is still recorded as removed: it may hold a certificate if the log was restored from a
        // backup older than its admission.
        if !self.nodes.contains_key(&id) && self.removed.contains(&id) {
            return Err(Refused::UnknownNode);
        }
        self.nodes.remove(&id);
        self.removed.insert(id);
        self.server_policy.demoted.remove(&id);
        self.advance_ca_rotation();
        Ok(())
    }

    fn start_ca_rotation(&mut self, authority_pem: String) -> Result<(), Refused> {
        if self.is_ca_rotating() {
            return Err(Refused::Rotating);
        }
        self.rotation = Some(CaRotation::start(self.rotation.take(), authority_pem));
        Ok(())
    }

    /// Moves the CA rotation to its next step if every node has confirmed the current one.
    fn advance_ca_rotation(&mut self) {
        let Some(rotation) = &mut self.rotation else { return };
        if rotation.advance_if_confirmed(self.nodes.keys()) && rotation.step == RotationStep::PresentNew {
            // Drop unused tokens: they name the old CA, whose certificates no node will present any more.
            self.tokens.retain(|_, token| token.record.used);
        }
    }
}

/// Returns a server's Raft ID. It derives from the node's key, so it is never reused.
#[must_use]
pub fn raft_id(id: NodeId) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&id.0[..8]);
    // Raft uses zero to mean "no node".
    u64::from_le_bytes(first).max(1)
}

/// Returns the compact number that identifies a node in gossip. It also derives from the key, and a node whose number
/// is taken is not admitted. The Raft ID starts with the same bytes, so it is unique too.
#[must_use]
pub fn node_number(id: NodeId) -> NodeNumber {
    let [a, b, c, d, ..] = id.0;
    NodeNumber(u32::from_le_bytes([a, b, c, d]))
}

/// Maximum number of nodes in a cluster: the peers that a node tracks, plus itself.
pub const NODES_MAX: usize = PEERS_MAX + 1;

/// How long an expired token is kept, so that its user gets "expired" and not "unknown".
const EXPIRED_TOKEN_RETENTION_S: u64 = 24 * 3600;

mod command;
mod rotation;
mod servers;

pub use command::{Command, Refused};

#[cfg(test)]
mod tests;
