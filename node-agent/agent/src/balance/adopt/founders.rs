//! Keeps load balancing from creating more families than a series of short tasks needs.

use std::collections::HashMap;

use cluster::membership::node_number;
use machine::mark::RunMark;
use machine::procfs;
use policy::balance::NodeNumber;
use policy::balance::adoption::SHORT_TASK_CPU_S_MAX;
use protocol::control::FAMILY_SLOTS_MAX;
use transport::ProcessId;

use super::run::FamilyState;
use super::warm::job_allows_adoption;
use crate::balance::measure::history::ProfileStore;
use crate::balance::{Balancer, Context};

/// For each program, the start time in clock ticks of its last process that ended after a short time. It shows that a run is a
/// series of short tasks before the run has a watcher.
#[derive(Debug, Default)]
pub(crate) struct ShortRuns(HashMap<String, u64>);

impl ShortRuns {
    pub(crate) fn on_exit(&mut self, program: &str, process: &ProcessId, cpu_s: f64) {
        if self.0.len() >= PROGRAMS_MAX {
            self.0.clear();
        }
        if cpu_s < SHORT_TASK_CPU_S_MAX {
            self.0.insert(program.to_owned(), process.start_ticks);
        }
    }

    /// Returns whether such a process has run since this run began, or the program's profile shows short runs.
    pub(super) fn is_series(
        &self,
        context: &Context<'_>,
        profiles: &ProfileStore,
        mark: RunMark,
        program: &str,
    ) -> bool {
        let earlier_s = profiles.recent_cpu_s(program);
        earlier_s.iter().sum::<f64>() < SHORT_TASK_CPU_S_MAX * earlier_s.len() as f64
            || self
                .0
                .get(program)
                .zip(context.programs.runs.get(mark))
                .is_some_and(|(ticks, run)| *ticks >= run.since_ticks)
    }
}

impl Balancer {
    /// Returns whether a process needs no family of its own at `node`, because those of its run have room for it or soon will.
    pub(crate) fn has_family_for(
        &self,
        context: &Context<'_>,
        process: &ProcessId,
        node: NodeNumber,
    ) -> bool {
        let is_young =
            procfs::process_age(process.start_ticks).is_some_and(|age| age.as_secs() < WAITING_AGE_MAX_S);
        let Some(mark) = context
            .programs
            .run_of(process.pid)
            .filter(|mark| is_young && job_allows_adoption(context, *mark))
        else {
            return false;
        };
        self.has_open_family_for(context, mark, process, node)
            || self.has_founders_under_way(context, mark, process, node) == Some(true)
    }

    fn has_open_family_for(
        &self,
        context: &Context<'_>,
        mark: RunMark,
        process: &ProcessId,
        node: NodeNumber,
    ) -> bool {
        let Some(run) = self.adopter.runs.get(&mark) else { return false };
        let candidate = run.sighting.computing.iter().find(|candidate| candidate.process == *process);
        let mut families = run
            .families
            .values()
            .filter(|warm| node_number(warm.guest) == node && warm.state != FamilyState::Closed);
        candidate.is_some_and(|candidate| self.predict_task(run, candidate, context.now).is_some())
            && families.any(|warm| warm.tasks.len() < FAMILY_SLOTS_MAX.into())
    }

    fn has_founders_under_way(
        &self,
        context: &Context<'_>,
        mark: RunMark,
        process: &ProcessId,
        node: NodeNumber,
    ) -> Option<bool> {
        let program = self
            .program_key_of(process)
            .filter(|program| self.adopter.short_runs.is_series(context, &self.profiles, mark, program))?;
        let reading = context.programs.managed.last_reading(process.pid)?;
        let is_adoptable = reading.process.thread_count == 1
            && reading.process.shmem_bytes == 0
            && reading.process.anon_bytes <= super::PRIVATE_BYTES_MAX;
        let (name, moves) = (context.peers.name_of_number(node), context.moves.progress());
        let founders = self.leaving_since.keys().filter(|other| {
            context.programs.run_of(other.pid) == Some(mark)
                && self.program_key_of(other) == Some(program)
                && (self
                    .negotiations
                    .get(other)
                    .is_some_and(|asking| asking.usage_if_asking_node(node).is_some())
                    || moves.iter().any(|moving| moving.process.pid == other.pid && moving.to == name))
        });
        let cores = self.gossip.table().get(node, context.now)?.load().ok()?.cores();
        Some(is_adoptable && founders.count() as f64 * f64::from(FAMILY_SLOTS_MAX) >= cores)
    }
}

/// The age from which a process that no family has adopted migrates like any other.
const WAITING_AGE_MAX_S: u64 = 10;

const PROGRAMS_MAX: usize = 1024;
