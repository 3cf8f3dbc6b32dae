//! Inspects the managed processes that are at home, to find what prevents their migration and which processes they
//! share memory with.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use itertools::Itertools;
use machine::procfs::{self, Process, ProcessMemory};
use machine::reason::{Reason, ReasonCode};
use migration::leave::obstacles;
use migration::leave::sharers::{self, HOME_SHARED_PAGES_MAX, WritableSharedMemory};
use migration::travel::layout::{self, InspectedAt};
use migration::travel::pages::PAGE;
use transport::text::Text;

use super::background::BackgroundMeasurement;

/// Inspects the processes at home in the background for obstacles to migration and for shared memory, and keeps the
/// latest results.
#[derive(Debug, Default)]
pub(crate) struct ProcessInspector {
    pending_by_uid: HashMap<u32, BackgroundMeasurement<ProcessInspection>>,
    inspections: HashMap<u32, ProcessInspection>,
    /// For each PID, why the home warden refused its last migration. The warden checks more than an inspection does.
    refusals: HashMap<u32, MigrationRefusal>,
    /// Processes that may have started or stopped sharing memory since their last inspection.
    pids_with_stale_memory_sharing: HashSet<u32>,
    /// The parent of each process that was at home at the last tick.
    parents: HashMap<u32, u32>,
}

#[derive(Debug)]
struct ProcessInspection {
    /// Snapshot of the process from the start of this search for migration obstacles.
    process: Process,
    inspected_at: Instant,
    obstacle: Option<Reason>,
    shared_memory: WritableSharedMemory,
    memory: ProcessMemory,
    is_outdated: bool,
}

#[derive(Debug)]
struct MigrationRefusal {
    process: Process,
    at: Instant,
    reason: Reason,
}

impl ProcessInspector {
    /// Collects finished inspections and starts those that are due. `at_home` holds every managed process that runs at
    /// home.
    pub(crate) fn tick(&mut self, at_home: &HashMap<u32, &Process>) {
        let finished = self.pending_by_uid.values_mut().flat_map(BackgroundMeasurement::take_results);
        for mut inspection in finished {
            // A deputy frees its pages gradually, so those that shared them are inspected until their share has settled.
            let (pid, shared_bytes) = (inspection.process.pid, inspection.memory.shared_bytes);
            let earlier_bytes = self.inspections.get(&pid).map_or(0, |earlier| earlier.memory.shared_bytes);
            inspection.is_outdated = inspection.process.non_file_bytes() >= SHARED_BYTES_MIN
                && shared_bytes.min(shared_bytes.abs_diff(earlier_bytes)) >= UNSETTLED_BYTES_MIN;
            self.inspections.insert(pid, inspection);
        }
        let is_same = |known: &Process| {
            let now = at_home.get(&known.pid);
            now.is_some_and(|now| (now.start_ticks, &now.comm) == (known.start_ticks, &known.comm))
        };
        let gone = self.inspections.extract_if(|_, inspection| !is_same(&inspection.process));
        let gone = gone.filter(|(_, inspection)| inspection.memory.shared_bytes >= SHARED_BYTES_MIN);
        let users: HashSet<u32> = gone.map(|(_, inspection)| inspection.process.uids[0]).collect();
        // When a process exits, the remaining processes' proportional share of its shared pages grows.
        for ProcessInspection { process, memory, is_outdated, .. } in self.inspections.values_mut() {
            *is_outdated |= users.contains(&process.uids[0]) && memory.shared_bytes >= SHARED_BYTES_MIN;
        }
        self.refusals.retain(|_, refusal| is_same(&refusal.process) && refusal.at.elapsed() < REFUSAL_TTL);

        // A forked child has not touched the shared pages yet, but its parent has.
        let has_shmem = |pid: u32| at_home.get(&pid).is_some_and(|process| process.shmem_bytes > 0);
        // Nor has a process that has just come home, until its current task ends.
        let has_returned = |process: &Process| {
            let is_new = !self.parents.contains_key(&process.pid);
            is_new && is_old_enough(process) || self.pids_with_stale_memory_sharing.contains(&process.pid)
        };
        let is_sharing_unknown = |process: &Process| match self.inspections.get(&process.pid) {
            None => has_shmem(process.pid) || has_shmem(process.parent) || has_returned(process),
            Some(inspection) => shmem_class(process) != shmem_class(&inspection.process),
        };
        let unknown = at_home.values().filter(|process| is_sharing_unknown(process));
        self.pids_with_stale_memory_sharing = unknown.map(|process| process.pid).collect();
        self.parents = at_home.values().map(|process| (process.pid, process.parent)).collect();

        let due = at_home.values().copied().filter(|process| self.needs_inspection(process));
        let due = due.into_group_map_by(|process| process.uids[0]);
        self.pending_by_uid
            .retain(|uid, background| due.contains_key(uid) || !background.may_start(CPU_BUDGET_DIVISOR));
        for (uid, mut batch) in due {
            let is_urgent = |process: &Process| self.pids_with_stale_memory_sharing.contains(&process.pid);
            batch.sort_by_key(|process| {
                (!is_urgent(process), self.inspections.get(&process.pid).map(|known| known.inspected_at))
            });
            let background = self.pending_by_uid.entry(uid).or_default();
            let divisor = if is_urgent(batch[0]) { URGENT_CPU_BUDGET_DIVISOR } else { CPU_BUDGET_DIVISOR };
            if background.may_start(divisor) {
                background
                    .start(batch.into_iter().take(INSPECTIONS_PER_BATCH_MAX).cloned().collect(), inspect);
            }
        }
    }

    /// Records that a migration was refused because of a property of the process itself.
    pub(crate) fn record_migration_refusal(&mut self, process: Process, reason: Reason) {
        self.refusals.insert(process.pid, MigrationRefusal { process, at: Instant::now(), reason });
    }

    /// Returns why a process cannot leave home, if that is known. `is_home_warden` identifies the tracers that do not
    /// prevent a migration.
    pub(crate) fn obstacle(&self, pid: u32, is_home_warden: impl Fn(u32) -> bool) -> Option<Reason> {
        let inspection = self.inspections.get(&pid);
        // Reread the tracer: a home warden stays attached for a moment after its process has come home.
        if inspection.is_some_and(|inspection| inspection.process.tracer != 0)
            && let Some(Process { tracer, .. }) = procfs::process(pid)
            && tracer != 0
            && !is_home_warden(tracer)
        {
            return Some(ReasonCode::Traced.because(format!("it is traced by process {tracer}")));
        }
        let inspected = inspection.and_then(|inspection| inspection.obstacle.clone());
        inspected.or_else(|| Some(self.refusals.get(&pid)?.reason.clone()))
    }

    /// Returns whether it is known which processes share memory with this one, and how much. That includes its parent,
    /// which may have just created a pool.
    pub(crate) fn is_memory_sharing_known(&self, pid: u32) -> bool {
        let is_known = |pid: &u32| !self.pids_with_stale_memory_sharing.contains(pid);
        is_known(&pid) && self.parents.get(&pid).is_none_or(is_known)
    }

    /// Returns by how much [`Process::non_file_bytes`] exceeds a process's proportional set size (PSS), once it has
    /// been inspected.
    pub(crate) fn bytes_above_pss(&self, pid: u32) -> Option<u64> {
        let ProcessInspection { process, memory, .. } = self.inspections.get(&pid)?;
        Some(process.non_file_bytes().saturating_sub(memory.proportional_bytes))
    }

    /// Iterates over the inspected processes that map writable shared memory.
    pub(crate) fn shared_memories(&self) -> impl Iterator<Item = (u32, &WritableSharedMemory)> {
        let all = self.inspections.iter().map(|(pid, inspection)| (*pid, &inspection.shared_memory));
        all.filter(|(_, memory)| !memory.object_ids.is_empty())
    }

    /// Returns the groups of two or more processes that share memory, each with its oldest process first.
    pub(crate) fn memory_sharing_groups(&self) -> Vec<Vec<u32>> {
        let sharing =
            self.inspections.values().filter(|inspection| !inspection.shared_memory.object_ids.is_empty());
        let by_age: BTreeMap<_, _> =
            sharing.map(|entry| ((entry.process.start_ticks, entry.process.pid), entry)).collect();
        // Processes of different users never migrate together.
        let keyed = by_age.into_values().map(|inspection| {
            let Process { pid, uids, .. } = &inspection.process;
            (*pid, inspection.shared_memory.object_ids.iter().map(|id| (uids[0], *id)).collect())
        });
        connected_components(&keyed.collect::<Vec<_>>())
    }

    fn needs_inspection(&self, process: &Process) -> bool {
        match self.inspections.get(&process.pid) {
            _ if self.pids_with_stale_memory_sharing.contains(&process.pid) => true,
            None => is_old_enough(process),
            Some(inspection) if inspection.is_outdated || inspection.process.tracer != process.tracer => true,
            Some(inspection) => {
                let age = inspection.inspected_at.elapsed();
                age >= REINSPECTION_INTERVAL
                    && (inspection.obstacle.is_some() || inspection.process != *process)
                    || age >= IDLE_SHARER_INTERVAL && inspection.memory.shared_bytes >= SHARED_BYTES_MIN
            }
        }
    }
}

fn is_old_enough(process: &Process) -> bool {
    procfs::process_age(process.start_ticks).is_some_and(|age| age >= FIRST_INSPECTION_AGE)
}

/// Returns whether a process has touched any shared memory, and whether more than may stay at home.
fn shmem_class(process: &Process) -> (bool, bool) {
    (process.shmem_bytes > 0, process.shmem_bytes > HOME_SHARED_PAGES_MAX * PAGE)
}

fn inspect(process: Process) -> ProcessInspection {
    let pid = process.pid;
    // `obstacles::find` would compare the process with every other one of the node.
    let first_obstacle = || obstacles::find_while_frozen(pid).ok()?.into_iter().next();
    let unsupported_mapping = || layout::read(pid, &InspectedAt::Home).ok()?.1.into_iter().next();
    // `ProcessInspector::obstacle` reports a tracer, for as long as it is attached.
    let obstacle = if process.tracer == 0 { first_obstacle().or_else(unsupported_mapping) } else { None };
    ProcessInspection {
        process,
        inspected_at: Instant::now(),
        obstacle: obstacle.map(|obstacle| obstacle.map(|text| Text::from(text).into())),
        shared_memory: sharers::writable_shared_memory(pid).unwrap_or_default(),
        memory: ProcessMemory::measure(pid).unwrap_or_default(),
        is_outdated: false,
    }
}

/// Groups the processes that are connected through common keys, keeping their order. Groups of one are omitted.
pub(crate) fn connected_components(processes: &[(u32, Vec<(u32, u64)>)]) -> Vec<Vec<u32>> {
    let mut parents: Vec<usize> = (0..processes.len()).collect();
    let root_of = |parents: &[usize], mut index: usize| {
        while parents[index] != index {
            index = parents[index];
        }
        index
    };
    let mut first_with = HashMap::new();
    for (index, (_, keys)) in processes.iter().enumerate() {
        for key in keys {
            let (one, other) =
                (root_of(&parents, *first_with.entry(key).or_insert(index)), root_of(&parents, index));
            parents[one.max(other)] = one.min(other);
        }
    }
    let mut groups: BTreeMap<usize, Vec<u32>> = BTreeMap::new();
    for (index, (pid, _)) in processes.iter().enumerate() {
        groups.entry(root_of(&parents, index)).or_default().push(*pid);
    }
    groups.into_values().filter(|group| group.len() > 1).collect()
}

/// Age at which a process is first inspected for obstacles to migration. Most processes exit sooner.
const FIRST_INSPECTION_AGE: Duration = Duration::from_secs(1);

const REINSPECTION_INTERVAL: Duration = Duration::from_secs(5);

/// An idle process's share of its pages grows whenever another process overwrites or frees its own.
const IDLE_SHARER_INTERVAL: Duration = Duration::from_secs(15);

/// How long a home warden's reason for refusing to migrate a process is remembered: as long as the balancer skips that
/// process.
const REFUSAL_TTL: Duration = Duration::from_secs(300);

/// Amounts of shared memory below this are negligible in memory totals.
const SHARED_BYTES_MIN: u64 = 4 << 20;

/// A change of a large process's shared memory by this much may still be in progress.
const UNSETTLED_BYTES_MIN: u64 = 128 << 10;

const INSPECTIONS_PER_BATCH_MAX: usize = 64;

/// Limits the inspections of one user's processes for migration obstacles to 1/N of a core's time.
const CPU_BUDGET_DIVISOR: u32 = 100;

/// Limits the inspections of one user's processes to 1/N of a core's time while the load balancer is waiting for their
/// results.
const URGENT_CPU_BUDGET_DIVISOR: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn sharing_is_unknown_for_a_process_that_has_returned_and_for_its_children() {
        let own = Process { shmem_bytes: 0, ..procfs::process(std::process::id()).unwrap() };
        let returned = Process { pid: 7, start_ticks: 0, ..own.clone() };
        let child = Process { parent: 7, ..own };
        let mut inspector = ProcessInspector::default();
        inspector.inspections.insert(child.pid, inspect(child.clone()));
        inspector.tick(&HashMap::from([(child.pid, &child)]));
        assert!(inspector.is_memory_sharing_known(child.pid));
        inspector.tick(&HashMap::from([(child.pid, &child), (7, &returned)]));
        assert!(!inspector.is_memory_sharing_known(7) && !inspector.is_memory_sharing_known(child.pid));
    }

    #[test]
    fn an_idle_process_is_inspected_again_only_if_it_shares_memory() {
        let process = procfs::process(std::process::id()).unwrap();
        let mut inspector = ProcessInspector::default();
        for (shared_bytes, is_due) in [(0, false), (SHARED_BYTES_MIN, true)] {
            let inspection = ProcessInspection {
                inspected_at: Instant::now().checked_sub(IDLE_SHARER_INTERVAL).unwrap(),
                obstacle: None,
                memory: ProcessMemory { proportional_bytes: 0, shared_bytes },
                ..inspect(process.clone())
            };
            inspector.inspections.insert(process.pid, inspection);
            assert_eq!(inspector.needs_inspection(&process), is_due);
        }
    }

    #[test]
    fn a_tracer_that_has_detached_is_no_obstacle() {
        let pid = std::process::id();
        let while_traced = Process { tracer: 1, ..procfs::process(pid).unwrap() };
        let mut inspector = ProcessInspector::default();
        inspector.inspections.insert(pid, inspect(while_traced));
        assert_eq!(inspector.obstacle(pid, |_| false), None);
    }

    #[test]
    fn sharing_is_transitive_and_the_oldest_process_is_first() {
        let process_with = |pid, ids: &[u64]| (pid, ids.iter().map(|id| (1000, *id)).collect());
        let processes = [
            process_with(9, &[1]),
            process_with(3, &[2]),
            process_with(4, &[7]),
            process_with(5, &[2, 1]),
            (6, vec![(1001, 1)]),
        ];
        assert_eq!(connected_components(&processes), [[9, 3, 5]]);
    }
}
