//! The ideal baseline: one machine with all CPUs of the cluster. Jobs share the fastest CPUs equally and migration is
//! free. Memory, system calls and messages are not modelled.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::workload::Workload;

/// Returns the time at which each job would finish on the ideal machine, in seconds.
#[must_use]
pub fn finish_times_s(workload: &Workload) -> Vec<f64> {
    let mut speeds: Vec<f64> =
        workload.nodes.iter().flat_map(|node| vec![node.speed; node.cores as usize]).collect();
    speeds.sort_by(|a, b| b.total_cmp(a));
    let mut sums = vec![0.0];
    for speed in speeds {
        sums.push(sums[sums.len() - 1] + speed);
    }
    #[expect(clippy::cast_precision_loss, reason = "the count is far below 2^52")]
    let rate = |jobs: usize| sums[jobs.min(sums.len() - 1)] / jobs as f64;
    let mut finishes = vec![0.0; workload.jobs.len()];
    // All jobs get equal service, so they finish in the order of the cumulative service at which they are done.
    let mut running: BinaryHeap<Reverse<(Work, usize)>> = BinaryHeap::new();
    let (mut now_s, mut service_s) = (0.0, 0.0);
    let mut arrivals = workload.jobs.iter().enumerate().peekable();
    loop {
        let arrival = arrivals.peek().map(|(_, job)| job.arrival_s);
        let finish =
            running.peek().map(|Reverse((due, _))| now_s + (due.0 - service_s) / rate(running.len()));
        match (arrival, finish) {
            (None, None) => return finishes,
            (Some(arrival_s), finish) if finish.is_none_or(|finish_s| arrival_s <= finish_s) => {
                if !running.is_empty() {
                    service_s += (arrival_s - now_s) * rate(running.len());
                }
                now_s = arrival_s;
                if let Some((number, job)) = arrivals.next() {
                    running.push(Reverse((Work(service_s + job.work_s), number)));
                }
            }
            (_, Some(finish_s)) => {
                now_s = finish_s;
                if let Some(Reverse((due, number))) = running.pop() {
                    service_s = due.0;
                    finishes[number] = now_s;
                }
            }
            (Some(_), None) => unreachable!("an arrival without a pending finish is handled above"),
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
struct Work(f64);

impl Eq for Work {}

impl PartialOrd for Work {
    fn partial_cmp(&self, other: &Work) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Work {
    fn cmp(&self, other: &Work) -> std::cmp::Ordering {
        self.0.total_cmp(&other.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{JobSpec, NodeSpec};

    #[test]
    fn jobs_share_the_fastest_cpus() {
        let node = |speed| NodeSpec { cores: 1, speed, mem_mib: 1.0 };
        let job = |arrival_s, work_s| JobSpec {
            arrival_s,
            home: 0,
            work_s,
            mem_mib: 1.0,
            calls_per_cpu_s: 0.0,
            peer: None,
        };
        let nodes = vec![node(1.0), node(2.0)];
        let workload = Workload { nodes, jobs: vec![job(0.0, 5.0), job(1.0, 1.5)] };
        // The first job runs alone at speed 2 for 1 s, then both run at 1.5 until the second finishes, then the first
        // at 2.
        assert_eq!(finish_times_s(&workload), [2.75, 2.0]);
    }
}
