//! Remembers the jobs whose numbers this node has reported while its copy of the queue still lacks them.
//!
//! A workflow manager that cannot find its job submits it again, so no query may deny that such a job exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::ClusterHandle;
use cluster::queue::Queue;
use jobs::pending_submissions::PendingSubmissionGuard;
use machine::exit::{ExitCode, Failure};
use parking_lot::Mutex;

/// The owner's UID for each job that is committed, but not applied on this node.
#[derive(Clone, Debug, Default)]
pub(super) struct UnappliedJobs(Arc<Mutex<BTreeMap<u64, u32>>>);

impl UnappliedJobs {
    /// Remembers a job until this node has it. Its capacity stays claimed for as long, because the queue does not count it.
    pub(super) fn add(
        &self,
        handle: &ClusterHandle,
        job: u64,
        uid: u32,
        claim: Option<PendingSubmissionGuard>,
    ) {
        self.0.lock().insert(job, uid);
        let (jobs, mut state) = (Arc::clone(&self.0), handle.state());
        tokio::spawn(async move {
            // It fails only if the agent is shutting down.
            drop(state.wait_for(|state| state.queue.was_job_id_issued(job)).await);
            jobs.lock().remove(&job);
            drop(claim);
        });
    }

    /// Fails if `queue` may lack the job or task with this number. The tasks of an array are numbered after their job.
    pub(super) fn check_number(&self, queue: &Queue, number: u64) -> Result<(), Failure> {
        self.check(queue, |job, _| job <= number)
    }

    /// Fails if `queue` lacks a job of one of these users. Without any, that means the caller, or all users for root.
    pub(super) fn check_owners(&self, queue: &Queue, uids: &[u32], caller: u32) -> Result<(), Failure> {
        self.check(queue, |_, owner| match uids {
            [] => caller == 0 || owner == caller,
            uids => uids.contains(&owner),
        })
    }

    fn check(&self, queue: &Queue, is_wanted: impl Fn(u64, u32) -> bool) -> Result<(), Failure> {
        let is_missing = |job, owner| is_wanted(job, owner) && !queue.was_job_id_issued(job);
        let Some((&job, _)) = self.0.lock().iter().find(|(job, owner)| is_missing(**job, **owner)) else {
            return Ok(());
        };
        let reason = "it is queued, but the log of the Raft servers has not reached this node";
        let failure = Failure::new(ExitCode::UnderWay, format!("cannot show job {job} yet"), reason);
        Err(failure.with_advice(format!("do not submit it again; homing wait {job} waits for it")))
    }
}
