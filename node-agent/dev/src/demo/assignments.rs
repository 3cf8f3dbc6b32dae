//! The ranges that were given to the workers, and the output that each worker must therefore write.
//!
//! The expected output comes from a sieve, so it shares neither code nor method with the workers.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::Summary;

/// The ranges of numbers that the demo's worker processes search for primes, and the output expected of them.
#[derive(Debug, Default)]
pub(super) struct WorkAssignments {
    /// Every number below this one has been assigned to a worker to test whether it is prime.
    first_unassigned: u64,
    workers: BTreeMap<u32, Worker>,
    result_count: u64,
    worker_total_lines: Vec<String>,
}

#[derive(Debug, Default)]
struct Worker {
    assigned_range_count: u64,
    primes: usize,
    largest_prime: u64,
    gets_no_more_ranges: bool,
    /// Lines that this worker has yet to write to the workers' shared standard output, in order.
    expected_lines: VecDeque<String>,
}

/// One range of numbers that a worker of the demo searches for primes.
#[derive(Debug)]
pub(super) struct PrimeSearch {
    /// The line that assigns the range to the worker, with its newline.
    pub(super) request_line: String,
    /// The reply that the worker must send, without its newline.
    pub(super) expected_reply: String,
}

impl WorkAssignments {
    /// Assigns the next range of numbers to the worker with this PID, which searches it for primes.
    pub(super) fn assign_range(&mut self, pid: u32, is_long: bool) -> PrimeSearch {
        let (count, mark) =
            if is_long { (NUMBERS_PER_LONG_SEARCH, " long") } else { (NUMBERS_PER_SEARCH, "") };
        let (from, to) = (self.first_unassigned, self.first_unassigned + count - 1);
        self.first_unassigned = to + 1;
        let primes = sieve(from..self.first_unassigned);
        let expected = format!("worker {pid}: {} primes from {from} to {to}", primes.len());
        let worker = self.workers.entry(pid).or_default();
        worker.assigned_range_count += 1;
        worker.primes += primes.len();
        worker.largest_prime = primes.last().copied().unwrap_or(worker.largest_prime);
        worker.expected_lines.push_back(expected.clone());
        PrimeSearch { request_line: format!("{from} {to}{mark}\n"), expected_reply: expected }
    }

    /// Records that a worker gets no more ranges of numbers, so that it must write its totals after its last result.
    pub(super) fn stop_assigning(&mut self, pid: u32) {
        let worker = self.workers.entry(pid).or_default();
        let Worker { assigned_range_count: ranges, primes, largest_prime: largest, .. } = *worker;
        worker.gets_no_more_ranges = true;
        let totals = format!("worker {pid}: {primes} primes in {ranges} ranges, the largest is {largest}");
        worker.expected_lines.push_back(totals);
    }

    /// Checks a line from the workers' shared standard output. Returns false unless it is the next line of some worker.
    pub(super) fn check_output_line(&mut self, line: &str) -> bool {
        let is_next = |worker: &&mut Worker| worker.expected_lines.front().is_some_and(|next| next == line);
        let Some(worker) = self.workers.values_mut().find(is_next) else { return false };
        worker.expected_lines.pop_front();
        if worker.gets_no_more_ranges && worker.expected_lines.is_empty() {
            self.worker_total_lines.push(line.to_owned());
        } else {
            self.result_count += 1;
        }
        true
    }

    /// Returns whether a process is one of the demo's workers.
    pub(super) fn has_worker(&self, pid: u32) -> bool {
        self.workers.contains_key(&pid)
    }

    /// Returns the number of results (one line per searched range) that the workers have written to standard output.
    pub(super) fn result_count(&self) -> u64 {
        self.result_count
    }

    /// Returns the number of workers whose output is complete.
    pub(super) fn finished_worker_count(&self) -> usize {
        self.worker_total_lines.len()
    }

    /// Returns the demo's summary, once all workers have finished. `moves` is the number of completed migrations.
    pub(super) fn into_summary(mut self, moves: u32, lost_node: Option<String>) -> Summary {
        self.worker_total_lines.sort();
        let primes = self.workers.values().map(|worker| worker.primes).sum();
        let searched_below = self.first_unassigned;
        Summary {
            output: self.worker_total_lines,
            primes,
            searched_below,
            results: self.result_count,
            moves,
            lost_node,
        }
    }
}

/// Returns the primes in a range, using the sieve of Eratosthenes.
fn sieve(range: Range<u64>) -> Vec<u64> {
    let mut is_prime: Vec<bool> = range.clone().map(|number| number >= 2).collect();
    for factor in 2..=range.end.isqrt() {
        let first_multiple = range.start.next_multiple_of(factor).max(factor * factor);
        let [offset, step] =
            [first_multiple - range.start, factor].map(|n| usize::try_from(n).expect("usize has 64 bits"));
        is_prime.iter_mut().skip(offset).step_by(step).for_each(|is_prime| *is_prime = false);
    }
    range.zip(is_prime).filter_map(|(number, is_prime)| is_prime.then_some(number)).collect()
}

/// Size of each range of numbers that a worker searches for primes. A range takes tens of milliseconds of CPU time, so
/// a worker makes too few system calls for the balancer to keep it at home, and still stops promptly.
const NUMBERS_PER_SEARCH: u64 = 10_000;

/// Size of the range during which a node loses its power.
const NUMBERS_PER_LONG_SEARCH: u64 = 20 * NUMBERS_PER_SEARCH;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sieve_gives_the_known_values() {
        assert_eq!(sieve(0..30), [2, 3, 5, 7, 11, 13, 17, 19, 23, 29]);
        let ranges = (0..100).map(|index| index * 10_000..(index + 1) * 10_000);
        let primes: Vec<u64> = ranges.flat_map(sieve).collect();
        assert_eq!((primes.len(), primes.last()), (78_498, Some(&999_983)));
    }

    #[test]
    fn only_the_next_line_of_a_worker_is_accepted() {
        let mut assignments = WorkAssignments::default();
        let (first, second) = (
            assignments.assign_range(7, false).expected_reply,
            assignments.assign_range(7, false).expected_reply,
        );
        assert_eq!(first, "worker 7: 1229 primes from 0 to 9999");
        assert!(!assignments.check_output_line(&second), "a lost line should be rejected");
        assert!(
            !assignments.check_output_line(&first.replace("1229", "1228")),
            "a wrong line should be rejected"
        );
        assert!(assignments.check_output_line(&first));
        assert!(!assignments.check_output_line(&first), "a repeated line should be rejected");
        assignments.stop_assigning(7);
        assert!(assignments.check_output_line(&second));
        assert_eq!(assignments.finished_worker_count(), 0);

        let totals = "worker 7: 2262 primes in 2 ranges, the largest is 19997";
        assert!(assignments.check_output_line(totals));
        let output = vec![totals.to_owned()];
        assert_eq!(
            assignments.into_summary(1, None),
            Summary { output, primes: 2262, searched_below: 20_000, results: 2, moves: 1, lost_node: None }
        );
    }
}
