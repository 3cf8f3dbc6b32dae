//! Writes the note of a row: why a job waits, how it has ended, and what its owner should know meanwhile.

use cluster::queue::{Job, Task, TaskId, TaskState};
use itertools::Itertools;
use jobs::reconcile::ReconcileError;
use machine::clock::unix_ms;
use machine::reason::{Reason, ReasonCode};
use machine::units::format_mib;
use protocol::peer::TaskUsage;

use super::{JobOrTask, JobRowBuilder, task_range, tasks};
use crate::bounds::truncate_command;
use crate::jobs::suspension;
use crate::jobs::waiting::WaitingNotes;

impl JobRowBuilder<'_> {
    pub(super) fn note(&self, subject: JobOrTask<'_>, usage: &[&TaskUsage], may_read: bool) -> Vec<Reason> {
        let JobOrTask { job, task, attempt_end: end, .. } = subject;
        let (peers, home) = (self.context.peers, task.and_then(Task::home));
        // The reason can contain the owner's file names.
        let obstacle = self.migration_obstacle(job).filter(|_| may_read && end.is_none());
        let other_home =
            home.filter(|home| *home != job.origin && end.is_some_and(|end| end.cause() == "not_started"));
        let other_home = other_home.map(|home| format!("that was at its home, {}", peers.name_of(home)));
        let silence = usage.iter().filter_map(|usage| usage.silent_guest).min();
        let silence = silence.map(|(silence, guest)| silence.describe(&peers.name_of_number(guest)));
        let details = [
            (ReasonCode::Suspended, suspension_note(subject, may_read)),
            (ReasonCode::Reservation, self.guest_memory_note(subject)),
            (ReasonCode::Ended, other_home),
            (ReasonCode::StoredScript, stored_script_note(subject)),
            (ReasonCode::Immobile, obstacle),
        ];
        let status = present([(ReasonCode::SilentGuest, silence)]).chain(self.status_note(subject, may_read));
        status.chain(present(details)).chain(usage_notes(job, usage)).collect()
    }

    /// Describes the reservations that a job or task has at guests.
    fn guest_memory_note(&self, JobOrTask { job, task_index, .. }: JobOrTask<'_>) -> Option<String> {
        let (queue, size) = (&self.cluster_state.queue, || format_mib(job.spec.memory_bytes));
        let Some(index) = task_index else {
            let waiting =
                queue.guest_reservations_of(job.id).filter(|(_, away)| away.home_wait.is_some()).count();
            return (waiting > 0)
                .then(|| format!("{waiting} of the running tasks must wait for {} at home", size()));
        };
        let away = queue.guest_reservation(TaskId { job: job.id, index })?;
        Some(match away.home_wait {
            Some(_) => format!("must wait for {} at home, see homing events", size()),
            None => format!("its memory is reserved at {}", self.context.peers.name_of(away.guest)),
        })
    }

    /// Returns why a job's tasks do not leave their home by themselves, if a home has reported a reason.
    fn migration_obstacle(&self, job: &Job) -> Option<String> {
        let peers = self.context.peers;
        let reported = peers.members.iter().filter_map(|member| peers.reported_usage(member.id));
        let mut reported = reported.flat_map(|accounting| &accounting.immobile);
        let find_reported = || reported.find(|(id, _)| *id == job.id).map(|(_, reason)| reason);
        let reason = self.jobs.usage.unmovable_jobs.get(&job.id).or_else(find_reported)?;
        Some(format!("not moved automatically: {}", truncate_command(reason)))
    }

    /// Returns the note that explains why a job or task is waiting, or how it ended.
    fn status_note(&self, subject: JobOrTask<'_>, may_read_command: bool) -> Vec<Reason> {
        let JobOrTask { job, task_index, task, attempt_end: end } = subject;
        if let Some(end) = end {
            if end.is_success() {
                return Vec::new();
            }
            let failures =
                task_index.is_none().then(|| tasks::describe_failures(job, may_read_command)).flatten();
            return failures
                .unwrap_or_else(|| vec![ReasonCode::Ended.because(end.describe(may_read_command))]);
        }
        // A local startup error no longer applies once another node has claimed the task.
        let is_here = |id: &TaskId| {
            let state = job.stored_task(id.index).map(|task| &task.state);
            state.is_none_or(|state| *state == TaskState::Waiting || state.node() == Some(self.jobs.me.id))
        };
        let mut local =
            self.jobs.local_tasks.range(task_range(job, task_index)).filter(|(id, _)| is_here(id));
        let obstacle = local.find_map(|(_, local)| local.reconcile_error.as_ref()).map(|error| match error {
            ReconcileError::LatePath(path) if may_read_command => format!("{error}: {path}"),
            _ => error.to_string(),
        });
        if let Some(home) = task.and_then(|task| task.state.node()) {
            let unreachable = self
                .is_silent(home)
                .then(|| format!("its home {} does not answer", self.context.peers.name_of(home)));
            let cancelling = task.filter(|task| task.must_stop()).map(|task| {
                format!("it is being {}", if task.cancel.is_some() { "cancelled" } else { "requeued" })
            });
            let notes = [
                (ReasonCode::Stopping, cancelling),
                (ReasonCode::Unreachable, unreachable),
                (ReasonCode::Other, obstacle),
            ];
            return present(notes).collect();
        }
        let previous_attempt = task.and_then(|task| task.last_end.as_ref());
        let previous_attempt =
            previous_attempt.map(|end| format!("the last attempt: {}", end.describe(may_read_command)));
        let is_held_by_restore =
            obstacle.is_none() && job.waiting_count() > 0 && job.held && job.marks.is_held_by_restore;
        let warning = is_held_by_restore.then(|| "may have run since the restored backup".to_owned());
        let first = obstacle.map(|text| ReasonCode::Other.because(text)).or_else(|| self.waiting_reason(job));
        let others = [(ReasonCode::RestoredBackup, warning), (ReasonCode::Ended, previous_attempt)];
        first.into_iter().chain(present(others)).collect()
    }

    fn waiting_reason(&self, job: &Job) -> Option<Reason> {
        if job.waiting_count() == 0 {
            return None;
        }
        let explain = || WaitingNotes::new(&self.jobs.snapshot(self.context, &self.cluster_state));
        Some(if job.held && job.marks.is_held_by_root {
            ReasonCode::HeldByRoot.because("held by root")
        } else if job.held {
            ReasonCode::Held.because("held")
        } else if let Some(text) = self.dependency(job) {
            ReasonCode::Dependency.because(text)
        } else {
            ReasonCode::Queued
                .because(self.waiting_notes.get_or_init(explain).note(&self.cluster_state.queue, job))
        })
    }

    fn dependency(&self, job: &Job) -> Option<String> {
        let singletons =
            || self.waiting_singletons.get_or_init(|| self.cluster_state.queue.waiting_singletons());
        if let Some(first) = job.spec.options.is_singleton.then(|| singletons().get(&job.id)).flatten() {
            return Some(format!("waits for job {first}, which has the same name"));
        }
        if let Some(wait_ms) = job.spec.options.begin_unix_ms.and_then(|begin| begin.checked_sub(unix_ms())) {
            return Some(format!("may begin in {} s", wait_ms.div_ceil(1000)));
        }
        let queue = &self.cluster_state.queue;
        let awaited = queue.awaited_jobs(job).take(JOBS_PER_WAIT_NOTE_MAX).join(", ");
        if !awaited.is_empty() {
            return Some(format!("waits for job {awaited}"));
        }
        if job.has_conditions_by_task() && queue.released_tasks(job).next().is_none() {
            return Some(format!(
                "waits for the tasks of job {}",
                job.waits_for.iter().take(JOBS_PER_WAIT_NOTE_MAX).join(", ")
            ));
        }
        (job.startable_task_count() == 0).then(|| format!("limited to {} at a time", job.running_count()))
    }
}

fn present<const N: usize>(notes: [(ReasonCode, Option<String>); N]) -> impl Iterator<Item = Reason> {
    notes.into_iter().filter_map(|(code, text)| Some(code.because(text?)))
}

fn suspension_note(JobOrTask { job, task_index, task, .. }: JobOrTask<'_>, may_read: bool) -> Option<String> {
    if task_index.is_some() {
        return suspension::describe(job, task?, may_read);
    }
    let count = job.suspended_tasks().count();
    let failed = job.suspended_tasks().find(|(_, suspension)| suspension.resume_error.is_some());
    let failed = failed.map(|(id, _)| format!("; {id} could not be resumed")).unwrap_or_default();
    let unsaved = match job.suspended_tasks().filter(|(_, suspension)| !suspension.survives_reboot()).count()
    {
        0 => String::new(),
        count => format!("; {count} not saved, which a reboot would end"),
    };
    (count > 0).then(|| format!("{count} suspended{unsaved}{failed}"))
}

fn stored_script_note(JobOrTask { job, task_index, task, .. }: JobOrTask<'_>) -> Option<String> {
    let note =
        "started from the stored script, because its file was changed or missing, or open to other users";
    match (task_index, job.marks.stored_script_tasks) {
        (Some(_), _) => task?.marks.has_used_stored_script.then(|| note.to_owned()),
        (None, 0) => None,
        (None, count) => Some(format!("{count} of {} tasks {note}", job.task_count())),
    }
}

fn usage_notes(job: &Job, usage: &[&TaskUsage]) -> impl Iterator<Item = Reason> {
    let reserved_bytes = job.spec.memory_bytes;
    let peak_bytes = usage.iter().filter(|usage| !usage.is_over).filter_map(|usage| usage.memory_bytes).max();
    let exceeded = peak_bytes.filter(|bytes| reserved_bytes > 0 && *bytes > reserved_bytes).map(|bytes| {
        let subject = if usage.len() > 1 { "a task uses" } else { "uses" };
        format!("{subject} {}, more than the {} it reserved", format_mib(bytes), format_mib(reserved_bytes))
    });
    let leftovers: u64 =
        usage.iter().filter(|usage| usage.is_over).map(|usage| u64::from(usage.processes)).sum();
    let leftovers = (leftovers > 0)
        .then(|| format!("{leftovers} process{} left running", if leftovers == 1 { "" } else { "es" }));
    present([(ReasonCode::Reservation, exceeded), (ReasonCode::Leftovers, leftovers)])
}

/// Maximum number of other jobs named in the note that explains why a job is waiting.
const JOBS_PER_WAIT_NOTE_MAX: usize = 5;
