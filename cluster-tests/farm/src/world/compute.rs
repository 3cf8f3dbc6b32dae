//! Accounts for the progress that the jobs on a node make between two events.

use policy::balance::MessagePeer;

use super::super::machine::Stage;
use super::{Event, WORK_EPSILON_S, World, node_number};

impl<'a> World<'a> {
    pub(super) fn finish(&mut self, node: usize) {
        self.account(node);
        let done = |job: &usize| self.jobs[*job].remaining_s <= WORK_EPSILON_S;
        let ended: Vec<usize> = self.machines[node].jobs.iter().copied().filter(done).collect();
        for job in ended {
            if let Stage::Copying(to) = self.jobs[job].stage {
                self.finish_transfer(job, node, to);
                self.reschedule(to);
            }
            self.remove_from_node(job);
            self.jobs[job].stage = Stage::Done;
            self.jobs[job].finished_s = self.now_s;
            self.unfinished -= 1;
            self.update_peers(job);
        }
        self.reschedule(node);
    }

    /// Updates the peer locations and slowdowns of a job and its peer after the job arrives or finishes.
    pub(super) fn update_peers(&mut self, job: usize) {
        let runs = |stage| matches!(stage, Stage::Running | Stage::Copying(_) | Stage::Frozen(_));
        if let Some((peer, messages_per_cpu_s)) = self.workload.jobs[job].peer {
            for (one, other) in [(job, peer), (peer, job)] {
                let node = node_number(self.jobs[other].node);
                let seen = runs(self.jobs[other].stage).then_some(MessagePeer { node, messages_per_cpu_s });
                self.jobs[one].peers = seen.into_iter().collect();
            }
            if runs(self.jobs[peer].stage) {
                let node = self.jobs[peer].node;
                self.account(node);
                self.jobs[peer].slowdown = self.slowdown(peer);
                self.reschedule(node);
            }
        }
        self.jobs[job].slowdown = self.slowdown(job);
    }

    pub(super) fn slowdown(&self, job: usize) -> f64 {
        self.ties(job).network_slowdown_at(node_number(self.jobs[job].node), &self.distance)
    }

    /// Credits the jobs on a node with the CPU time that they received since the last call.
    pub(crate) fn account(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        let elapsed_s = self.now_s - machine.accounted_s;
        if elapsed_s <= 0.0 {
            return;
        }
        machine.accounted_s = self.now_s;
        if machine.overcommitted() {
            machine.overcommit_s += elapsed_s;
        }
        let progress_s = machine.rate() * elapsed_s;
        for job in &machine.jobs {
            let job = &mut self.jobs[*job];
            let progress_s = progress_s / job.slowdown;
            job.remaining_s -= progress_s;
            job.age_s += progress_s;
        }
    }

    pub(crate) fn reschedule(&mut self, node: usize) {
        let machine = &mut self.machines[node];
        machine.version += 1;
        let version = machine.version;
        let rate = machine.rate();
        let left_s = |job: &usize| self.jobs[*job].remaining_s * self.jobs[*job].slowdown / rate;
        let first_s = machine.jobs.iter().map(left_s).fold(f64::INFINITY, f64::min);
        if first_s.is_finite() {
            self.schedule(self.now_s + first_s.max(0.0), Event::Finish { node, version });
        }
    }
}
