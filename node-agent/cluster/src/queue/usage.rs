//! The resources that attempts have used, as recorded with their tasks. Storage format 1 records none.

use std::cmp::Reverse;

use policy::balance::NodeNumber;
use serde::{Deserialize, Serialize};
use transport::NodeId;

use super::ledger::{Ledger, Totals};
use super::{AttemptEnd, GainBasis, Job, Queue, Refused, TaskId, TaskState};
use crate::StorageFormat;
use crate::membership::{NODES_MAX, node_number};

/// The usage of an attempt, as its home has measured it. The default means that nothing was measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptUsage {
    /// Time at which the program was started. Without it, the time of the claim is used.
    pub started_unix_ms: Option<u64>,
    /// CPU time at the home.
    pub home_cpu_ms: u64,
    /// CPU time at each guest.
    pub guest_cpu_ms: Vec<(NodeNumber, u64)>,
    /// The most memory that the attempt's processes have used together.
    pub peak_memory_bytes: u64,
    /// Number of completed migrations.
    pub migrations: u32,
    /// The observations for the job's report. They need storage format 3.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub gain_basis: Option<Box<GainBasis>>,
}

/// The usage of one attempt that has ended, or the sum over all ended attempts of an array.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRecord {
    /// Start time; for an array, the earliest.
    pub started_unix_ms: u64,
    /// End time; for an array, the latest.
    pub ended_unix_ms: u64,
    /// Time from the submission, or from the end of the previous attempt, to the start.
    pub wait_ms: u64,
    /// Time from the start to the end.
    pub run_ms: u64,
    /// CPU time on all nodes.
    pub cpu_ms: u64,
    /// CPU time by node. The number of entries is limited, so their sum can be below `cpu_ms`.
    pub cpu_ms_by_node: Vec<(NodeNumber, u64)>,
    /// Peak memory; for an array, the highest of any attempt.
    pub peak_memory_bytes: u64,
    /// Number of completed migrations.
    pub migrations: u32,
}

/// The usage of the last attempt of a task that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedAttempt {
    /// Attempt number.
    pub attempt: u32,
    /// The attempt's home.
    pub home: NodeNumber,
    /// The times and resources of the attempt.
    pub usage: UsageRecord,
    /// The observations for the job's report.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub gain_basis: Option<Box<GainBasis>>,
}

impl UsageRecord {
    /// Returns by how much each of these per-node totals exceeds the recorded one. A node that may have been left out
    /// for lack of space is skipped, so that no time is counted twice.
    #[must_use]
    pub fn unrecorded_cpu_ms(&self, totals: &[(NodeNumber, u64)]) -> Vec<(NodeNumber, u64)> {
        let listed_ms = self.cpu_ms_by_node.iter().fold(0, |sum: u64, (_, ms)| sum.saturating_add(*ms));
        let excess = |(node, total_ms): &(NodeNumber, u64)| {
            let recorded = self.cpu_ms_by_node.iter().find(|(own, _)| own == node).map(|(_, ms)| *ms);
            let recorded_ms = recorded.or((listed_ms == self.cpu_ms).then_some(0))?;
            (*total_ms > recorded_ms).then(|| (*node, total_ms - recorded_ms))
        };
        totals.iter().take(NODES_MAX).filter_map(excess).collect()
    }

    fn add_cpu(&mut self, added: &[(NodeNumber, u64)], nodes_max: usize) {
        for &(node, added_ms) in added {
            self.cpu_ms = self.cpu_ms.saturating_add(added_ms);
            if let Some((_, ms)) = self.cpu_ms_by_node.iter_mut().find(|(own, _)| *own == node) {
                *ms = ms.saturating_add(added_ms);
            } else if self.cpu_ms_by_node.len() < nodes_max {
                self.cpu_ms_by_node.push((node, added_ms));
            }
        }
    }

    /// Adds everything of another record but its CPU time.
    fn add_attempt(&mut self, other: &UsageRecord) {
        self.started_unix_ms = self.started_unix_ms.min(other.started_unix_ms);
        self.ended_unix_ms = self.ended_unix_ms.max(other.ended_unix_ms);
        self.wait_ms = self.wait_ms.saturating_add(other.wait_ms);
        self.run_ms = self.run_ms.saturating_add(other.run_ms);
        self.peak_memory_bytes = self.peak_memory_bytes.max(other.peak_memory_bytes);
        self.migrations = self.migrations.saturating_add(other.migrations);
    }
}

impl Job {
    /// Returns the usage of the last ended attempt of task `index` or, without an index, of all ended attempts of an
    /// array.
    #[must_use]
    pub fn recorded_usage(&self, index: Option<u32>) -> Option<&UsageRecord> {
        match index {
            Some(index) => Some(&self.tasks.get(&index)?.recorded.as_ref()?.usage),
            None => self.array_usage.as_deref(),
        }
    }
}

impl Queue {
    /// Returns the usage of all attempts that have ended, including those of jobs that are no longer stored.
    #[must_use]
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Keeps the name of a node that is leaving the cluster, for reports.
    pub(crate) fn remember_node_name(&mut self, node: NodeId, name: String) {
        if self.format >= StorageFormat::V2 {
            self.ledger.remember_name(node_number(node), name);
        }
    }

    /// Records the usage of a running attempt. It is called just before the attempt ends, which happens only once.
    pub(super) fn record_usage(
        &mut self,
        id: TaskId,
        end: &AttemptEnd,
        usage: AttemptUsage,
        at_unix_ms: u64,
    ) {
        if self.format < StorageFormat::V2 {
            return;
        }
        let has_reservations = self.format >= StorageFormat::V3;
        let Some(job) = self.job_mut(id.job) else { return };
        let (cores, gpus) = if has_reservations { (job.spec.cpus, job.spec.gpu_count()) } else { (0, 0) };
        let (uid, submitted_unix_ms, is_array) = (job.owner.uid, job.at_unix_ms, job.spec.array.is_some());
        let Some(task) = job.tasks.get_mut(&id.index) else { return };
        let TaskState::Running { node, at_unix_ms: claimed_unix_ms, .. } = task.state else { return };
        let (home, started_unix_ms) = (node_number(node), usage.started_unix_ms.unwrap_or(claimed_unix_ms));
        let queued_unix_ms =
            task.recorded.as_ref().map_or(submitted_unix_ms, |last| last.usage.ended_unix_ms);
        let record = UsageRecord {
            started_unix_ms,
            ended_unix_ms: at_unix_ms,
            wait_ms: started_unix_ms.saturating_sub(queued_unix_ms),
            run_ms: match &task.marks.last_suspension {
                Some(last) => last.run_ms.saturating_add(at_unix_ms.saturating_sub(claimed_unix_ms)),
                None => at_unix_ms.saturating_sub(started_unix_ms),
            },
            peak_memory_bytes: usage.peak_memory_bytes,
            migrations: usage.migrations,
            ..UsageRecord::default()
        };
        let totals = Totals {
            attempts: 1,
            failed: u64::from(!end.is_success()),
            wait_ms: record.wait_ms,
            run_ms: record.run_ms,
            cpu_ms: 0,
            peak_memory_bytes: record.peak_memory_bytes,
            migrations: record.migrations.into(),
            reserved: super::ReservedTime {
                core_ms: record.run_ms.saturating_mul(cores.into()),
                gpu_ms: record.run_ms.saturating_mul(gpus.into()),
            },
        };
        if is_array {
            let first = || Box::new(UsageRecord { started_unix_ms, ..UsageRecord::default() });
            job.array_usage.get_or_insert_with(first).add_attempt(&record);
        }
        task.recorded = Some(Box::new(RecordedAttempt {
            attempt: task.attempt,
            home,
            usage: record,
            gain_basis: usage.gain_basis,
        }));
        self.ledger.add(at_unix_ms, uid, home, &totals);
        let mut cpu_ms = usage.guest_cpu_ms;
        cpu_ms.truncate(NODES_MAX);
        cpu_ms.push((home, usage.home_cpu_ms));
        self.add_cpu(id, cpu_ms);
    }

    /// Raises the recorded CPU time of an ended attempt to these totals. Repeating it changes nothing.
    pub(super) fn complete_guest_cpu(
        &mut self,
        id: TaskId,
        attempt: u32,
        home: NodeId,
        totals: &[(NodeNumber, u64)],
    ) -> Result<(), Refused> {
        let job = self.job(id.job).ok_or(Refused::NoSuchJob { job: id.job })?;
        let recorded = job.stored_task(id.index).and_then(|task| task.recorded.as_deref());
        let recorded = recorded.filter(|last| (last.attempt, last.home) == (attempt, node_number(home)));
        let stale = || Refused::Stale { task: id, attempt, state: "recorded with another attempt".into() };
        let added = recorded.ok_or_else(stale)?.usage.unrecorded_cpu_ms(totals);
        self.add_cpu(id, added);
        Ok(())
    }

    /// Adds CPU time to the recorded attempt of a task, to its array and to the ledger.
    fn add_cpu(&mut self, id: TaskId, mut added: Vec<(NodeNumber, u64)>) {
        added.retain(|(_, ms)| *ms > 0);
        added.sort_by_key(|(_, ms)| Reverse(*ms));
        let Some(job) = self.job_mut(id.job) else { return };
        let nodes_max = if job.spec.array.is_some() { NODES_PER_ARRAY_TASK_MAX } else { NODES_PER_JOB_MAX };
        let Some(recorded) = job.tasks.get_mut(&id.index).and_then(|task| task.recorded.as_mut()) else {
            return;
        };
        recorded.usage.add_cpu(&added, nodes_max);
        if let Some(sum) = &mut job.array_usage {
            sum.add_cpu(&added, NODES_PER_JOB_MAX);
        }
        let (uid, at_unix_ms) = (job.owner.uid, recorded.usage.ended_unix_ms);
        for (node, cpu_ms) in added {
            self.ledger.add(at_unix_ms, uid, node, &Totals { cpu_ms, ..Totals::default() });
        }
    }
}

/// Maximum number of nodes whose CPU time is listed with a job. The ledger has all of them.
const NODES_PER_JOB_MAX: usize = 32;

/// The same for one task of an array. It is small, so that a queue full of tasks still fits in a snapshot.
const NODES_PER_ARRAY_TASK_MAX: usize = 4;

#[cfg(test)]
mod tests;
