//! The permission table: one row for each action that can be requested from an agent.
//!
//! A new verb needs a row here and a check: `caller.may(Action::Verb, owner)`.

/// The caller's relationship to the process or job that a request refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallerRole {
    /// The caller is the owner.
    Owner,
    /// The caller is an unrelated user.
    Other,
    /// The caller is in the group [`GROUP`], and the owner is another user but not root.
    GroupMember,
    /// The caller is root.
    Root,
    /// The caller is another node, authenticated by its certificate.
    Node,
}

impl CallerRole {
    /// Returns the role of the local user `uid` with respect to something that belongs to `owner`.
    pub(super) fn for_user(uid: u32, owner: u32, is_member: impl FnOnce() -> bool) -> CallerRole {
        match uid {
            0 => CallerRole::Root,
            _ if uid == owner => CallerRole::Owner,
            // Migrating a program exposes its memory to root on another machine, so only root may migrate root's
            // programs.
            _ if owner != 0 && is_member() => CallerRole::GroupMember,
            _ => CallerRole::Other,
        }
    }
}

/// One cell of the permission table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Permission {
    Yes,
    No,
}

/// Generates the `Action` enum and the permission table.
macro_rules! rights {
    ($($(#[$doc:meta])* $action:ident $owner:ident $other:ident $member:ident $root:ident $node:ident;)*) => {
        /// An action that requires permission.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(super) enum Action {
            $($(#[$doc])* $action,)*
        }

        impl Action {
            /// Returns whether the table allows this action for `role`.
            #[must_use]
            pub(super) fn is_allowed(self, standing: CallerRole) -> bool {
                let [owner, other, member, root, node] = match self {
                    $(Action::$action => [Permission::$owner, Permission::$other, Permission::$member, Permission::$root, Permission::$node],)*
                };
                let cell = match standing {
                    CallerRole::Owner => owner,
                    CallerRole::Other => other,
                    CallerRole::GroupMember => member,
                    CallerRole::Root => root,
                    CallerRole::Node => node,
                };
                cell == Permission::Yes
            }
        }
    };
}

rights! {
    //            owner other member root node
    /// Manage a process, migrate it, or ask why it cannot migrate.
    Use           Yes   No    Yes    Yes  No;
    /// See that a process exists, with its name, load and location.
    List          Yes   Yes   Yes    Yes  Yes;
    /// Read the arguments of a process, which can contain secrets.
    ReadCommand   Yes   No    No     Yes  No;
    /// Create, list and revoke tokens, and remove nodes.
    Administer        No    No    No     Yes  No;
}

/// The group whose members may manage and migrate the processes of all users except root.
pub(super) const GROUP: &str = "homing";
