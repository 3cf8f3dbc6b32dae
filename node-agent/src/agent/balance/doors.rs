//! Balancer methods that open or close this node to incoming processes and announce the change.

use machine::exit::{ExitCode, Failure};
use policy::balance::Doors;
use tui::model::Closed;

use super::{Balancer, Context};

impl Balancer {
    /// Returns whether this node accepts incoming processes, and if not, why.
    pub(super) fn doors(&self, context: &Context<'_>) -> Doors {
        let drains = context.agreed.drains.get(context.me.id).is_some();
        self.entrance.doors(drains, context.jobs.is_current())
    }

    /// Returns why this node accepts no guest processes, not even manually moved ones, if it is closed.
    pub(in crate::agent) fn closed(&self, context: &Context<'_>) -> Option<Closed> {
        self.entrance.closed(self.doors(context))
    }

    /// Returns whether a process that comes home may stay, or be migrated again for load: balancing is on and the node
    /// is not draining.
    pub(in crate::agent) fn sends_by_load(&self, context: &Context<'_>) -> bool {
        self.takes_part() && !self.doors(context).draining
    }

    /// Persists whether this node is being drained, according to the replicated state.
    pub(in crate::agent) fn remember_drain(&mut self, context: &Context<'_>) {
        let drains = context.agreed.drains.get(context.me.id).is_some();
        if drains || context.jobs.is_current() {
            self.entrance.remember_drain(drains);
        }
    }

    /// Reclaims this machine for its owner, announces that immediately, and starts evicting guest processes.
    pub(in crate::agent) fn reclaim(&mut self, context: &Context<'_>) {
        self.entrance.reclaim(context.now);
        self.tell_at_once(context);
        self.empty(context);
    }

    /// Blocks or unblocks new guest processes. Those already here stay.
    ///
    /// # Errors
    /// Fails if the setting cannot be saved to disk, since it would be lost on restart.
    pub(in crate::agent) fn block(&mut self, context: &Context<'_>, blocks: bool) -> Result<(), Failure> {
        self.entrance.block(blocks).map_err(|error| {
            let what = if blocks { "cannot block guest processes" } else { "cannot unblock guest processes" };
            Failure::new(ExitCode::Failed, what, error)
        })?;
        self.tell_at_once(context);
        Ok(())
    }
}
