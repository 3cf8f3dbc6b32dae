//! Makes the program of each task a run, and accounts for what its processes use.

use std::time::Instant;

use cluster::queue::{TaskId, describe_devices};
use jobs::record::StartedProcess;
use machine::procfs;
use protocol::view::{EventKind, EventLevel};

use super::Jobs;
use crate::log::{EventSubject, LogEntry};
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::runs::Attempt;

impl Jobs {
    /// Starts the run of an attempt whose program has started, or has ended and left processes behind.
    pub(crate) fn start_run(
        &mut self,
        (task, number): (TaskId, u32),
        started: &StartedProcess,
        is_over: bool,
        agent_started_at: Instant,
        programs: &mut ProcessRegistry,
    ) -> Option<LogEntry> {
        let job = self.cluster_state().queue.job(task.job).cloned()?;
        let (is_new, label) = (!programs.has_job_run(started), job.task_label(task.index));
        // An array has one event for its start, so that its tasks do not fill the log.
        let is_first = job.spec.array.as_ref().is_none_or(|array| array.first() == task.index);
        // A restarted agent finds the running tasks again, whose start is in the log already.
        let is_from_earlier_agent =
            || procfs::process_age(started.start_ticks).is_some_and(|age| age > agent_started_at.elapsed());
        let was_frozen = self.kept.on_running(task);
        let warning = started.restore_warning.as_ref().filter(|_| is_new);
        let is_reported = warning.is_some() || !is_over && (is_first || started.is_resumed || was_frozen);
        let entry = (is_reported && (was_frozen || is_new && !is_from_earlier_agent())).then(|| {
            let (home, pid) = (&self.me.name, started.pid);
            let subject = EventSubject::process(home, pid).with_kind(EventKind::JobStarted { job: job.id });
            (
                if warning.is_some() { EventLevel::Warning } else { EventLevel::Info },
                subject.with_user(Some(job.owner.uid)),
                format!(
                    "job {label} {} as {home}/{pid}{}",
                    if started.is_resumed || was_frozen { "continues" } else { "runs" },
                    warning.map(|warning| format!(", but {warning}")).unwrap_or_default()
                ),
            )
        });
        // Each task of an array is meant to use only a part of the cluster, so its gain would say nothing.
        if entry.is_some()
            && is_new
            && job.spec.array.is_none()
            && let Some(process) = started.process()
        {
            programs.observed_runs.start(&process);
        }
        let (subreaper, earlier_reaped_ticks) = (started.subreaper, started.earlier_reaped_ticks);
        let devices = job.spec.resources.iter().map(|(name, count)| describe_devices(name, *count));
        let devices = devices.reduce(|list, next| format!("{list} and {next}"));
        let attempt = Attempt { task, number, label, subreaper, earlier_reaped_ticks, is_over, devices };
        programs.start_job_run(started, job.owner.uid, attempt);
        entry
    }

    /// Sums the resource usage of this home's tasks, and kills those that exceed their memory limit.
    pub(crate) fn update_usage(
        &mut self,
        balancing_enabled: bool,
        programs: &ProcessRegistry,
        peers: &Peers,
    ) -> Vec<LogEntry> {
        let state = self.cluster_state();
        self.usage.update(programs, peers, &state, balancing_enabled);
        self.update_meters(programs, &state);
        let killed = self.enforce_memory_limits(programs, &state).into_iter();
        killed
            .map(|(pid, text)| (EventLevel::Warning, EventSubject::process(&self.me.name, pid), text))
            .collect()
    }
}
