//! Reserved queue capacity: the last part is kept for users with few jobs, and the very last for root.
//!
//! This is not part of [`Queue::apply`](super::Queue::apply), where servers of all versions must decide identically. A
//! node checks it before it proposes a submission.

use super::{BYTES_MAX, JOBS_MAX, Queue, Submission};

/// An amount of the job queue's capacity: a number of jobs and their size in the replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, derive_more::Add)]
pub struct QueueUsage {
    /// Number of unfinished jobs.
    pub jobs: usize,
    /// Total size of those jobs.
    pub bytes: usize,
}

impl QueueUsage {
    fn is_within(self, limit: QueueUsage) -> bool {
        self.jobs <= limit.jobs && self.bytes <= limit.bytes
    }
}

impl Submission {
    /// Returns the queue capacity that this submission needs. The size is 0 if it is too long to be accepted at all.
    #[must_use]
    pub fn usage(&self) -> QueueUsage {
        QueueUsage { jobs: 1, bytes: self.spec_and_job_bytes().map_or(0, |(_, needed)| needed) }
    }
}

impl Queue {
    /// Returns the queue capacity used by all users.
    #[must_use]
    pub fn total_usage(&self) -> QueueUsage {
        let bytes = self.users.values().map(|user| user.unfinished_bytes).sum();
        QueueUsage { jobs: self.unfinished.len(), bytes }
    }

    /// Returns the queue capacity used by one user.
    #[must_use]
    pub fn usage_of_user(&self, uid: u32) -> QueueUsage {
        let Some(user) = self.users.get(&uid) else { return QueueUsage::default() };
        QueueUsage { jobs: user.unfinished_count, bytes: user.unfinished_bytes }
    }
}

/// Returns whether user `uid` may occupy `own` of the job queue when all users together occupy `all`. The last part of
/// the queue is reserved for users with few jobs, and for root.
#[must_use]
pub fn leaves_reserved_capacity(uid: u32, own: QueueUsage, all: QueueUsage) -> bool {
    let reserve = match uid {
        0 => QueueUsage::default(),
        _ if own.is_within(LIGHT_USER_USAGE_MAX) => ROOT_RESERVE,
        _ => LIGHT_USER_RESERVE,
    };
    (all + reserve).is_within(QueueUsage { jobs: JOBS_MAX, bytes: BYTES_MAX })
}

/// A user who occupies at most this much of the job queue may use [`LIGHT_USER_RESERVE`].
const LIGHT_USER_USAGE_MAX: QueueUsage = QueueUsage { jobs: 500, bytes: 512 << 10 };

/// The last sixth of the job queue's capacity, which only root and users with few jobs may use.
const LIGHT_USER_RESERVE: QueueUsage = QueueUsage { jobs: JOBS_MAX / 6, bytes: BYTES_MAX / 6 };

/// The very last part of the job queue's capacity, which only root may use.
const ROOT_RESERVE: QueueUsage = QueueUsage { jobs: JOBS_MAX / 48, bytes: BYTES_MAX / 48 };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_sixth_of_48_mib_is_for_users_who_have_little() {
        let usage = |bytes| QueueUsage { jobs: 1, bytes };
        let (much, little) = (usage(1 << 20), usage(1 << 10));
        assert!(leaves_reserved_capacity(1000, much, usage(40 << 20)));
        assert!(!leaves_reserved_capacity(1000, much, usage((40 << 20) + 1)));
        assert!(leaves_reserved_capacity(1000, little, usage((40 << 20) + 1)));
        assert!(leaves_reserved_capacity(0, much, usage(48 << 20)));
        assert!(!leaves_reserved_capacity(0, much, usage((48 << 20) + 1)));
    }
}
