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

use crate::membership::{self, Membership, Role, RotationStep};
use crate::queue::{self, AttemptEnd, Home, JobSpec, ProgramSpec, Restart};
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
        match self {
            Command::RaiseFormat(raise) => raise.format.max(StorageFormat::V2),
            Command::Queue(
                queue::Command::UsedStoredScript { .. }
                | queue::Command::ClaimWithMemory { .. }
                | queue::Command::MoveMemory { .. }
                | queue::Command::AwaitHome { .. }
                | queue::Command::Update { .. }
                | queue::Command::Suspended { .. }
                | queue::Command::SuspendRefused { .. }
                | queue::Command::CancelWaiting { .. },
            ) => StorageFormat::V3,
            Command::Drain(drain::Command::Start { drain, .. }) if drain.suspends_jobs => StorageFormat::V3,
            Command::Queue(queue::Command::Submit(new)) if !is_default(&new.spec.options) => {
                StorageFormat::V3
            }
            Command::Queue(queue::Command::Configure(changes)) => {
                queue::SettingChange::required_format(changes)
            }
            Command::Queue(queue::Command::Ended { usage, .. }) if usage.gain_basis.is_some() => {
                StorageFormat::V3
            }
            _ if has_format_1_variants(self) => StorageFormat::for_fields_of(self),
            _ => StorageFormat::V2,
        }
    }
}

impl JobSpec {
    /// Returns the oldest storage format that can express this description.
    #[must_use]
    pub fn required_format(&self) -> StorageFormat {
        if !is_default(&self.options) {
            return StorageFormat::V3;
        }
        if is_format_1_spec(self) { StorageFormat::for_fields_of(self) } else { StorageFormat::V2 }
    }
}

/// Returns whether to omit a field of format 3. Release 0.2.0 rejects a snapshot with a field that it does not know.
#[must_use]
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns whether format 1 has every enum variant in the command. The lists here never change.
fn has_format_1_variants(command: &Command) -> bool {
    if let Command::Membership(command) = command {
        return is_format_1_membership_command(command);
    }
    if let Command::Queue(command) = command {
        return is_format_1_queue_command(command);
    }
    matches!(command, Command::Drain(drain::Command::Start { .. } | drain::Command::Stop { .. }))
}

fn is_format_1_membership_command(command: &membership::Command) -> bool {
    use membership::Command::{
        AddToken, Admit, Bootstrap, ConfirmRotationStep, Remove, Retire, RevokeToken, Rotate, SetAddress,
    };
    let is_format_1_role = |role: Role| [Role::Node, Role::Server].contains(&role);
    match command {
        Bootstrap { nodes, tokens, .. } => {
            let node_roles = nodes.iter().map(|(_, node)| node.role);
            node_roles.chain(tokens.iter().map(|token| token.role)).all(is_format_1_role)
        }
        AddToken { token, .. } => is_format_1_role(token.role),
        ConfirmRotationStep { step, .. } => {
            [RotationStep::Trust, RotationStep::PresentNew, RotationStep::DistrustOld].contains(step)
        }
        _ => matches!(
            command,
            RevokeToken { .. }
                | Admit { .. }
                | SetAddress { .. }
                | Remove { .. }
                | Rotate { .. }
                | Retire { .. }
        ),
    }
}

fn is_format_1_queue_command(command: &queue::Command) -> bool {
    use AttemptEnd::{Cancelled, Exit, Lost, NotStarted, Signal, TimeLimit};
    use queue::Command::{Cancel, Claim, Ended, Hold, Resume, Started, Submit};
    match command {
        Submit(submission) => is_format_1_spec(&submission.spec),
        Ended { end, .. } => {
            matches!(
                end,
                Exit(_) | Signal(_) | TimeLimit | NotStarted { .. } | Cancelled { .. } | Lost { .. }
            )
        }
        _ => matches!(command, Claim { .. } | Started { .. } | Hold { .. } | Resume { .. } | Cancel { .. }),
    }
}

fn is_format_1_spec(spec: &JobSpec) -> bool {
    matches!(spec.program, ProgramSpec::Command(_) | ProgramSpec::Lines(_))
        && matches!(spec.home, Home::Node(_) | Home::Any)
        && [Restart::Never, Restart::Always].contains(&spec.restart)
}

#[cfg(test)]
mod tests;
