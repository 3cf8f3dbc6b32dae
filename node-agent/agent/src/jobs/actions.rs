//! Connects the job manager to the rest of the agent.

use cluster::queue::TaskId;
use machine::accounts::user_name;
use machine::procfs;
use protocol::peer::NodeLoadSample;
use protocol::view::{EventKind, EventLevel};

use super::{Context, Jobs, ReconcileResult};
use crate::Agent;
use crate::log::EventSubject;
use crate::programs::runs::Attempt;

impl Agent {
    /// Calls `operation` with the job manager and a view of the agent's current state.
    pub(crate) fn with_jobs<T>(&mut self, operation: impl FnOnce(&mut Jobs, &Context<'_>) -> T) -> T {
        // Use the current disk state, which may be newer than the last report.
        let sample = NodeLoadSample { disk_fails: self.is_disk_failing(), ..self.reporter.report.sample };
        operation(&mut self.jobs, &Context { peers: &self.peers, programs: &self.programs, load: sample })
    }

    /// Returns whether disk errors keep jobs from starting here: writing a task record has failed, or writing the Raft
    /// log has, in which case this server learns of no new jobs.
    pub(crate) fn is_disk_failing(&self) -> bool {
        self.jobs.has_disk_error() || self.consensus.participant.stop_reason().is_some()
    }

    pub(crate) fn on_task_reconciled(&mut self, task: TaskId, number: u32, mut result: ReconcileResult) {
        let leftovers = result.program_with_orphans.take();
        let newly_started = self.with_jobs(|jobs, context| jobs.on_reconciled(context, task, result));
        let is_over = leftovers.is_some();
        let Some(started) = leftovers.or(newly_started) else { return };
        let Some(job) = self.jobs.cluster_state().queue.job(task.job).cloned() else { return };
        let (is_new, label) = (self.programs.attempt_of(started.pid).is_none(), job.task_label(task.index));
        // An array has one such event, so that its tasks do not fill the log.
        let is_first = job.spec.array.as_ref().is_none_or(|array| array.first() == task.index);
        // A restarted agent finds the running tasks again, whose start is in the log already.
        let is_from_earlier_agent =
            || procfs::process_age(started.start_ticks).is_some_and(|age| age > self.started_at.elapsed());
        if is_new && !is_over && is_first && !is_from_earlier_agent() {
            let (home, pid) = (&self.node.me.name, started.pid);
            let mut subject =
                EventSubject::process(home, pid).with_kind(EventKind::JobStarted { job: job.id });
            subject.user = Some(user_name(job.owner.uid));
            let text = format!("job {label} runs as {home}/{pid}");
            self.log_event(EventLevel::Info, subject, text);
        }
        let (subreaper, earlier_reaped_ticks) = (started.subreaper, started.earlier_reaped_ticks);
        let attempt = Attempt { task, number, label, subreaper, earlier_reaped_ticks, is_over };
        self.programs.start_job_run(&started, job.owner.uid, attempt);
    }

    /// Sums the resource usage of this home's tasks, and kills those that exceed their memory limit.
    pub(crate) fn update_job_usage(&mut self) {
        let (state, balancing_enabled) = (self.jobs.cluster_state(), self.balancer.is_enabled());
        self.jobs.usage.update(&self.programs, &self.peers, &state, balancing_enabled);
        self.jobs.update_meters(&self.programs, &state);
        for (pid, text) in self.jobs.enforce_memory_limits(&self.programs, &state) {
            self.log_process_event(EventLevel::Warning, EventKind::Other, pid, text);
        }
    }
}
