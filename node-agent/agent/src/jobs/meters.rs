//! Collects the usage of this home's attempts that the job's parent cannot see: CPU time at guests, migrations, and the
//! memory of all processes together.
//!
//! The figures go to the queue with the end of the attempt. A guest's last report can arrive later than that, so a meter
//! stays for a while and sends what is missing. A task that ends before its first sample never has a meter.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;

use cluster::State as ClusterState;
use cluster::membership::node_number;
use cluster::queue::{AttemptUsage, Command, GainBasis, TaskId};
use policy::balance::NodeNumber;
use protocol::peer::GuestUsage;
use serde::{Deserialize, Serialize};
use transport::{NodeId, ProcessId};

use super::Jobs;
use crate::programs::ProcessRegistry;
use crate::saved::SavedFile;

/// A task and the number of its attempt.
type AttemptId = (TaskId, u32);

/// The meters of this home's attempts. They are saved in the run directory, so they survive a restart of the agent.
#[derive(Debug)]
pub(super) struct AttemptMeters {
    meters: BTreeMap<AttemptId, Meter>,
    /// The attempt of each family in `meters`, which stays known after the family's processes have exited.
    attempt_by_family: HashMap<ProcessId, AttemptId>,
    file: SavedFile,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Meter {
    peak_memory_bytes: u64,
    migrations: u32,
    cpu_ms_by_guest: BTreeMap<NodeNumber, u64>,
    families: HashMap<ProcessId, MeteredFamily>,
    #[serde(skip)]
    seconds_since_end: u32,
    /// This state is not saved, because a restarted agent has missed samples.
    #[serde(skip)]
    gain_basis: Option<GainBasis>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct MeteredFamily {
    /// The CPU time that has been counted of each stay, by guest and PID of the guest warden. Reports repeat it.
    cpu_ms_by_stay: BTreeMap<(NodeNumber, u32), u64>,
    #[serde(skip)]
    seconds_since_away: u32,
}

impl AttemptMeters {
    pub(super) fn load(path: PathBuf) -> AttemptMeters {
        let (file, meters) = SavedFile::open::<BTreeMap<AttemptId, Meter>>(path);
        let meters = meters.unwrap_or_default();
        let families =
            meters.iter().flat_map(|(id, meter)| meter.families.keys().map(move |family| (*family, *id)));
        let attempt_by_family = families.collect();
        AttemptMeters { meters, attempt_by_family, file }
    }

    /// Returns what has been collected of an attempt so far.
    pub(super) fn usage(&self, task: TaskId, attempt: u32) -> AttemptUsage {
        self.meters.get(&(task, attempt)).map_or_else(AttemptUsage::default, |meter| AttemptUsage {
            guest_cpu_ms: meter.guest_cpu_ms(),
            peak_memory_bytes: meter.peak_memory_bytes,
            migrations: meter.migrations,
            gain_basis: meter.gain_basis.map(Box::new),
            ..AttemptUsage::default()
        })
    }

    /// Raises a meter to the usage at the attempt's suspension, which a reboot has made it forget.
    pub(super) fn continue_from(&mut self, id: AttemptId, earlier: &AttemptUsage) {
        let meter = self.meters.entry(id).or_default();
        meter.peak_memory_bytes = meter.peak_memory_bytes.max(earlier.peak_memory_bytes);
        meter.migrations = meter.migrations.max(earlier.migrations);
        for (guest, earlier_ms) in &earlier.guest_cpu_ms {
            let ms = meter.cpu_ms_by_guest.entry(*guest).or_default();
            *ms = (*ms).max(*earlier_ms);
        }
    }

    fn add_family(&mut self, id: AttemptId, family: ProcessId) {
        self.attempt_by_family.insert(family, id);
        self.meters.entry(id).or_default().families.entry(family).or_default();
    }

    fn add_stay(&mut self, guest: NodeNumber, stay: &GuestUsage) {
        let meter = self.attempt_by_family.get(&stay.family).and_then(|id| self.meters.get_mut(id));
        let Some(Meter { families, cpu_ms_by_guest, .. }) = meter else { return };
        let Some(MeteredFamily { cpu_ms_by_stay: stays, .. }) = families.get_mut(&stay.family) else {
            return;
        };
        if stays.len() >= STAYS_PER_FAMILY_MAX && !stays.contains_key(&(guest, stay.warden)) {
            return;
        }
        let counted_ms = stays.entry((guest, stay.warden)).or_default();
        if stay.cpu_ms > *counted_ms {
            let total_ms = cpu_ms_by_guest.entry(guest).or_default();
            *total_ms = total_ms.saturating_add(stay.cpu_ms - *counted_ms);
            *counted_ms = stay.cpu_ms;
            self.file.mark_changed();
        }
    }

    fn add_memory_sample(&mut self, id: AttemptId, bytes: u64) {
        let meter = self.meters.entry(id).or_default();
        if bytes > meter.peak_memory_bytes {
            meter.peak_memory_bytes = bytes;
            self.file.mark_changed();
        }
    }

    /// Forgets the families that have been back home, or gone, for so long that no guest still reports them.
    fn age_families(&mut self, is_away: impl Fn(&ProcessId) -> bool) {
        for meter in self.meters.values_mut() {
            meter.families.retain(|id, family| {
                family.seconds_since_away = if is_away(id) { 0 } else { family.seconds_since_away + 1 };
                family.seconds_since_away < FAMILY_TTL_S
            });
        }
        let meters = &self.meters;
        self.attempt_by_family
            .retain(|family, id| meters.get(id).is_some_and(|meter| meter.families.contains_key(family)));
    }

    /// Returns the commands that add late CPU time to ended attempts, and drops the meters that are no longer needed.
    fn settle_ended(&mut self, state: &ClusterState, node: NodeId) -> Vec<Command> {
        let (mut commands, count) = (Vec::new(), self.meters.len());
        self.meters.retain(|&(task, attempt), meter| {
            let stored = state.queue.job(task.job).and_then(|job| job.stored_task(task.index));
            if stored.is_some_and(|stored| stored.attempt == attempt && stored.state.node() == Some(node)) {
                return true;
            }
            meter.seconds_since_end += 1;
            let recorded = stored.and_then(|stored| stored.recorded.as_deref());
            let cpu_ms = meter.guest_cpu_ms();
            // Back off, because processes that the task has left running keep adding time.
            if meter.seconds_since_end.is_power_of_two()
                && let Some(recorded) = recorded.filter(|recorded| recorded.attempt == attempt)
                && !recorded.usage.unrecorded_cpu_ms(&cpu_ms).is_empty()
            {
                commands.push(Command::GuestCpu { task, attempt, node, cpu_ms });
            }
            !meter.families.is_empty() && meter.seconds_since_end < ENDED_METER_TTL_S
        });
        if self.meters.len() < count {
            self.file.mark_changed();
        }
        commands
    }
}

impl Meter {
    fn guest_cpu_ms(&self) -> Vec<(NodeNumber, u64)> {
        self.cpu_ms_by_guest.iter().map(|(node, ms)| (*node, *ms)).collect()
    }
}

impl Jobs {
    /// Counts a completed migration of process `pid`, if it belongs to a job. `family` is given unless it came home.
    pub(crate) fn meter_migration(
        &mut self,
        programs: &ProcessRegistry,
        pid: u32,
        family: Option<ProcessId>,
    ) {
        let Some(attempt) = programs.attempt_of(pid).filter(|attempt| !attempt.is_over) else { return };
        let id = (attempt.task, attempt.number);
        let meter = self.meters.meters.entry(id).or_default();
        meter.migrations = meter.migrations.saturating_add(1);
        if let Some(family) = family {
            self.meters.add_family(id, family);
        }
        self.meters.file.mark_changed();
    }

    /// Adds the CPU time that a guest has reported to the attempts that it belongs to.
    pub(crate) fn meter_guest_usage(
        &mut self,
        programs: &ProcessRegistry,
        guest: NodeId,
        stays: &[GuestUsage],
    ) {
        for stay in stays {
            let run = programs.away_usage.run_of(&stay.family);
            if let Some((_, attempt)) = run.and_then(|run| programs.runs.attempt(run))
                && !attempt.is_over
            {
                self.meters.add_family((attempt.task, attempt.number), stay.family);
            }
            self.meters.add_stay(node_number(guest), stay);
        }
    }

    /// Takes the latest samples, reports late CPU time and saves the meters. Called once a second.
    pub(super) fn update_meters(&mut self, programs: &ProcessRegistry, state: &ClusterState) {
        for usage in self.usage.tasks.iter().filter(|usage| !usage.is_over) {
            self.meters.add_memory_sample((usage.task, usage.attempt), usage.memory_bytes.unwrap_or(0));
        }
        for (mark, run_meter) in programs.observed_runs.meters() {
            let attempt = programs.runs.get(mark).and_then(|run| run.attempt.as_ref());
            let attempt = attempt.filter(|attempt| {
                state.queue.job(attempt.task.job).is_some_and(|job| job.spec.array.is_none())
            });
            if let Some(meter) =
                attempt.and_then(|attempt| self.meters.meters.get_mut(&(attempt.task, attempt.number)))
            {
                meter.gain_basis = Some(run_meter.basis());
            }
        }
        self.meters.age_families(|family| programs.families.by_first_process(family).is_some());
        // In a state that is out of date, a running attempt would look ended.
        if self.is_cluster_state_current() {
            for command in self.meters.settle_ended(state, self.me.id) {
                let raft = self.raft.clone();
                tokio::spawn(async move {
                    if let Err(error) = jobs::propose(&raft, command).await {
                        tracing::debug!(%error, "cannot add late CPU time to an attempt");
                    }
                });
            }
        }
        self.meters.file.save_if_changed(&self.meters.meters);
    }

    /// Saves the meters before the agent exits.
    pub(crate) async fn flush_meters(&mut self) {
        self.meters.file.flush(&self.meters.meters).await;
    }
}

/// How long the meter of an ended attempt waits for the last reports of guests, in seconds. It is a power of two, so
/// that the meter is checked once more before it is dropped.
const ENDED_METER_TTL_S: u32 = 32;

/// How long the stays of a family that is no longer away are remembered, in seconds.
const FAMILY_TTL_S: u32 = 600;

/// Maximum number of stays at guests whose CPU time is counted for one family.
const STAYS_PER_FAMILY_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stay_is_counted_once_across_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let (task, guest) = (TaskId { job: 7, index: 0 }, NodeNumber(2));
        let family = ProcessId { home: NodeId([1; 32]), pid: 40, start_ticks: 1 };
        let stay = |warden, cpu_ms| GuestUsage { family, warden, cpu_ms, memory_bytes: None };
        let mut meters = AttemptMeters::load(dir.path().join("usage"));
        meters.add_family((task, 0), family);
        for report in [stay(8, 100), stay(8, 300), stay(8, 200), stay(9, 50)] {
            meters.add_stay(guest, &report);
        }
        meters.file.flush(&meters.meters).await;

        let mut meters = AttemptMeters::load(dir.path().join("usage"));
        meters.add_stay(guest, &stay(8, 300));
        meters.add_stay(guest, &stay(9, 70));
        assert_eq!(meters.usage(task, 0).guest_cpu_ms, [(guest, 370)]);
        assert_eq!(meters.usage(task, 1), AttemptUsage::default());
    }
}
