//! Finds the job or task that a user names, and checks that the user may access it.

use std::sync::Arc;

use cluster::queue::{Job, Queue, TaskId};
use machine::exit::{ExitCode, Failure};
use protocol::api::details::DetailsQuery;

use super::Jobs;
use super::freshness::stale_queue_failure;
use super::rows::owner_name;
use super::unapplied::UnappliedJobs;
use crate::access::Caller;
use crate::access::private::Owner;

impl Jobs {
    /// Calls [`Jobs::find_job_in`] with the current queue.
    pub(super) fn find_job(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, Option<u32>), Failure> {
        self.find_job_in(&self.cluster_state().queue, caller, text)
    }

    /// Resolves a job ID, task ID, task number or name to the job and, for a task, its index. Names refer to the caller's own
    /// jobs.
    pub(super) fn find_job_in(
        &self,
        queue: &Queue,
        caller: Caller,
        text: &str,
    ) -> Result<(Arc<Job>, Option<u32>), Failure> {
        resolve(queue, &self.unapplied_jobs, caller, text).map_err(|failure| match failure.code {
            ExitCode::NotFound if !self.is_cluster_state_current() => stale_queue_failure(&failure.what),
            _ => failure,
        })
    }

    /// Fails if this node may lack a job that matches the query. Slurm's clients assume that an unlisted job has ended.
    pub(super) fn check_none_missing(&self, caller: Caller, query: &DetailsQuery) -> Result<(), Failure> {
        let queue = &self.cluster_state().queue;
        let highest = query.jobs.iter().map(|(number, _)| *number).max();
        if !self.is_cluster_state_current() && highest.is_none_or(|number| !queue.was_job_id_issued(number)) {
            return Err(stale_queue_failure("cannot list the jobs"));
        }
        match highest {
            Some(number) => self.unapplied_jobs.check_number(queue, number),
            None => self.unapplied_jobs.check_owners(queue, &query.uids, caller.uid),
        }
    }

    /// Like `find_job`, for a job that a new one refers to. Its failure must not read as if the new job were queued.
    pub(super) fn find_job_for_submission(
        &self,
        caller: Caller,
        text: &str,
    ) -> Result<(Arc<Job>, Option<u32>), Failure> {
        self.find_job(caller, text).map_err(|failure| match failure.code {
            ExitCode::UnderWay => {
                let reason =
                    format!("this node lags behind the Raft servers, and cannot look up job {text} yet");
                Failure::new(ExitCode::NoAgent, "cannot submit", reason)
                    .with_advice("nothing was submitted; retry once Raft has a quorum: homing raft status")
            }
            _ => failure,
        })
    }

    /// Like `find_job`, but fails unless the caller may access the job.
    pub(super) fn find_accessible_job(
        &self,
        caller: Caller,
        text: &str,
    ) -> Result<(Arc<Job>, Option<u32>), Failure> {
        let (job, index) = self.find_job(caller, text)?;
        // Output can contain secrets, so it needs the same permission as the command line.
        let owner = Owner::of_job(&job, self.me.id);
        if owner.trusts(caller) {
            return Ok((job, index));
        }
        let reason = if job.owner.name.is_none() && matches!(owner, Owner::Foreign(uid) if uid == caller.uid)
        {
            "only the node where it was submitted can confirm that it is yours".to_owned()
        } else {
            format!("it belongs to {}", owner_name(&job, owner))
        };
        let hint = match caller.uid {
            // Root is refused only if the request was forwarded.
            0 => "run this on the node where the job was submitted, or on a Raft server: homing raft status",
            _ => "ask its owner or root",
        };
        Err(Failure::new(ExitCode::NotAllowed, format!("cannot use job {text}"), reason).with_advice(hint))
    }

    /// Resolves `text` to a single task of a job that the caller may access.
    pub(super) fn find_single_task(&self, caller: Caller, text: &str) -> Result<(Arc<Job>, TaskId), Failure> {
        let (job, index) = self.find_accessible_job(caller, text)?;
        if let (Some(array), None) = (&job.spec.array, index) {
            let reason = format!("it is a job array with the indices {array}");
            let hint = format!("name one task, such as {}", job.task_label(array.first()));
            let summary = format!("cannot determine which task of {text} is meant");
            return Err(Failure::new(ExitCode::Usage, summary, reason).with_advice(hint));
        }
        let id = TaskId { job: job.id, index: index.unwrap_or(0) };
        Ok((job, id))
    }

    /// Resolves `text` to the ID of a whole job that the caller may access. `summary` is the first line of the error.
    pub(super) fn find_whole_job(&self, caller: Caller, text: &str, summary: &str) -> Result<u64, Failure> {
        let (job, index) = self.find_accessible_job(caller, text)?;
        if index.is_some() {
            let reason = "it is a single task, and this applies only to whole jobs";
            let hint = format!("name the job: {}", job.id);
            return Err(Failure::new(ExitCode::Usage, summary, reason).with_advice(hint));
        }
        Ok(job.id)
    }
}

fn resolve(
    queue: &Queue,
    unapplied: &UnappliedJobs,
    caller: Caller,
    text: &str,
) -> Result<(Arc<Job>, Option<u32>), Failure> {
    let missing = |reason: &str| {
        let failure = Failure::new(ExitCode::NotFound, format!("cannot find job {text}"), reason);
        failure.with_advice("list the jobs: homing jobs --all")
    };
    let task = text.parse::<TaskId>().ok().or_else(|| queue.array_task_by_number(text.parse().ok()?));
    let (number, index) = match task {
        Some(TaskId { job, index }) => (Some(job), Some(index)),
        None => (text.parse().ok(), None),
    };
    match number {
        Some(number) => unapplied.check_number(queue, number)?,
        None => unapplied.check_owners(queue, &[caller.uid], caller.uid)?,
    }
    let (job, reason_if_missing) = match number {
        Some(id) if queue.was_job_id_issued(id) => {
            (queue.job(id), "it has no record: it ended long ago, or is newer than a restored backup")
        }
        Some(id) => (queue.job(id), "no job has this number"),
        None => match queue.jobs_by_name(text, caller.uid)[..] {
            [first, .., last] => {
                let reason = format!(
                    "several of your unfinished jobs have this name, from {} to {}",
                    first.id, last.id
                );
                let failure =
                    Failure::new(ExitCode::Usage, format!("cannot determine which job {text} is"), reason);
                return Err(failure.with_advice("use its number: homing jobs"));
            }
            ref found => (found.first().copied(), "none of your jobs has this name"),
        },
    };
    let job = job.ok_or_else(|| missing(reason_if_missing))?;
    if let Some(index) = index.filter(|index| job.spec.array.is_none() || !job.has_task(*index)) {
        return Err(missing(&format!("job {} has no task {index}", job.id)));
    }
    Ok((Arc::clone(job), index))
}
