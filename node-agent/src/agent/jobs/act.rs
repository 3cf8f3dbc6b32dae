//! Where jobs meet the rest of the agent.

use cluster::queue::TaskId;
use machine::proc::{self, Memory};
use tui::model::EventLevel;

use super::{Context, Jobs, Tended};
use crate::agent::log::About;
use crate::agent::programs::runs::Attempt;
use crate::agent::protocol::NodeSample;
use crate::agent::{Agent, Event};

impl Agent {
    /// Asks about jobs, with what the other parts know.
    pub(in crate::agent) fn ask_jobs<T>(&mut self, ask: impl FnOnce(&mut Jobs, &Context<'_>) -> T) -> T {
        // Of its own disk it knows more than it has last reported.
        let sample = NodeSample { disk_fails: self.disk_fails(), ..self.reporter.report.sample };
        ask(&mut self.jobs, &Context { peers: &self.peers, programs: &self.programs, sample })
    }

    /// Whether no job could begin here for the disk's sake: it has refused records, or the log of a server, which then hears
    /// of no new job.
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

    /// Sums up what the tasks of this home use, and ends those that exceed their memory limit.
    pub(in crate::agent) fn account_jobs(&mut self) {
        let (state, balances) = (self.jobs.agreed(), self.balancer.takes_part());
        self.jobs.usage.update(&self.programs, &self.peers, &state, balances);
        for (pid, text) in self.jobs.enforce_memory_limits(&self.programs, &self.peers, &state) {
            self.note(EventLevel::Warning, About::process(&self.node.me.name.clone(), pid), text);
        }
    }

    /// Measures what a job's process shares with others before it leaves home. The migration turns those pages into copies,
    /// which must not count against the job.
    pub(in crate::agent) fn measure_copies(&self, pid: u32) {
        if self.programs.attempt_of(pid).is_none() {
            return;
        }
        let group = self.programs.inspector.groups().into_iter().find(|group| group.contains(&pid));
        let events = self.events.clone();
        tokio::task::spawn_blocking(move || {
            let copied = |pid| {
                // Shared memory stays shared.
                let shmem_bytes = proc::process(pid)?.shmem_bytes;
                Some((pid, Memory::of(pid)?.shared_bytes.saturating_sub(shmem_bytes)))
            };
            let copies = group.unwrap_or_else(|| vec![pid]).into_iter().filter_map(copied).collect();
            // The agent may have ended.
            let _ = events.blocking_send(Event::Copies(copies));
        });
    }
}
