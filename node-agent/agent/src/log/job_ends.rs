//! Derives an event for the end of each job from the replicated queue. Every node does this for itself, so it also
//! learns of the jobs that ended while its agent was down. An array has one event, however many tasks it has.

use std::collections::BTreeSet;

use cluster::queue::{Job, Queue};
use machine::accounts::user_name;
use protocol::view::{EventKind, EventLevel, LoggedEvent};
use serde::{Deserialize, Serialize};

/// The jobs whose end has not been logged yet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct JobEndWatcher {
    last_seen_job: u64,
    unfinished: BTreeSet<u64>,
}

impl JobEndWatcher {
    /// Returns the events of the jobs that have finished since the last call, oldest first. The queue may be older than
    /// it was then, because a restarted agent replays the Raft log.
    pub(super) fn take_events(&mut self, queue: &Queue) -> Vec<LoggedEvent> {
        let last_seen = self.last_seen_job;
        for id in queue.jobs().rev().map(|job| job.id).take_while(|id| *id > last_seen) {
            self.unfinished.insert(id);
            self.last_seen_job = self.last_seen_job.max(id);
        }
        let mut events = Vec::new();
        self.unfinished.retain(|id| {
            let Some(job) = queue.job(*id) else { return !queue.was_job_id_issued(*id) };
            events.extend(end_event(job));
            !job.is_finished()
        });
        events.sort_by_key(|event| event.at_unix_ms);
        events
    }
}

/// Returns the event of a finished job. It omits the text of the result, which can contain the owner's file names.
fn end_event(job: &Job) -> Option<LoggedEvent> {
    let (at_unix_ms, end) = (job.finished_at_unix_ms?, job.result()?);
    let (tasks, failed, code) = (job.task_count(), job.failed_count(), end.exit_code());
    let name = job.spec.name.as_ref().map(|name| format!(" ({name})")).unwrap_or_default();
    let outcome = match end.cause() {
        _ if job.spec.array.is_some() => format!("{} of {tasks} tasks succeeded", tasks - failed),
        "exit" => format!("status {code}"),
        cause => format!("status {code} ({})", cause.replace('_', " ")),
    };
    Some(LoggedEvent {
        at_unix_ms,
        level: if failed == 0 { EventLevel::Info } else { EventLevel::Warning },
        process: None,
        node: None,
        text: format!("job {}{name} has ended: {outcome}", job.id),
        kind: EventKind::JobEnded { job: job.id, code, tasks, failed },
        user: Some(user_name(job.owner.uid)),
        reason_code: None,
    })
}
