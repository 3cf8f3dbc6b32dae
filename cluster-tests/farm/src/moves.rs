//! Migration of a simulated job: pre-copy while it runs, freeze, and resume on the target.

use policy::balance::Cause;

use super::machine::Stage;
use super::world::{Event, World, node_number};

impl World<'_> {
    /// Starts copying a job to a node that has reserved capacity for it.
    pub(super) fn start_move(&mut self, job: usize, to: usize, cause: Cause) {
        self.jobs[job].cause = cause;
        let mem_mib = self.workload.jobs[job].mem_mib;
        let (from, now) = (self.jobs[job].node, self.now());
        let key = (node_number(from), job as u64);
        assert!(
            self.machines[to].reservations.mark_transfer_started(key, now),
            "the reservation that was just made must still be valid"
        );
        self.account(to);
        self.machines[to].incoming_mib += mem_mib;
        self.reschedule(to);
        self.machines[from].outgoing_moves += 1;
        self.jobs[job].stage = Stage::Copying(to);
        let copied_s = self.now_s + PRE_COPY_FACTOR * mem_mib / BANDWIDTH_MIB_S;
        self.schedule(copied_s, Event::Freeze { job });
    }

    pub(super) fn freeze(&mut self, job: usize) {
        // If the job has finished in the meantime, its transfer is already cancelled.
        let Stage::Copying(to) = self.jobs[job].stage else { return };
        self.remove_from_node(job);
        self.jobs[job].stage = Stage::Frozen(to);
        let frozen_s = FREEZE_S + FROZEN_FRACTION * self.workload.jobs[job].mem_mib / BANDWIDTH_MIB_S;
        self.schedule(self.now_s + frozen_s, Event::Resume { job });
    }

    pub(super) fn resume_on_target(&mut self, job: usize) {
        let Stage::Frozen(to) = self.jobs[job].stage else {
            unreachable!("only a frozen job can resume on a target")
        };
        let from = self.jobs[job].node;
        self.finish_transfer(job, from, to);
        self.count_move(job, from, to);
        let now = self.now();
        self.jobs[job].journey.record_migration(node_number(from), now);
        self.jobs[job].moved_s = Some(self.now_s);
        self.add_to_node(job, to);
    }

    pub(super) fn finish_transfer(&mut self, job: usize, from: usize, to: usize) {
        self.account(to);
        let target = &mut self.machines[to];
        target.incoming_mib = (target.incoming_mib - self.workload.jobs[job].mem_mib).max(0.0);
        target.reservations.release((node_number(from), job as u64));
        self.machines[from].outgoing_moves -= 1;
    }

    fn count_move(&mut self, job: usize, from: usize, to: usize) {
        self.migrations += 1;
        let now_s = self.now_s;
        let recent = self.departures[job].iter().filter(|(_, at_s)| now_s - at_s < NO_RETURN_S);
        let recently_left: Vec<usize> = recent.map(|(node, _)| *node).collect();
        self.departures[job].push((from, now_s));
        // A job evicted to free memory may go to any node at any time, so it counts as neither a return nor an early
        // move.
        if self.jobs[job].cause != Cause::Benefit {
            return;
        }
        self.returns += usize::from(recently_left.len() > 1 && recently_left.contains(&to));
        let is_early = self.jobs[job].moved_s.is_some_and(|moved_s| now_s - moved_s < RESIDENCY_S);
        self.early_moves += usize::from(is_early);
    }
}

/// Throughput of a move over 10 Gbit/s, in MiB/s.
const BANDWIDTH_MIB_S: f64 = 1000.0;

/// Bytes that pre-copy sends per byte of memory.
const PRE_COPY_FACTOR: f64 = 1.15;

/// Fixed part of a freeze, in seconds.
const FREEZE_S: f64 = 0.05;

/// Fraction of the memory that is sent while the job is frozen.
pub(super) const FROZEN_FRACTION: f64 = 0.1;

/// Returning to a previous node within this many seconds counts as too early.
const NO_RETURN_S: f64 = 60.0;

/// Migrating again within this many seconds counts as too early.
const RESIDENCY_S: f64 = 5.0;
