//! Who may come to this node, as its balancer tells the others.

use machine::exit::{ExitCode, Failure};
use policy::balance::Doors;
use tui::model::Closed;

use super::{Balancer, Context};

impl Balancer {
    /// Whether this node takes anybody, and why not.
    pub(super) fn doors(&self, context: &Context<'_>) -> Doors {
        let drains = context.agreed.drains.get(context.me.id).is_some();
        self.entrance.doors(drains, context.jobs.is_current())
    }

    /// Why nobody may come here, whoever sends him.
    pub(in crate::agent) fn closed(&self, context: &Context<'_>) -> Option<Closed> {
        self.entrance.closed(self.doors(context))
    }

    /// Returns whether a process that comes home may stay, or leave again by its own load.
    pub(in crate::agent) fn sends_by_load(&self, context: &Context<'_>) -> bool {
        self.takes_part() && !self.doors(context).draining
    }

    /// Takes down whether the cluster wants this node empty.
    pub(in crate::agent) fn remember_drain(&mut self, context: &Context<'_>) {
        let drains = context.agreed.drains.get(context.me.id).is_some();
        if drains || context.jobs.is_current() {
            self.entrance.remember_drain(drains);
        }
    }

    /// The owner of this machine wants it back, and all are to know at once.
    pub(in crate::agent) fn reclaim(&mut self, context: &Context<'_>) {
        self.entrance.reclaim(context.now);
        self.tell_at_once(context);
        self.empty(context);
    }

    /// Lets no guests in any more, or lets them in again; those who are here stay.
    ///
    /// # Errors
    /// When it cannot be written down: a restart would forget it.
    pub(in crate::agent) fn block(&mut self, context: &Context<'_>, blocks: bool) -> Result<(), Failure> {
        self.entrance.block(blocks).map_err(|error| {
            let what = if blocks { "cannot keep guests out" } else { "cannot let guests in" };
            Failure::new(ExitCode::Failed, what, error)
        })?;
        self.tell_at_once(context);
        Ok(())
    }
}
