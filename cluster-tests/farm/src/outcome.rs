//! The metrics of one simulation run.

use super::workload::Workload;

/// The outcome of one policy on one workload.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// For each job, its response time divided by its run time alone on the fastest CPU.
    pub slowdowns: Vec<f64>,
    /// For each job, whether it has at least [`LONG_S`] of work.
    pub is_long: Vec<bool>,
    /// From the first arrival to the end of the last job, in seconds.
    pub makespan_s: f64,
    /// Number of completed migrations.
    pub migrations: usize,
    /// Number of migrations back to a node that the process had left less than a minute before, unless that
    /// departure was its only one in that minute.
    pub returns: usize,
    /// Number of migrations before the minimum residency time had passed.
    pub early_moves: usize,
    /// Total time that nodes were overcommitted, divided by the number of nodes and the length of the arrival window.
    pub overcommit: f64,
}

impl Outcome {
    /// Computes the outcome from the jobs' finish times.
    #[must_use]
    pub fn new(workload: &Workload, finishes_s: &[f64]) -> Outcome {
        let speed = workload.speed_max();
        let jobs = || workload.jobs.iter().zip(finishes_s);
        let first_s = workload.jobs.first().map_or(0.0, |job| job.arrival_s);
        Outcome {
            slowdowns: jobs().map(|(job, end_s)| (end_s - job.arrival_s) * speed / job.work_s).collect(),
            is_long: workload.jobs.iter().map(|job| job.work_s >= LONG_S).collect(),
            makespan_s: finishes_s.iter().fold(0.0, |last, end_s| end_s.max(last)) - first_s,
            ..Outcome::default()
        }
    }

    /// Returns the slowdowns of the long jobs.
    #[must_use]
    pub fn long_job_slowdowns(&self) -> Vec<f64> {
        let all = self.slowdowns.iter().zip(&self.is_long);
        all.filter(|(_, long)| **long).map(|(slowdown, _)| *slowdown).collect()
    }
}

/// Returns the mean, or 0 for an empty slice.
#[must_use]
pub fn mean(values: &[f64]) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
    let count = values.len() as f64;
    if values.is_empty() { 0.0 } else { values.iter().sum::<f64>() / count }
}

/// Returns the value that the given fraction of `values` does not exceed, or 0 for an empty slice.
#[must_use]
pub fn quantile(values: &[f64], fraction: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "the result is an index into the list"
    )]
    let index = (sorted.len() as f64 * fraction) as usize;
    sorted.get(index.min(sorted.len().saturating_sub(1))).copied().unwrap_or(0.0)
}

/// Minimum work of a long job, in CPU seconds.
pub const LONG_S: f64 = 10.0;
