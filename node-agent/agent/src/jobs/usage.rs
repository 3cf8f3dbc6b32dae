//! Sums the resource usage of this home's tasks over their process trees, and finds the jobs that cannot migrate.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use cluster::membership::node_number;
use machine::mark::RunMark;
use machine::procfs;
use policy::balance::NodeNumber;
use protocol::peer::TaskUsage;
use protocol::view::GuestSilence;
use transport::NodeId;

use super::{Context, Jobs};
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::managed::ProcReading;
use crate::programs::runs::Attempt;

/// Resource usage of this home's tasks, as of the last update.
#[derive(Debug, Default)]
pub(crate) struct JobUsage {
    pub(crate) tasks: Vec<TaskUsage>,
    /// Jobs whose tasks cannot leave this node, with the reason. An entry persists between a job's tasks.
    pub(crate) unmovable_jobs: BTreeMap<u64, String>,
    /// For each job's run: its process count, and the CPU time, in clock ticks, of the orphans that the job's
    /// supervising process has reaped.
    reaped_cpu_by_run: HashMap<RunMark, (usize, u64)>,
    /// For each job's run, the PIDs and memory of its processes that are away from home.
    pub(super) away_by_run: HashMap<RunMark, AwayUsage>,
    busy_cores_by_run: HashMap<RunMark, BusyCores>,
    update_count: u32,
}

/// Derives the number of cores that a task keeps busy from its CPU time.
#[derive(Debug)]
struct BusyCores {
    cores: u32,
    /// The start of the current interval, and the task's CPU time then.
    since: (Instant, u64),
}

impl BusyCores {
    fn update(&mut self, now: Instant, cpu_ms: u64) -> u32 {
        let elapsed = now.saturating_duration_since(self.since.0);
        if elapsed >= BUSY_CORES_INTERVAL {
            let (used_ms, elapsed_ms) =
                (u128::from(cpu_ms.saturating_sub(self.since.1)), elapsed.as_millis());
            self.cores = u32::try_from((used_ms + elapsed_ms / 2) / elapsed_ms).unwrap_or(u32::MAX);
            self.since = (now, cpu_ms);
        }
        self.cores
    }
}

impl JobUsage {
    /// Recomputes all usage from the latest readings. `balancing_enabled` is whether this node migrates processes
    /// automatically.
    pub(super) fn update(
        &mut self,
        programs: &ProcessRegistry,
        peers: &Peers,
        state: &ClusterState,
        balancing_enabled: bool,
    ) {
        self.update_count = self.update_count.wrapping_add(1);
        let mut trees: BTreeMap<RunMark, (&Attempt, Vec<u32>)> = BTreeMap::new();
        for (pid, managed) in programs.managed.iter() {
            if let Some((mark, attempt)) = managed.run.and_then(|run| programs.runs.attempt(run)) {
                trees.entry(mark).or_insert((attempt, Vec::new())).1.push(pid);
            }
        }
        self.reaped_cpu_by_run.retain(|mark, _| trees.contains_key(mark));
        self.busy_cores_by_run.retain(|mark, _| trees.contains_key(mark));
        self.tasks.clear();
        self.away_by_run.clear();
        let (mut immobile_jobs, mut mobile_jobs) = (BTreeMap::new(), HashSet::new());
        for (mark, (attempt, pids)) in &trees {
            let readings = || pids.iter().filter_map(|pid| programs.managed.last_reading(*pid));
            let processes = || readings().map(|reading| &reading.process);
            let home_ticks: u64 =
                processes().map(|process| process.cpu_ticks + process.children_cpu_ticks).sum();
            let is_active = readings().any(ProcReading::has_changed);
            let home_ms = (home_ticks + self.reaped_ticks(*mark, attempt, pids.len(), is_active))
                * (1000 / procfs::TICKS_PER_S);
            let away = AwayUsage::measure(programs, pids);
            let at_home = processes().filter(|process| !away.pids.contains(&process.pid));
            let home_bytes: Option<u64> = at_home.map(|process| pss_bytes(programs, process)).sum();
            let home_bytes = home_bytes.filter(|_| !away.lacks_guest_report);
            let cpu_ms = home_ms.saturating_add(programs.runs.get(*mark).map_or(0, |run| run.away_cpu_ms));
            let now = Instant::now();
            let busy =
                self.busy_cores_by_run.entry(*mark).or_insert(BusyCores { cores: 0, since: (now, cpu_ms) });
            self.tasks.push(TaskUsage {
                busy_cores: busy.update(now, cpu_ms),
                task: attempt.task,
                attempt: attempt.number,
                is_over: attempt.is_over,
                processes: u32::try_from(pids.len()).unwrap_or(u32::MAX),
                cpu_ms,
                memory_bytes: home_bytes.map(|bytes| away.total_bytes_with_home(bytes)),
                nodes: busiest_nodes(programs, peers, pids),
                silent_guest: pids.iter().filter_map(|pid| silent_guest(programs, peers, *pid)).min(),
            });
            match assess_mobility(programs, pids, balancing_enabled).filter(|_| !attempt.is_over) {
                Some(Mobility::Immobile(reason)) if away.pids.is_empty() => {
                    drop(immobile_jobs.insert(attempt.task.job, reason))
                }
                Some(Mobility::Mobile) => drop(mobile_jobs.insert(attempt.task.job)),
                _ => {}
            }
            self.away_by_run.insert(*mark, away);
        }
        self.unmovable_jobs.retain(|job, _| !mobile_jobs.contains(job));
        self.unmovable_jobs.append(&mut immobile_jobs);
        self.unmovable_jobs.retain(|job, _| state.queue.job(*job).is_some_and(|job| !job.is_finished()));
    }

    /// Returns the CPU time, in clock ticks, of the orphans that the job's supervising process has reaped. Rereads it
    /// when the process count changes and, while the tree is active, periodically to catch orphans that no scan has
    /// seen.
    fn reaped_ticks(&mut self, mark: RunMark, attempt: &Attempt, processes: usize, is_active: bool) -> u64 {
        let Some((pid, start_ticks)) = attempt.subreaper else { return 0 };
        let (count, ticks) = self.reaped_cpu_by_run.entry(mark).or_default();
        let is_due = is_active && self.update_count.wrapping_add(pid).is_multiple_of(REAPED_CPU_READ_EVERY_N);
        if std::mem::replace(count, processes) != processes || is_due {
            let parent = procfs::process(pid).filter(|parent| parent.start_ticks == start_ticks);
            *ticks = parent.map_or(*ticks, |parent| parent.children_cpu_ticks);
        }
        ticks.saturating_sub(attempt.earlier_reaped_ticks)
    }
}

/// Returns the guest of a process if it does not answer.
fn silent_guest(programs: &ProcessRegistry, peers: &Peers, pid: u32) -> Option<(GuestSilence, NodeNumber)> {
    let status = &programs.families.by_home_pid(pid)?.status;
    Some((status.guest_silence?, node_number(peers.id_of(&status.at).ok()?)))
}

/// Returns a process's proportional set size (PSS) at home, or `None` for a large forked process whose sharing with its
/// parent has not been measured.
fn pss_bytes(programs: &ProcessRegistry, process: &procfs::Process) -> Option<u64> {
    let parent = programs.managed.last_reading(process.parent);
    let is_fork = parent.is_some_and(|parent| parent.process.comm == process.comm);
    match programs.inspector.bytes_above_pss(process.pid) {
        None if is_fork && process.non_file_bytes() >= UNINSPECTED_FORK_BYTES_MAX => None,
        overcount => Some(process.non_file_bytes().saturating_sub(overcount.unwrap_or(0))),
    }
}

/// The PIDs and memory usage of those processes of a task that run on guests.
#[derive(Clone, Debug, Default)]
pub(super) struct AwayUsage {
    pub(super) pids: HashSet<u32>,
    memory_bytes: u64,
    /// Whether some guest has not yet reported the memory that the task uses there.
    lacks_guest_report: bool,
    /// Memory that the task's processes shared copy-on-write until a migration gave them private copies. It does not
    /// count against the task's limit.
    copied_cow_bytes: u64,
}

impl AwayUsage {
    fn measure(programs: &ProcessRegistry, pids: &[u32]) -> AwayUsage {
        let tree: HashSet<u32> = pids.iter().copied().collect();
        let copied = |pid| programs.managed.get(pid).map_or(0, |managed| managed.copied_bytes);
        let mut away = AwayUsage::default();
        let families = pids.iter().filter_map(|pid| programs.families.by_home_pid(*pid));
        let mut counted = HashSet::new();
        for family in families.filter(|family| family.status.at != family.status.home_name) {
            let all = || family.pids();
            // Tasks that share memory with each other migrate as one family.
            let is_in_other_task = |pid: &u32| !tree.contains(pid) && programs.managed.get(*pid).is_some();
            if !counted.insert(family.status.process) {
                continue;
            }
            away.pids.extend(all());
            let reported = programs.away_usage.memory_bytes(&family.status.process, &family.status.at);
            away.lacks_guest_report |= reported.is_none();
            let bytes_per_process =
                reported.unwrap_or(0).saturating_sub(all().map(copied).sum()) / all().count() as u64;
            let own_processes = all().filter(|pid| !is_in_other_task(pid)).count() as u64;
            away.memory_bytes = away.memory_bytes.saturating_add(bytes_per_process * own_processes);
        }
        let at_home = pids.iter().filter(|pid| !away.pids.contains(pid));
        let at_home = at_home.filter_map(|pid| programs.managed.last_reading(*pid));
        away.copied_cow_bytes =
            at_home.map(|reading| copied(reading.process.pid).min(reading.process.anon_bytes)).sum();
        away
    }

    /// Returns the memory that all processes of the task use, given `home_bytes` for those at home.
    pub(super) fn total_bytes_with_home(&self, home_bytes: u64) -> u64 {
        home_bytes.saturating_add(self.memory_bytes).saturating_sub(self.copied_cow_bytes)
    }
}

enum Mobility {
    /// Every CPU-bound process at home is unable to migrate; this is the reason for one of them.
    Immobile(String),
    /// A process has been CPU-bound for a while and can migrate.
    Mobile,
}

/// Determines whether a task can migrate. Returns `None` while its processes give no evidence either way.
fn assess_mobility(programs: &ProcessRegistry, pids: &[u32], balancing_enabled: bool) -> Option<Mobility> {
    let readings = pids.iter().filter_map(|pid| programs.managed.last_reading(*pid));
    let mut reason = None;
    for ProcReading { process, .. } in readings.filter(|reading| reading.busy_polls >= CPU_BOUND_POLLS_MIN) {
        let pinned = || programs.is_process_pinned(process.pid).then(|| "it is pinned".to_owned());
        let balancing_off = || (!balancing_enabled).then(|| "load balancing is off on its home".to_owned());
        match programs
            .migration_obstacle(process.pid)
            .map(String::from)
            .or_else(pinned)
            .or_else(balancing_off)
        {
            Some(obstacle) => reason = Some(format!("{}: {obstacle}", process.comm)),
            None => {
                return (procfs::process_age(process.start_ticks)? >= MOVABLE_PROCESS_AGE_MIN)
                    .then_some(Mobility::Mobile);
            }
        }
    }
    reason.map(Mobility::Immobile)
}

/// Returns the nodes on which these processes run, those with the most CPU-bound processes first.
fn busiest_nodes(programs: &ProcessRegistry, peers: &Peers, pids: &[u32]) -> Vec<NodeNumber> {
    // Score per node: the number of CPU-bound processes, and whether the first process is there.
    let mut scores: BTreeMap<NodeId, (u32, bool)> = BTreeMap::new();
    let first = pids.iter().min_by_key(|pid| programs.managed.get(**pid).map(|managed| managed.start_ticks));
    for pid in pids {
        let Ok(node) = peers.id_of(&programs.current_node(*pid)) else { continue };
        let is_cpu_bound = match peers.report(node) {
            Some(report) => report.bodies.iter().any(|body| {
                body.pid == *pid
                    && body.family.home == programs.supervisor.node_id
                    && body.cpu_percent >= BUSY_CPU_PERCENT
            }),
            None => programs.managed.last_reading(*pid).is_some_and(|reading| reading.busy_polls > 0),
        };
        let score = scores.entry(node).or_default();
        *score = (score.0 + u32::from(is_cpu_bound), score.1 || first == Some(pid));
    }
    let mut nodes: Vec<_> = scores.into_iter().collect();
    nodes.sort_by_key(|(_, score)| std::cmp::Reverse(*score));
    nodes.into_iter().map(|(node, _)| node_number(node)).collect()
}

impl Jobs {
    /// Iterates over the usage of all tasks in the cluster, each with its home.
    pub(super) fn all_usage<'a>(
        &'a self,
        context: &'a Context<'_>,
    ) -> impl Iterator<Item = (NodeId, &'a TaskUsage)> {
        let ids = context.peers.members.iter().map(|member| member.id);
        let others = ids.filter_map(|id| Some((id, &context.peers.reported_usage(id)?.tasks)));
        let homes = std::iter::once((self.me.id, &self.usage.tasks)).chain(others);
        homes.flat_map(|(home, tasks)| tasks.iter().map(move |usage| (home, usage)))
    }
}

/// Number of consecutive readings, a second apart, in which a process must demand a core to count as CPU-bound.
const CPU_BOUND_POLLS_MIN: u32 = 2;

/// Minimum age for a process to count as movable. A younger one may not yet have opened a resource that prevents
/// migration.
const MOVABLE_PROCESS_AGE_MIN: Duration = Duration::from_secs(10);

/// A forked process that has not been inspected yet is counted with its whole resident size if that is below this many
/// bytes.
const UNINSPECTED_FORK_BYTES_MAX: u64 = 8 << 20;

/// The interval over which busy cores are averaged. Guests report CPU time once a second.
const BUSY_CORES_INTERVAL: Duration = Duration::from_secs(5);

const BUSY_CPU_PERCENT: f32 = 2.0;

/// Number of usage updates, a second apart, between two reads of the CPU time that a job's supervising process has
/// reaped.
const REAPED_CPU_READ_EVERY_N: u32 = 8;
