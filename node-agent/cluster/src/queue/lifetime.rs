//! The lifecycle of a job: submission, completion and eviction from the queue.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use transport::wire;

use super::command::{Refused, Reply, Submission};
use super::job::{End, Job, bytes_max};
use super::{
    BYTES_MAX, BYTES_PER_UID_MAX, JOBS_MAX, OVER_PER_UID_MAX, QUEUED_PER_UID_MAX, Queue, SPEC_BYTES_MAX, User,
};

impl Queue {
    pub(super) fn submit(&mut self, submission: Submission) -> Result<Reply, Refused> {
        let spec_bytes = self.check(&submission)?;
        self.forget(submission.owner.uid, bytes_max(spec_bytes, submission.spec.count()));
        let Submission { owner, origin, spec, at_unix_ms } = submission;
        self.last += 1;
        let id = self.last;
        let live = |after: &u64| self.live.contains(after);
        let waits_for: BTreeSet<u64> = spec.after.iter().map(|after| after.job).filter(live).collect();
        for after in &waits_for {
            self.waiting_for.entry(*after).or_default().insert(id);
        }
        let next = Some(spec.array.map_or(0, |array| array.first()));
        let job = Job {
            id,
            owner,
            origin,
            spec,
            at_unix_ms,
            held: false,
            waits_for,
            over_at_unix_ms: None,
            tasks: BTreeMap::new(),
            next,
            rest: None,
            again: BTreeSet::new(),
            active_count: 0,
            ended_count: 0,
            failed_count: 0,
            spec_bytes,
        };
        let user = self.users.entry(job.owner.uid).or_default();
        user.live += 1;
        user.live_bytes += job.bytes_max();
        if let Some(name) = &job.spec.name {
            user.names.insert(name.clone(), id);
        }
        self.jobs.insert(id, Arc::new(job));
        self.live.insert(id);
        Ok(Reply::Submitted { job: id })
    }

    /// Validates a submission and returns the encoded size of its description.
    fn check(&self, submission: &Submission) -> Result<usize, Refused> {
        let Submission { owner, spec, .. } = submission;
        // Truncate the reason: refusals are stored for a while, and may quote part of the submission.
        spec.check().map_err(|why| Refused::Senseless(why.chars().take(REASON_CHARS_MAX).collect()))?;
        let (spec_bytes, needed) = submission.bytes_needed()?;
        let user = self.users.get(&owner.uid);
        if self.live.len() >= JOBS_MAX {
            return Err(Refused::Full);
        }
        let live_bytes: usize = self.users.values().map(|user| user.live_bytes).sum();
        if live_bytes + needed > BYTES_MAX {
            return Err(Refused::Full);
        }
        let is_full =
            |user: &User| user.live >= QUEUED_PER_UID_MAX || user.live_bytes + needed > BYTES_PER_UID_MAX;
        if user.is_some_and(is_full) {
            return Err(Refused::TooMany);
        }
        if let Some(name) = &spec.name
            && let Some(&job) = user.and_then(|user| user.names.get(name))
        {
            return Err(Refused::NameTaken { name: name.clone(), job });
        }
        for after in &spec.after {
            let job = self.own(after.job, owner.uid)?;
            if !after.any_end
                && let Some(end) = job.end().filter(|end| !end.is_success())
            {
                return Err(Refused::AfterFailed { job: job.id, how: failed(job, end) });
            }
        }
        Ok(spec_bytes)
    }

    /// Updates a job after one of its tasks has ended. If the job has finished, its dependents are released or
    /// cancelled.
    pub(super) fn settle(&mut self, id: u64, at_unix_ms: u64) {
        let mut looked_at = vec![id];
        while let Some(id) = looked_at.pop() {
            let Some(job) = self.job_mut(id).filter(|job| job.is_over()) else { continue };
            if job.over_at_unix_ms.is_some() {
                continue;
            }
            job.over_at_unix_ms = Some(at_unix_ms);
            let bad_end = job.end().filter(|end| !end.is_success()).map(|end| failed(job, end));
            let (uid, name, live_bytes, bytes) =
                (job.owner.uid, job.spec.name.clone(), job.bytes_max(), job.bytes());
            self.live.remove(&id);
            if let Some(user) = self.users.get_mut(&uid) {
                user.live -= 1;
                user.live_bytes = user.live_bytes.saturating_sub(live_bytes);
                user.over_bytes += bytes;
                user.over.insert((at_unix_ms, id));
                if let Some(name) = &name {
                    user.names.remove(name);
                }
            }
            for waiting in self.waiting_for.remove(&id).unwrap_or_default() {
                let Some(dependent) = self.job_mut(waiting) else { continue };
                dependent.waits_for.remove(&id);
                let needs_success =
                    dependent.spec.after.iter().any(|after| after.job == id && !after.any_end);
                if let Some(how) = bad_end.as_ref().filter(|_| needs_success) {
                    let reason = format!("job {id}, which it waits for, {how}");
                    self.cancel_waiting(waiting, &reason, at_unix_ms);
                    looked_at.push(waiting);
                }
            }
        }
    }

    /// Cancels all waiting tasks of a job.
    pub(super) fn cancel_waiting(&mut self, id: u64, reason: &str, at_unix_ms: u64) {
        let Some(job) = self.job_mut(id) else { return };
        let end = End::Cancelled { reason: reason.into() }.shortened(job.count());
        for index in std::mem::take(&mut job.again) {
            job.end_task(index, end.clone(), at_unix_ms);
        }
        let fresh = job.waiting_count();
        if fresh > 0 {
            job.rest = Some((end, at_unix_ms));
            job.next = None;
            job.ended_count += fresh;
            job.failed_count += fresh;
        }
        for after in std::mem::take(&mut job.waits_for) {
            if let Some(waiting) = self.waiting_for.get_mut(&after) {
                waiting.remove(&id);
            }
        }
    }

    /// Frees capacity for a new job by evicting finished jobs: first the same user's oldest, then the oldest of all
    /// users.
    fn forget(&mut self, uid: u32, new_bytes: usize) {
        while let Some(user) = self.users.get(&uid)
            && (user.over.len() >= OVER_PER_UID_MAX
                || user.live_bytes + user.over_bytes + new_bytes > BYTES_PER_UID_MAX)
            && !user.over.is_empty()
        {
            self.forget_oldest(uid);
        }
        let bytes = |user: &User| user.live_bytes + user.over_bytes;
        while (self.jobs.len() >= JOBS_MAX
            || self.users.values().map(bytes).sum::<usize>() + new_bytes > BYTES_MAX)
            && let Some((_, uid)) =
                self.users.iter().filter_map(|(uid, user)| Some((*user.over.first()?, *uid))).min()
        {
            self.forget_oldest(uid);
        }
    }

    /// Evicts the user's job that finished earliest.
    fn forget_oldest(&mut self, uid: u32) {
        let Some(user) = self.users.get_mut(&uid) else { return };
        if let Some((_, id)) = user.over.pop_first() {
            let bytes = self.jobs.remove(&id).map_or(0, |job| job.bytes());
            user.over_bytes = user.over_bytes.saturating_sub(bytes);
        }
    }
}

impl Submission {
    /// Returns the encoded size of the description, and the size of the whole job once all its tasks have run.
    pub(super) fn bytes_needed(&self) -> Result<(usize, usize), Refused> {
        let mut bytes = Vec::new();
        if wire::encode(&(&self.spec, &self.owner.groups), &mut bytes).is_err()
            || bytes.len() > SPEC_BYTES_MAX
        {
            return Err(Refused::TooLong { bytes: bytes.len() });
        }
        Ok((bytes.len(), bytes_max(bytes.len(), self.spec.count())))
    }
}

/// Describes how a job failed, as a phrase that follows the job's number.
fn failed(job: &Job, end: &End) -> String {
    match (job.failed_count(), job.count()) {
        (_, 1) => match end {
            End::Cancelled { reason } => format!("was cancelled ({reason})"),
            End::Lost { reason } => format!("was lost ({reason})"),
            end => format!("has failed ({end})"),
        },
        (failed, count) => format!("has failed ({failed} of {count} tasks)"),
    }
}

/// Maximum length of the reason why a description is invalid.
const REASON_CHARS_MAX: usize = 400;
