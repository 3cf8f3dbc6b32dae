//! Accounts for submissions in flight, so that queue capacity stays reserved for users with few jobs.

use std::collections::HashMap;
use std::sync::Arc;

use cluster::queue::{Queue, QueueUsage, Submission, leaves_reserved_capacity};
use parking_lot::Mutex;

/// The job submissions from this node that the Raft servers have not committed yet.
///
/// Counting them keeps concurrent submissions from exceeding the limits
/// together.
#[derive(Clone, Debug, Default)]
pub struct PendingSubmissions(Arc<Mutex<HashMap<u64, (u32, QueueUsage)>>>);

/// Queue capacity claimed for one submission, released on drop.
#[derive(Debug)]
pub struct PendingSubmissionGuard {
    pending: PendingSubmissions,
    submission_key: u64,
}

impl PendingSubmissions {
    /// Claims the capacity that a submission needs. Returns `None` if too little would be left for other users.
    pub fn reserve_capacity(&self, queue: &Queue, submission: &Submission) -> Option<PendingSubmissionGuard> {
        let (uid, usage) = (submission.owner.uid, submission.usage());
        let mut claims = self.0.lock();
        let of_user = claims.values().filter(|(owner, _)| *owner == uid);
        let own = of_user.fold(usage, |sum, (_, claimed)| sum + *claimed);
        let all = claims.values().fold(usage, |sum, (_, claimed)| sum + *claimed);
        if !leaves_reserved_capacity(uid, queue.usage_of_user(uid) + own, queue.total_usage() + all) {
            return None;
        }
        let key = (0..).find(|key| !claims.contains_key(key))?;
        claims.insert(key, (uid, usage));
        Some(PendingSubmissionGuard { pending: self.clone(), submission_key: key })
    }
}

impl Drop for PendingSubmissionGuard {
    fn drop(&mut self) {
        self.pending.0.lock().remove(&self.submission_key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster::queue::{BYTES_MAX, Command, Home, JobOwner, JobSpec, Refused};
    use transport::NodeId;

    fn submission(uid: u32, bytes: usize) -> Submission {
        let owner = JobOwner { uid, gid: uid, groups: vec![], name: None };
        let spec = JobSpec::new(vec![b"x".repeat(bytes)], b"/".to_vec(), Home::Any);
        Submission { owner, origin: NodeId([1; 32]), spec, at_unix_ms: 1 }
    }

    /// Submits as a user would: first claims capacity at the node, then applies the command to the queue.
    fn submit(
        queue: &mut Queue,
        pending: &PendingSubmissions,
        submission: Submission,
    ) -> Result<(), Option<Refused>> {
        let _claim = pending.reserve_capacity(queue, &submission).ok_or(None)?;
        queue.apply(Command::Submit(Box::new(submission))).map(drop).map_err(Some)
    }

    #[test]
    fn two_users_cannot_fill_the_queue() {
        let (mut queue, pending) = (Queue::default(), PendingSubmissions::default());
        let long = |uid| submission(uid, 250_000);
        while submit(&mut queue, &pending, long(1)).is_ok() {}
        assert!(queue.total_usage().bytes > 31 << 20, "a single user can still use the full per-user limit");
        while submit(&mut queue, &pending, long(2)).is_ok() {}
        for uid in 3..10 {
            submit(&mut queue, &pending, long(uid)).unwrap();
            submit(&mut queue, &pending, submission(uid, 100)).unwrap();
        }
        let refused = (10..100).find_map(|uid| submit(&mut queue, &pending, long(uid)).err());
        assert_eq!(refused, Some(None), "the last capacity is reserved for root");
        submit(&mut queue, &pending, long(0)).unwrap();
        assert!(queue.total_usage().bytes <= BYTES_MAX);
    }

    #[test]
    fn pending_submissions_count_toward_the_limit() {
        let (queue, pending) = (Queue::default(), PendingSubmissions::default());
        let claims: Vec<PendingSubmissionGuard> =
            (0..1000).map_while(|_| pending.reserve_capacity(&queue, &submission(1, 250_000))).collect();
        assert!(claims.len() < 1000);
        assert!(pending.reserve_capacity(&queue, &submission(2, 250_000)).is_some());
        drop(claims);
        assert!(pending.reserve_capacity(&queue, &submission(1, 250_000)).is_some());
    }
}
