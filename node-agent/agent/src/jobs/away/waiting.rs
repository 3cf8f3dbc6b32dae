//! Watches the tasks that are paused or stopped until their home has the memory.

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use cluster::queue::{AttemptEnd, Job};
use jobs::away::{DEADLOCK_TIMEOUT, DeadlockWatch};
use jobs::record::TaskRecord;

use super::{Context, Jobs, MarkedTask};
use crate::jobs::memory_limit::kill_with_result;

impl Jobs {
    /// Keeps the stopped tasks stopped, and ends those that are deadlocked or exhaust their guest. Call it once a second.
    pub(crate) fn check_waiting_away_tasks(&mut self, context: &Context<'_>) {
        self.returning.expire(context);
        let (state, now, nodes) = (self.cluster_state(), Instant::now(), OnceCell::new());
        let mut tasks = std::mem::take(&mut self.away_tasks.0);
        for (process, task) in &mut tasks {
            task.settled_at = None;
            // A cancelled task may run its handler for SIGTERM.
            let is_wanted = |job: &Job| job.stored_task(task.id.index).is_some_and(|task| !task.must_stop());
            let waiting = task
                .reservation(&state)
                .filter(|(job, away)| away.home_wait.is_some() && is_wanted(job) && task.mark.needs_home());
            let Some((job, _)) = waiting else {
                (task.deadlock, task.overrun_since) = (DeadlockWatch::default(), None);
                continue;
            };
            task.mark.stop_again();
            // The shortage also pauses the guest's other tasks, and lasts as long as this one stays.
            let (used_bytes, reserved_bytes) =
                (self.used_bytes(context, process, task.id), job.spec.memory_bytes);
            let is_overrun = used_bytes > reserved_bytes && task.mark.is_paused_for_memory();
            task.overrun_since = is_overrun.then(|| task.overrun_since.unwrap_or(now));
            if task.overrun_since.is_some_and(|since| now - since >= OVERRUN_TIMEOUT) {
                self.end_attempt(task, AttemptEnd::out_of_memory(used_bytes, reserved_bytes));
            }
            let at_home = self
                .usage
                .tasks
                .iter()
                .filter(|usage| !usage.is_over && state.queue.guest_reservation(usage.task).is_none());
            let of_user = at_home.filter_map(|usage| {
                let other =
                    state.queue.job(usage.task.job).filter(|other| other.owner.uid == job.owner.uid)?;
                Some((usage.task, other.spec.memory_bytes, usage.cpu_ms))
            });
            let home = &nodes.get_or_init(|| self.snapshot(context, &state).idle_nodes)[0];
            if task.deadlock.is_deadlocked(now, job.spec.memory_bytes, home, of_user) {
                self.end_attempt(task, self.deadlock_end());
            }
        }
        self.away_tasks.0 = tasks;
    }

    fn deadlock_end(&self) -> AttemptEnd {
        let (minutes, home) = (DEADLOCK_TIMEOUT.as_secs() / 60, &self.me.name);
        let reason = format!(
            "submit it with --node {home}: it waited {minutes} minutes for the memory of its user's idle tasks there, which may wait for it"
        );
        AttemptEnd::Lost { reason }
    }

    fn end_attempt(&self, task: &MarkedTask, end: AttemptEnd) {
        let record = TaskRecord::for_attempt(&self.records_dir, task.id, task.attempt);
        if let Ok(Some(started)) = record.read_started_process() {
            tokio::spawn(kill_with_result(record, started, end));
        }
    }
}

/// How long a task that exceeds its reservation may keep its guest short of memory. Other families leave meanwhile.
const OVERRUN_TIMEOUT: Duration = Duration::from_secs(15);
