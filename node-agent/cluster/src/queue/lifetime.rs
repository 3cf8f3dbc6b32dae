//! The lifecycle of a job: submission, completion and eviction from the queue.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use transport::wire;

use super::command::{Refused, Reply, Submission};
use super::job::{AttemptEnd, Job, job_bytes_max};
use super::{
    BYTES_MAX, BYTES_PER_UID_MAX, FINISHED_PER_UID_MAX, JOBS_MAX, QUEUED_PER_UID_MAX, Queue, SPEC_BYTES_MAX,
    UserJobs,
};
use crate::StorageFormat;

impl Queue {
    /// Adds a job to the queue if it is valid and there is room.
    pub(super) fn submit(&mut self, submission: Submission) -> Result<Reply, Refused> {
        let spec_bytes = self.check_submission(&submission)?;
        let (conditions, at_unix_ms) = (&submission.spec.options.newer.conditions, submission.at_unix_ms);
        let finished = conditions.iter().map(|it| it.job).filter(|job| !self.unfinished.contains(job));
        // The new job may evict them.
        let finished: OrdMap<u64, Arc<Job>> =
            finished.filter_map(|id| Some((id, Arc::clone(self.job(id)?)))).collect();
        let job = self.add_job(submission, spec_bytes);
        for other in finished.values() {
            self.cancel_for_conditions(job, other, at_unix_ms);
        }
        self.finish_job_if_done(job, at_unix_ms);
        Ok(Reply::Submitted { job })
    }

    /// Adds a job under the next job number, which it returns, after evicting finished jobs to make room.
    pub(super) fn add_job(&mut self, submission: Submission, spec_bytes: usize) -> u64 {
        let Submission { owner, origin, spec, at_unix_ms } = submission;
        self.evict_finished_jobs(owner.uid, job_bytes_max(spec_bytes, spec.task_count()));
        self.last_job_id += 1;
        let id = self.last_job_id;
        self.last_job_id += u64::from(spec.reserved_task_numbers());
        let live = |after: &u64| self.unfinished.contains(after);
        let named = spec.options.newer.conditions.iter().map(|condition| condition.job);
        let waits_for: BTreeSet<u64> =
            spec.after.iter().map(|after| after.job).chain(named).filter(live).collect();
        for after in &waits_for {
            self.dependents.entry(*after).or_default().insert(id);
        }
        let next_unstarted = Some(spec.array.as_ref().map_or(0, |array| array.first()));
        let job = Job {
            id,
            owner,
            origin,
            held: spec.options.starts_held,
            spec,
            at_unix_ms,
            waits_for,
            finished_at_unix_ms: None,
            tasks: OrdMap::new(),
            next_unstarted,
            unstarted_end: None,
            retry_queue: BTreeSet::new(),
            active_count: 0,
            ended_count: 0,
            failed_count: 0,
            spec_bytes,
            array_usage: None,
            marks: super::JobMarks::default(),
        };
        let user = self.users.entry(job.owner.uid).or_default();
        user.unfinished_count += 1;
        user.unfinished_bytes += job.reserved_bytes();
        if let Some(name) = &job.spec.name {
            user.job_by_name.insert(name.clone(), id);
        }
        self.jobs.insert(id, Arc::new(job));
        self.unfinished.insert(id);
        id
    }

    /// Validates a submission and returns the encoded size of its description.
    fn check_submission(&self, submission: &Submission) -> Result<usize, Refused> {
        let Submission { owner, spec, .. } = submission;
        // Truncate the reason: refusals are stored for a while, and may quote part of the submission.
        spec.check().map_err(|why| {
            Refused::InvalidSpec(why.to_string().chars().take(SPEC_ERROR_CHARS_MAX).collect())
        })?;
        let (spec_bytes, needed) = submission.spec_and_job_bytes()?;
        let user = self.users.get(&owner.uid);
        let total = self.total_usage();
        if total.jobs >= JOBS_MAX || total.bytes + needed > BYTES_MAX {
            return Err(Refused::Full);
        }
        let is_full = |user: &UserJobs| {
            user.unfinished_count >= QUEUED_PER_UID_MAX || user.unfinished_bytes + needed > BYTES_PER_UID_MAX
        };
        if user.is_some_and(is_full) {
            return Err(Refused::TooMany);
        }
        if let Some(name) = &spec.name
            && let Some(&job) = user.and_then(|user| user.job_by_name.get(name))
        {
            return Err(Refused::NameTaken { name: name.clone(), job });
        }
        for after in &spec.after {
            let job = self.job_if_owner_or_root(after.job, owner.uid)?;
            if !after.any_end
                && let Some(end) = job.result().filter(|end| !end.is_success())
            {
                return Err(Refused::DependencyFailed { job: job.id, how: describe_failure(job, end) });
            }
        }
        for condition in &spec.options.newer.conditions {
            let job = self.job_if_owner_or_root(condition.job, owner.uid)?;
            if let Some(index) = condition.index.filter(|index| !job.has_task(*index)) {
                return Err(Refused::NoSuchTask { job: job.id, index });
            }
        }
        Ok(spec_bytes)
    }

    /// Updates a job after one of its tasks has ended. If the job has finished, its dependents are released or
    /// cancelled, and its hook is submitted.
    pub(super) fn finish_job_if_done(&mut self, id: u64, at_unix_ms: u64) {
        let (mut to_check, mut with_hooks) = (vec![id], Vec::new());
        while let Some(id) = to_check.pop() {
            let has_just_finished = |job: &&mut Job| job.is_finished() && job.finished_at_unix_ms.is_none();
            let Some(job) = self.job_mut(id).filter(has_just_finished) else { continue };
            job.finished_at_unix_ms = Some(at_unix_ms);
            let failure = job.result().filter(|end| !end.is_success()).map(|end| describe_failure(job, end));
            let (uid, name, unfinished_bytes, bytes) =
                (job.owner.uid, job.spec.name.clone(), job.reserved_bytes(), job.stored_bytes());
            self.unfinished.remove(&id);
            with_hooks.extend(self.job(id).filter(|job| job.spec.options.end_hook.is_some()).cloned());
            if let Some(user) = self.users.get_mut(&uid) {
                user.unfinished_count -= 1;
                user.unfinished_bytes = user.unfinished_bytes.saturating_sub(unfinished_bytes);
                user.finished_bytes += bytes;
                user.finished.insert((at_unix_ms, id));
                if let Some(name) = &name {
                    user.job_by_name.remove(name);
                }
            }
            for waiting in self.dependents.remove(&id).unwrap_or_default() {
                let Some(dependent) = self.job_mut(waiting) else { continue };
                dependent.waits_for.remove(&id);
                let needs_success =
                    dependent.spec.after.iter().any(|after| after.job == id && !after.any_end);
                if let Some(how) = failure.as_ref().filter(|_| needs_success) {
                    let reason = format!("job {id}, which it waits for, {how}");
                    self.cancel_waiting_tasks(waiting, &reason, at_unix_ms);
                    to_check.push(waiting);
                } else if self
                    .job(id)
                    .cloned()
                    .is_some_and(|job| self.cancel_for_conditions(waiting, &job, at_unix_ms))
                {
                    to_check.push(waiting);
                }
            }
        }
        with_hooks.iter().for_each(|job| self.submit_end_hook(job, at_unix_ms));
    }

    /// Cancels all waiting tasks of a job, except the suspended ones.
    pub(super) fn cancel_waiting_tasks(&mut self, id: u64, reason: &str, at_unix_ms: u64) {
        let Some(job) = self.job_mut(id) else { return };
        let end = AttemptEnd::Cancelled { reason: reason.into() }.with_truncated_reason(job.task_count());
        let suspended: BTreeSet<u32> = job.suspended_tasks().map(|(id, _)| id.index).collect();
        for index in std::mem::replace(&mut job.retry_queue, suspended.clone()).difference(&suspended) {
            job.end_task(*index, end.clone(), at_unix_ms);
        }
        let unstarted = job.waiting_count() - u32::try_from(suspended.len()).unwrap_or(0);
        if unstarted > 0 {
            job.unstarted_end = Some((end, at_unix_ms));
            job.next_unstarted = None;
            job.ended_count += unstarted;
            job.failed_count += unstarted;
        }
        for after in std::mem::take(&mut job.waits_for) {
            if let Some(waiting) = self.dependents.get_mut(&after) {
                waiting.remove(&id);
            }
        }
    }

    /// Frees capacity for a new job by evicting finished jobs: first the same user's oldest, then those of the user
    /// who has the most. Before format 3, the oldest of all users are next.
    fn evict_finished_jobs(&mut self, uid: u32, new_bytes: usize) {
        while let Some(user) = self.users.get(&uid)
            && (user.finished.len() >= FINISHED_PER_UID_MAX
                || user.unfinished_bytes + user.finished_bytes + new_bytes > BYTES_PER_UID_MAX)
            && !user.finished.is_empty()
        {
            self.evict_oldest_job(uid);
        }
        let bytes = |user: &UserJobs| user.unfinished_bytes + user.finished_bytes;
        loop {
            let lacks_bytes = self.users.values().map(bytes).sum::<usize>() + new_bytes > BYTES_MAX;
            if !lacks_bytes && self.jobs.len() < JOBS_MAX {
                return;
            }
            let size = |user: &UserJobs| match self.format {
                StorageFormat::V1 | StorageFormat::V2 => 0,
                _ if lacks_bytes => user.finished_bytes,
                _ => user.finished.len(),
            };
            let rank =
                |(uid, user): (&u32, &UserJobs)| Some((Reverse(size(user)), *user.finished.first()?, *uid));
            let Some((.., uid)) = self.users.iter().filter_map(rank).min() else { return };
            self.evict_oldest_job(uid);
        }
    }

    /// Evicts the user's job that finished earliest.
    fn evict_oldest_job(&mut self, uid: u32) {
        let Some(user) = self.users.get_mut(&uid) else { return };
        if let Some((_, id)) = user.finished.pop_first() {
            let bytes = self.jobs.remove(&id).map_or(0, |job| job.stored_bytes());
            user.finished_bytes = user.finished_bytes.saturating_sub(bytes);
        }
    }
}

impl Submission {
    /// Returns the encoded size of the description, and the size of the whole job once all its tasks have run.
    pub(super) fn spec_and_job_bytes(&self) -> Result<(usize, usize), Refused> {
        let mut bytes = Vec::new();
        let encoded = wire::encode(&(&self.spec, &self.owner.groups), &mut bytes);
        let size_max =
            SPEC_BYTES_MAX + self.spec.options.script.as_ref().map_or(0, |script| script.text.len());
        // A description without added fields has the same size in every format, and for every release.
        let added = encoded.and_then(|()| wire::stored::added_bytes(&self.spec));
        match added.map(|added| bytes.len() + added + self.spec.end_hook_extra_bytes()) {
            Ok(size) if size <= size_max => Ok((size, job_bytes_max(size, self.spec.task_count()))),
            size => Err(Refused::TooLong { bytes: size.unwrap_or(bytes.len()) }),
        }
    }
}

/// Describes how a job failed, as a phrase that follows the job's number.
fn describe_failure(job: &Job, end: &AttemptEnd) -> String {
    match (end, job.task_count()) {
        (AttemptEnd::Cancelled { reason }, 1) => format!("was cancelled ({reason})"),
        (AttemptEnd::Lost { reason }, 1) => format!("was lost ({reason})"),
        (end, 1) => format!("has failed ({end})"),
        (_, count) => format!("has failed ({} of {count} tasks)", job.failed_count()),
    }
}

/// Maximum length of the stored error text for an invalid job description, in characters.
const SPEC_ERROR_CHARS_MAX: usize = 400;
