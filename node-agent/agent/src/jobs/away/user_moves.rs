//! Takes a task's reservation along when a user moves the task.

use std::time::{Duration, Instant};

use cluster::queue::Command;
use jobs::away::{AwayTask, Step};
use jobs::capacity::{NodeCapacity, WaitReason};
use transport::{NodeId, ProcessId};

use super::{Context, Jobs};

impl Jobs {
    /// Returns the command that must be committed before a user moves a family to `to`, if its reservation has to follow.
    ///
    /// # Errors
    /// Fails if that node lacks the memory.
    pub(crate) fn reserve_for_move(
        &mut self,
        context: &Context<'_>,
        process: &ProcessId,
        to: NodeId,
        is_dry_run: bool,
    ) -> Result<Option<Command>, WaitReason> {
        let state = self.cluster_state();
        let Some(task) = self.away_tasks.0.get(process) else { return Ok(None) };
        let Some((job, away)) = task.reservation(&state).filter(|(_, away)| away.guest != to) else {
            return Ok(None);
        };
        let nodes = self.node_capacities(context, &state);
        let stopped_bytes = self.stopped_bytes(context, |_| true);
        let seen = AwayTask { stopped_bytes, ..self.inspect(context, process, task, job, away) };
        self.check_target(&seen, nodes.iter().find(|node| node.id == to).ok_or(WaitReason::NoOpenNode)?)?;
        if is_dry_run {
            return Ok(None);
        }
        let command = self.move_command(context, *process, &seen, task.attempt, to);
        // The user's request starts this migration, and reports on it.
        self.away_tasks
            .0
            .entry(*process)
            .and_modify(|task| task.last_step = Some((Step::Migrate, Instant::now() + USER_MOVE_DELAY)));
        Ok(command)
    }

    /// Returns the nodes to which a family's reservation could not follow it, each with the reason.
    pub(crate) fn nodes_without_memory(
        &self,
        context: &Context<'_>,
        process: &ProcessId,
    ) -> Vec<(String, WaitReason)> {
        let state = self.cluster_state();
        let Some(task) = self.away_tasks.0.get(process) else { return Vec::new() };
        let Some((job, away)) = task.reservation(&state) else { return Vec::new() };
        let stopped_bytes = self.stopped_bytes(context, |_| true);
        let seen = AwayTask { stopped_bytes, ..self.inspect(context, process, task, job, away) };
        let others = self.node_capacities(context, &state).into_iter().filter(|node| node.id != away.guest);
        others
            .filter_map(|node| self.check_target(&seen, &node).err().map(|reason| (node.name, reason)))
            .collect()
    }

    fn check_target(&self, task: &AwayTask<'_>, node: &NodeCapacity) -> Result<(), WaitReason> {
        if node.id == self.me.id { task.check_return(node) } else { task.check_hop(node) }
    }
}

/// How long a task waits for a user's request to move it to its new reservation.
const USER_MOVE_DELAY: Duration = Duration::from_secs(10);
