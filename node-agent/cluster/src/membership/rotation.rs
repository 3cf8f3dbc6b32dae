//! CA rotation, in steps that keep every pair of nodes able to authenticate each other.
//!
//! Every node first trusts both CAs, then presents a certificate from the new one, and finally drops the old one. The
//! cluster commits the next step when every node has confirmed the current one. An unreachable node blocks the rotation
//! until it returns or is removed.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use transport::NodeId;

/// The progress of the latest CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    /// Sequence number of the rotation. Confirmations for an earlier rotation are ignored.
    pub number: u32,
    /// PEM certificate of the CA being replaced. `None` for the cluster's first CA, which is only in each node's files.
    pub former_pem: Option<String>,
    /// PEM certificate of the new CA.
    pub authority_pem: String,
    /// The step that every node must complete now.
    pub step: RotationStep,
    /// The nodes that have completed the current step.
    confirmed: BTreeSet<NodeId>,
}

/// A step of a CA rotation that every node must complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RotationStep {
    /// Trust the new CA in addition to the old one.
    Trust,
    /// Present a certificate from the new CA.
    #[serde(rename = "Show")]
    PresentNew,
    /// Stop trusting the old CA, whose certificates no node presents any more.
    #[serde(rename = "Forget")]
    DistrustOld,
}

impl CaRotation {
    /// Starts a rotation to the CA `authority_pem`. The previous rotation, `last`, must be complete.
    pub(super) fn start(last: Option<CaRotation>, authority_pem: String) -> CaRotation {
        let (number, former_pem) = last.map_or((1, None), |last| (last.number + 1, Some(last.authority_pem)));
        let step = RotationStep::Trust;
        CaRotation { number, former_pem, authority_pem, step, confirmed: BTreeSet::new() }
    }

    /// Returns whether the rotation has reached its last step, so that nothing remains to wait for.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.step == RotationStep::DistrustOld
    }

    /// Returns the PEM certificates of the CAs that nodes must currently trust. `first_pem` is that of the cluster's
    /// first CA.
    #[must_use]
    pub fn trusted_cas_pem(&self, first_pem: &str) -> String {
        match self.step {
            RotationStep::Trust | RotationStep::PresentNew => {
                self.former_pem.as_deref().unwrap_or(first_pem).to_owned() + &self.authority_pem
            }
            RotationStep::DistrustOld => self.authority_pem.clone(),
        }
    }

    /// Returns whether a node has reported that it has completed the current step of the CA rotation.
    #[must_use]
    pub fn has_confirmed(&self, id: NodeId) -> bool {
        self.confirmed.contains(&id)
    }

    /// Records that a node has completed a step. Late and duplicate confirmations have no effect.
    pub(super) fn confirm_step(&mut self, id: NodeId, number: u32, step: RotationStep) {
        if (self.number, self.step) == (number, step) && !self.is_complete() {
            self.confirmed.insert(id);
        }
    }

    /// Advances to the next step if all `nodes` have confirmed the current one. Returns whether it did.
    pub(super) fn advance_if_confirmed<'a>(&mut self, mut nodes: impl Iterator<Item = &'a NodeId>) -> bool {
        if self.is_complete() || nodes.any(|id| !self.confirmed.contains(id)) {
            return false;
        }
        self.confirmed.clear();
        self.step = match self.step {
            RotationStep::Trust => RotationStep::PresentNew,
            RotationStep::PresentNew | RotationStep::DistrustOld => RotationStep::DistrustOld,
        };
        true
    }
}
