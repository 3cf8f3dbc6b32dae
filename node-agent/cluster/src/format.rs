//! The cluster's storage format: which commands need which format, and when the format may be raised.
//!
//! At format 1, a cluster behaves exactly as the releases 8a4a5a0 and 162d9ef do, so that they can be members. A
//! [`Raise`] in the log switches all replicas to a later format at the same index. A Raft server proposes it before the
//! first command that needs it, and format 2 also before the first job, if every member supports it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use transport::NodeId;
pub use transport::wire::stored::StorageFormat;

use crate::membership::{self, Membership};
use crate::queue::{self, JobSpec};
use crate::{Command, Refused, drain};

/// The command that raises the cluster's storage format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Raise {
    /// The new format. The format is never lowered.
    pub format: StorageFormat,
    /// The nodes that support it. The command is refused if another node has joined in the meantime.
    pub supported_by: BTreeSet<NodeId>,
}

impl Raise {
    /// Checks that every member supports the new format.
    pub(crate) fn check(&self, membership: &Membership) -> Result<(), Refused> {
        refuse_for_members(membership, self.format, |id| !self.supported_by.contains(id))
    }
}

/// The newest storage format of each node, as far as this node knows. Clones share the same map.
#[derive(Clone, Debug, Default)]
pub struct NodeFormats(Arc<Mutex<BTreeMap<NodeId, StorageFormat>>>);

impl NodeFormats {
    /// Records the newest format that a node supports.
    pub fn set(&self, id: NodeId, format: StorageFormat) {
        self.0.lock().insert(id, format);
    }

    fn get(&self, id: &NodeId) -> Option<StorageFormat> {
        self.0.lock().get(id).copied()
    }

    /// Returns the command that raises the format, if every member is known to support it.
    pub(crate) fn raise_to(&self, format: StorageFormat, membership: &Membership) -> Result<Raise, Refused> {
        let members = membership.nodes().keys().copied();
        let supported_by = members.filter(|id| self.get(id) >= Some(format)).collect();
        let raise = Raise { format, supported_by };
        raise.check(membership).map(|()| raise)
    }

    /// Fails if a member is known not to support the format.
    pub(crate) fn check_none_outdated(
        &self,
        format: StorageFormat,
        membership: &Membership,
    ) -> Result<(), Refused> {
        refuse_for_members(membership, format, |id| self.get(id).is_some_and(|newest| newest < format))
    }
}

fn refuse_for_members(
    membership: &Membership,
    format: StorageFormat,
    is_outdated: impl Fn(&NodeId) -> bool,
) -> Result<(), Refused> {
    let outdated = membership.nodes().iter().filter(|(id, _)| is_outdated(id));
    let mut nodes: Vec<String> = outdated.map(|(_, node)| node.name.clone()).collect();
    nodes.sort_unstable();
    if nodes.is_empty() { Ok(()) } else { Err(Refused::OutdatedNodes { format, nodes }) }
}

impl Command {
    /// Returns the oldest storage format that can express this command.
    #[must_use]
    pub fn required_format(&self) -> StorageFormat {
        use membership::Command::{
            AddToken, Admit, Bootstrap, ConfirmDemotion, ConfirmRotationStep, Demote, Promote, Remove,
            Retire, RevokeToken, Rotate, SetAddress,
        };
        use queue::Command::{
            AwaitHome, Cancel, CancelWaiting, CheckpointChecked, Claim, ClaimWithMemory, Configure,
            DeclareDevices, Ended, GuestCpu, Hold, MoveMemory, Resume, Started, Submit, SuspendRefused,
            Suspended, Unclaim, Update, UsedSteps, UsedStoredScript,
        };
        // There is no wildcard, so that a new command does not compile without a format.
        match self {
            Command::RaiseFormat(raise) => raise.format.max(StorageFormat::V2),
            Command::Queue(Suspended { suspension, .. })
                if !is_default(&suspension.kept) || suspension.cause == queue::SuspendCause::Loss =>
            {
                StorageFormat::V4
            }
            Command::Queue(CheckpointChecked { .. } | UsedSteps { .. }) => StorageFormat::V4,
            Command::Queue(Configure(changes)) => queue::SettingChange::required_format(changes),
            Command::Queue(
                UsedStoredScript { .. }
                | ClaimWithMemory { .. }
                | MoveMemory { .. }
                | AwaitHome { .. }
                | Update { .. }
                | Suspended { .. }
                | SuspendRefused { .. }
                | CancelWaiting { .. },
            ) => StorageFormat::V3,
            Command::Drain(drain::Command::Start { drain, .. }) if drain.suspends_jobs => StorageFormat::V3,
            Command::Queue(Submit(new)) if !is_default(&new.spec.options) => {
                new.spec.options.required_format()
            }
            Command::Queue(Ended { usage, .. }) if usage.gain_basis.is_some() => StorageFormat::V3,
            Command::Queue(DeclareDevices { .. } | GuestCpu { .. } | Unclaim { .. })
            | Command::Membership(Promote { .. } | Demote { .. } | ConfirmDemotion { .. }) => {
                StorageFormat::V2
            }
            // Format 1 has these commands, and all variants of the enums in them.
            Command::Drain(drain::Command::Start { .. } | drain::Command::Stop { .. })
            | Command::Queue(Submit(_) | Claim { .. } | Started { .. } | Ended { .. })
            | Command::Queue(Hold { .. } | Resume { .. } | Cancel { .. })
            | Command::Membership(Bootstrap { .. } | AddToken { .. } | RevokeToken { .. } | Admit { .. })
            | Command::Membership(SetAddress { .. } | Remove { .. } | Retire { .. })
            | Command::Membership(Rotate { .. } | ConfirmRotationStep { .. }) => {
                StorageFormat::for_fields_of(self)
            }
        }
    }
}

impl JobSpec {
    /// Returns the oldest storage format that can express this description.
    #[must_use]
    pub fn required_format(&self) -> StorageFormat {
        if is_default(&self.options) {
            StorageFormat::for_fields_of(self)
        } else {
            self.options.required_format()
        }
    }
}

/// Returns whether to omit a field of format 3 or later. Release 0.2.0 rejects a snapshot with a field that it does not know.
#[must_use]
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests;
