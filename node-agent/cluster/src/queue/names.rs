//! Finds jobs by their names, which belong to one user and may repeat.

use std::collections::HashMap;
use std::sync::Arc;

use super::{Job, Queue};

impl Queue {
    /// Returns the unfinished jobs of user `uid` that have this name, or else the latest finished one. `_` equals `-`,
    /// into which the command line turns it.
    #[must_use]
    pub fn jobs_by_name(&self, name: &str, uid: u32) -> Vec<&Arc<Job>> {
        let normal = |byte| if byte == b'_' { b'-' } else { byte };
        let is_same = |own: &str| own.bytes().map(normal).eq(name.bytes().map(normal));
        let is_match = |job: &&Arc<Job>| job.owner.uid == uid && job.spec.any_name().is_some_and(is_same);
        let unfinished: Vec<_> = self.unfinished_jobs().filter(is_match).collect();
        if unfinished.is_empty() {
            self.jobs().rev().find(is_match).into_iter().collect()
        } else {
            unfinished
        }
    }

    /// Returns, by the number of each singleton that has to wait, the oldest unfinished job with its owner and name.
    #[must_use]
    pub fn waiting_singletons(&self) -> HashMap<u64, u64> {
        if !self.unfinished_jobs().any(|job| job.spec.options.is_singleton) {
            return HashMap::new();
        }
        let mut oldest = HashMap::new();
        let waiting = self.unfinished_jobs().filter_map(|job| {
            let first = *oldest.entry((job.owner.uid, job.spec.any_name()?)).or_insert(job.id);
            (job.spec.options.is_singleton && first != job.id).then_some((job.id, first))
        });
        waiting.collect()
    }
}
