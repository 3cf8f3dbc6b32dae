//! The permission table: one row for each action that can be requested from an agent.
//!
//! A new verb needs a row here and a check: `caller.is_allowed(Action::Verb, owner)`.

/// The caller's relationship to the process or job that a request refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallerRole {
    Owner,
    /// The caller is an unrelated user.
    UnrelatedUser,
    /// The caller is in the group [`HOMING_GROUP`], and the owner is another user but not root.
    HomingGroupMember,
    Root,
    /// The caller is another node, authenticated by its certificate.
    PeerNode,
}

impl CallerRole {
    /// Returns the role of the local user `uid` with respect to something that belongs to `owner`.
    pub(crate) fn for_user(uid: u32, owner: u32, is_member: impl FnOnce() -> bool) -> CallerRole {
        match uid {
            0 => CallerRole::Root,
            _ if uid == owner => CallerRole::Owner,
            // Migrating a program exposes its memory to root on another machine, so only root may migrate root's
            // programs.
            _ if owner != 0 && is_member() => CallerRole::HomingGroupMember,
            _ => CallerRole::UnrelatedUser,
        }
    }
}

/// An action that requires permission. Every caller may see that a process exists, with its name, load and location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Manage a process, migrate it, or ask why it cannot migrate.
    Migrate,
    /// Read the arguments of a process, which can contain secrets.
    ReadCommandLine,
    /// Send a signal to a process.
    Signal,
    /// Create, list and revoke tokens, and remove nodes.
    Administer,
}

impl Action {
    pub(crate) fn is_allowed(self, role: CallerRole) -> bool {
        use CallerRole::{HomingGroupMember, Owner, Root};
        match self {
            Action::Migrate => matches!(role, Owner | HomingGroupMember | Root),
            Action::ReadCommandLine | Action::Signal => matches!(role, Owner | Root),
            Action::Administer => matches!(role, Root),
        }
    }
}

/// The group whose members may manage and migrate the processes of all users except root.
pub(crate) const HOMING_GROUP: &str = "homing";
