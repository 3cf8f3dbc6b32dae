//! Tracks whether this node is closed to guest processes, by its administrator, its owner or a drain.

use std::io;
use std::time::Duration;

use machine::config::Dirs;
use policy::balance::Doors;
use policy::balance::owner::{self, Owner, Signs};
use tui::model::Closed;

use super::Balancing;
use super::flag::Flag;
use super::signs::Lookout;

/// The conditions that can close this node to guest processes.
#[derive(Debug)]
pub(super) struct Entrance {
    /// Whether automatic load balancing is enabled on this node.
    takes_part: bool,
    owner: Owner,
    owner_active: bool,
    lookout: Lookout,
    /// Set while guest processes are blocked.
    gate: Flag,
    /// Set when the owner has reclaimed this node.
    reclaim: Flag,
    /// Set if the node was draining in the last known replicated state.
    drain: Flag,
}

impl Entrance {
    /// Restores the state that the previous agent saved.
    pub(super) fn new(options: Balancing, dirs: &Dirs) -> Entrance {
        let mut owner = Owner::default();
        let reclaim = Flag::load(dirs.flag("reclaimed"));
        let signs = Signs { reclaim: reclaim.is_set_since(owner::LEAVE_MAX), ..Signs::default() };
        let owner_active = owner.step(signs, Duration::ZERO);
        Entrance {
            takes_part: options.moves,
            owner,
            owner_active,
            lookout: Lookout::new(options.owners),
            gate: Flag::load(dirs.flag("blocked")),
            reclaim,
            drain: Flag::load(dirs.flag("drained")),
        }
    }

    /// Returns whether automatic load balancing is enabled on this node.
    pub(super) fn takes_part(&self) -> bool {
        self.takes_part
    }

    /// Persists whether this node is being drained.
    pub(super) fn remember_drain(&mut self, drains: bool) {
        if let Err(error) = self.drain.set(drains) {
            tracing::warn!(%error, "cannot save this node's drain state; it will be lost if the agent restarts");
        }
    }

    /// Returns whether this node accepts incoming processes, and if not, why. `is_draining` comes from the replicated
    /// state, and `is_current` is whether that state has been synchronized since the agent started. Until then, the
    /// drain flag saved by the previous agent also counts.
    pub(super) fn doors(&self, drains: bool, is_current: bool) -> Doors {
        Doors {
            draining: drains || self.drain.is_set() && !is_current,
            blocked: !self.takes_part || self.gate.is_set(),
            owner_active: self.owner_active,
        }
    }

    /// Returns why this node accepts no guest processes, not even manually moved ones, if it is closed.
    pub(super) fn closed(&self, doors: Doors) -> Option<Closed> {
        match doors {
            doors if doors.draining => Some(Closed::Drained),
            doors if doors.owner_active => Some(Closed::Reclaimed),
            _ => self.gate.is_set().then_some(Closed::Blocked),
        }
    }

    /// Blocks or unblocks new guest processes.
    ///
    /// # Errors
    /// Fails if the setting cannot be saved to disk, since it would be lost on restart.
    pub(super) fn block(&mut self, blocks: bool) -> io::Result<()> {
        self.gate.set(blocks)
    }

    /// Marks this machine as reclaimed by its owner.
    pub(super) fn reclaim(&mut self, now: Duration) {
        self.owner_active = self.owner.step(Signs { reclaim: true, ..Signs::default() }, now);
        // Recreate the flag file, because its modification time matters.
        if let Err(error) = self.reclaim.set(false).and_then(|()| self.reclaim.set(true)) {
            tracing::warn!(%error, "cannot save that this node was reclaimed; this will be lost if the agent restarts");
        }
    }

    /// Checks whether the owner is active. `has_guests` is whether guest processes still have to leave. Processes for
    /// which `is_excluded` returns true do not count as owner activity.
    pub(super) fn look(&mut self, now: Duration, has_guests: bool, is_excused: impl Fn(u32) -> bool) {
        let leave = self.owner_active && has_guests;
        let signs = self.lookout.look(now, is_excused);
        self.owner_active = self.owner.step(Signs { leave, ..signs }, now);
        if !self.owner_active {
            // A failure is harmless: removal is retried on every poll, and the flag soon expires.
            let _ = self.reclaim.set(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_holds_for_the_next_agent() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = Dirs { state: dir.path().join("state"), run: dir.path().join("run") };
        dirs.make_state().unwrap();
        let entrance = || Entrance::new(Balancing::default(), &dirs);
        let closed = |entrance: &Entrance, drains| entrance.closed(entrance.doors(drains, true));
        let mut first = entrance();
        assert_eq!((closed(&first, false), closed(&first, true)), (None, Some(Closed::Drained)));
        first.block(true).unwrap();
        assert_eq!(closed(&entrance(), false), Some(Closed::Blocked));
        first.reclaim(Duration::ZERO);
        assert_eq!(closed(&entrance(), false), Some(Closed::Reclaimed));
        first.remember_drain(true);
        assert!(entrance().doors(false, false).draining, "the saved drain must apply until the replicated state is current");
        assert!(!entrance().doors(false, true).draining);
    }
}
