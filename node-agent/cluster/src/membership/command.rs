//! Membership commands, and the reasons why they can be refused.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use thiserror::Error;
use transport::NodeId;

use super::rotation::RotationStep;
use super::{NODES_MAX, Node, TOKENS_MAX, Token};

/// A command that changes the membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster, which adds its first server and any other known nodes.
    Bootstrap {
        /// The initial nodes by ID, with the names from their certificates.
        nodes: Vec<(NodeId, Node)>,
        /// Join tokens that were created before the Raft log existed.
        tokens: Vec<Token>,
    },
    /// Adds a join token.
    AddToken {
        /// Current time in seconds since the Unix epoch, used to drop tokens that expired long ago.
        now_s: u64,
        /// The new token.
        token: Token,
    },
    /// Revokes a join token.
    RevokeToken {
        /// Token ID: the first bytes of the token.
        id: [u8; 4],
    },
    /// Admits a node that presented a valid token under this name, and marks the token as used.
    Admit {
        /// ID of the token.
        token: [u8; 4],
        /// Node ID, derived from the key that the CA is about to certify.
        id: NodeId,
        /// Node name, as it will appear in the certificate.
        name: String,
    },
    /// Sets the address at which a node's agent listens.
    SetAddress {
        /// Node ID.
        id: NodeId,
        /// IP address and UDP port.
        addr: SocketAddr,
    },
    /// Permanently removes a node from the cluster, because it leaves or is revoked.
    Remove {
        /// The node to remove.
        id: NodeId,
    },
    /// Starts a rotation to a new CA.
    Rotate {
        /// The new CA's certificate, in PEM format.
        authority_pem: String,
    },
    /// Confirms that a node has completed a step of a CA rotation.
    ConfirmRotationStep {
        /// Node ID.
        id: NodeId,
        /// Sequence number of the CA rotation that the confirmation is for.
        number: u32,
        /// The completed step.
        step: RotationStep,
    },
    /// Demotes a Raft server to a plain node before it is removed. It must stay connected until the other servers no
    /// longer need its vote.
    Retire {
        /// The server to demote.
        id: NodeId,
    },
    /// Makes a member a Raft server.
    Promote {
        /// The node to promote.
        id: NodeId,
    },
    /// Makes a Raft server a plain node that stays in the cluster.
    Demote {
        /// The server to demote.
        id: NodeId,
    },
    /// Changes nothing. A demoted node proposes it through a Raft server, which replies only once the node has left the
    /// Raft configuration.
    ConfirmDemotion {
        /// The demoted node.
        id: NodeId,
    },
}

/// The reason why a membership command was refused.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refused {
    /// The cluster already has its first server.
    #[error("the cluster is already initialized")]
    AlreadyBootstrapped,
    /// The node is not a member of the cluster.
    #[error("no such node belongs to the cluster")]
    UnknownNode,
    /// Another node already has this name.
    #[error("the cluster has a node named {0} already")]
    NameTaken(String),
    /// The joining node's key belongs to a removed node, or the node number derived from it is already taken.
    #[error("this key belongs to a removed node, or its node number is taken; join again to get a new key")]
    KeyNotUsable,
    /// The join token is unknown.
    #[error("there is no such join token")]
    UnknownToken,
    /// The join token has already been used.
    #[error("the join token was used already")]
    TokenUsed,
    /// The limit of stored join tokens is reached.
    #[error("the limit of {TOKENS_MAX} join tokens is reached; wait for some to expire")]
    TooManyTokens,
    /// The limit of nodes is reached.
    #[error("the cluster already has the maximum of {NODES_MAX} nodes")]
    TooManyNodes,
    /// The node is the last Raft server, without which nothing could be committed.
    #[error("the node is the only server: add another one first (homing token create --role server)")]
    LastServer,
    /// Only one CA rotation can be in progress at a time.
    #[error("a CA rotation is already in progress")]
    Rotating,
}
