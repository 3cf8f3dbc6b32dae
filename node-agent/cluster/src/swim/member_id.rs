//! SWIM member identity: one incarnation of a node's agent, so that a restarted agent replaces its predecessor.

use foca::Identity;
use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};

/// Identity of one incarnation of a node's agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberId {
    /// The node's number.
    pub node: NodeNumber,
    /// Increases each time the agent starts, or rejoins after being declared dead; 0 if unknown.
    pub incarnation: u32,
}

impl MemberId {
    /// Returns whether `self` is a later incarnation of the same node. The comparison wraps, so a peer cannot exhaust
    /// the numbers.
    #[must_use]
    pub fn is_after(self, other: MemberId) -> bool {
        let ahead = self.incarnation.wrapping_sub(other.incarnation);
        self.node == other.node && (1..1 << 31).contains(&ahead)
    }

    /// Returns the next incarnation of the same node.
    #[must_use]
    pub fn next(self) -> MemberId {
        MemberId { incarnation: self.incarnation.wrapping_add(1).max(1), ..self }
    }
}

impl Identity for MemberId {
    type Addr = NodeNumber;

    /// Returns the next incarnation, with which this node rejoins after SWIM has declared it dead. An agent's first
    /// incarnation is its start time in seconds. Declaring a node dead takes at least four seconds, so renewals never
    /// overtake the incarnation of the agent's next start.
    fn renew(&self) -> Option<MemberId> {
        Some(self.next())
    }

    fn addr(&self) -> NodeNumber {
        self.node
    }

    fn win_addr_conflict(&self, other: &MemberId) -> bool {
        self.is_after(*other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_incarnation_is_always_later() {
        for incarnation in [1, 1_800_000_000, u32::MAX - 1, u32::MAX] {
            let start = MemberId { node: NodeNumber(7), incarnation };
            assert!(start.next().is_after(start) && !start.is_after(start.next()) && !start.is_after(start));
            assert_ne!(start.next().incarnation, 0);
        }
    }
}
