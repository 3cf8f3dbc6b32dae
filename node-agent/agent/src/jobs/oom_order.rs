//! Keeps a guest's OOM killer away from tasks that stay within the memory that they have reserved there.
//!
//! It would otherwise choose the largest guest process, whichever has caused the shortage.

use std::collections::BTreeSet;

use cluster::queue::TaskState;
use machine::user_process::PinnedProcess;
use transport::NodeId;

use super::{Context, Jobs};

impl Jobs {
    /// Sets the `oom_score_adj` of all bodies while such a task is here, and once more afterwards.
    pub(super) fn order_oom_victims(&mut self, context: &Context<'_>) {
        let protected = self.tasks_within_reservation(context);
        if !std::mem::replace(&mut self.has_protected_guests, !protected.is_empty()) && protected.is_empty() {
            return;
        }
        for family in context.programs.families.hosted() {
            let first = family.status.process;
            let score = if protected.contains(&(first.home, first.pid)) {
                LIKE_LOCAL_PROGRAMS
            } else {
                BEFORE_ALL_OTHERS
            };
            for (_, body) in &family.bodies.snapshots {
                // The body may have just exited.
                let _ = PinnedProcess::open_recorded(body.pid, body.start_ticks)
                    .and_then(|body| body.write("oom_score_adj", score));
            }
        }
    }

    /// Returns the home and PID of each task of another home that has reserved here at least what it uses.
    fn tasks_within_reservation(&self, context: &Context<'_>) -> BTreeSet<(NodeId, u32)> {
        let queue = &self.cluster_state().queue;
        let tasks = self.all_usage(context).filter_map(|(_, usage)| {
            queue.guest_reservation(usage.task).filter(|away| away.guest == self.me.id)?;
            let job =
                queue.job(usage.task.job).filter(|job| usage.memory_bytes <= Some(job.spec.memory_bytes))?;
            let TaskState::Running { node, pid, .. } = job.stored_task(usage.task.index)?.state else {
                return None;
            };
            Some((node, pid?))
        });
        tasks.collect()
    }
}

const LIKE_LOCAL_PROGRAMS: &str = "0";
const BEFORE_ALL_OTHERS: &str = "1000";
