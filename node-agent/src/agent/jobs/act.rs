//! Connects the job manager to the rest of the agent.

use cluster::queue::TaskId;
use tui::model::EventLevel;

use super::{Context, Jobs, Tended};
use crate::agent::Agent;
use crate::agent::log::About;
use crate::agent::programs::runs::Attempt;
use crate::agent::protocol::NodeSample;

impl Agent {
    /// Calls `operation` with the job manager and a view of the agent's current state.
    pub(in crate::agent) fn ask_jobs<T>(&mut self, ask: impl FnOnce(&mut Jobs, &Context<'_>) -> T) -> T {
        // Use the current disk state, which may be newer than the last report.
        let sample = NodeSample { disk_fails: self.disk_fails(), ..self.reporter.report.sample };
        ask(&mut self.jobs, &Context { peers: &self.peers, programs: &self.programs, sample })
    }

    /// Returns whether disk errors keep jobs from starting here: writing a task record has failed, or writing the Raft
    /// log has, in which case this server learns of no new jobs.
    pub(in crate::agent) fn disk_fails(&self) -> bool {
        self.jobs.disk_fails() || self.consensus.part.trouble().is_some()
    }

    pub(in crate::agent) fn on_job_tended(&mut self, task: TaskId, number: u32, mut tended: Tended) {
        let leftovers = tended.leftovers.take();
        let began = self.ask_jobs(|jobs, context| jobs.on_tended(context, task, tended));
        let is_over = leftovers.is_some();
        let (Some(started), Some(job)) =
            (leftovers.or(began), self.jobs.agreed().queue.job(task.job).cloned())
        else {
            return;
        };
        let (is_new, label) = (self.programs.attempt_of(started.pid).is_none(), job.label(task.index));
        if is_new && !is_over {
            let text = format!("job {label} runs as {}", started.pid);
            self.note(EventLevel::Info, About::process(&self.node.me.name.clone(), started.pid), text);
        }
        let attempt = Attempt { task, number, label, subreaper: started.subreaper, is_over };
        self.programs.start_job_run(&started, job.owner.uid, attempt);
    }

    /// Sums the resource usage of this home's tasks, and kills those that exceed their memory limit.
    pub(in crate::agent) fn account_jobs(&mut self) {
        let (state, balances) = (self.jobs.agreed(), self.balancer.takes_part());
        self.jobs.usage.update(&self.programs, &self.peers, &state, balances);
        for (pid, text) in self.jobs.enforce_memory_limits(&self.programs, &state) {
            self.note(EventLevel::Warning, About::process(&self.node.me.name.clone(), pid), text);
        }
    }
}
