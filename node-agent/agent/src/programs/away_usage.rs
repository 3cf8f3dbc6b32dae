//! CPU time and memory of families that are away: guests measure them, and their homes add them up.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use machine::mark::RunMark;
use machine::procfs::ProcessMemory;
use protocol::control::GuestCpuTime;
use protocol::peer::GuestUsage;
use transport::{NodeId, ProcessId};

use super::ProcessRegistry;
use super::background::BackgroundMeasurement;
use super::families::{Families, Family};

/// Measures the resource usage of the guest families on this node.
#[derive(Debug, Default)]
pub(crate) struct GuestUsageMeter {
    measurements_by_home: HashMap<NodeId, BackgroundMeasurement<(u32, MemorySample)>>,
    /// The last memory measurement of each guest family, keyed by the PID of its guest warden.
    memory_by_warden: HashMap<u32, MemorySample>,
    /// The last CPU time that each guest warden has published, keyed by its PID.
    cpu_ms_by_warden: HashMap<u32, u64>,
    /// Final CPU times of the guest families that have left, and when they did. They are repeated until every home has
    /// been sent a report.
    final_usages: Vec<(GuestUsage, Instant)>,
}

impl GuestUsageMeter {
    /// Returns the usage of the current guest families, and of those that left within `repeat_for`. That time does
    /// not run while the agent at the family's home is down.
    pub(crate) fn measure(
        &mut self,
        families: &Families,
        published: Vec<(GuestCpuTime, bool)>,
        repeat_for: Duration,
        is_agent_down: impl Fn(NodeId) -> bool,
    ) -> Vec<GuestUsage> {
        for (time, is_final) in published {
            let GuestCpuTime { family, warden, .. } = time;
            self.cpu_ms_by_warden.insert(warden, time.cpu_ms);
            if is_final {
                let usage = GuestUsage { family, warden, cpu_ms: time.cpu_ms, memory_bytes: None };
                self.final_usages.push((usage, Instant::now()));
            }
        }
        let wardens: HashSet<u32> = families.hosted().map(|family| family.status.pid).collect();
        self.cpu_ms_by_warden.retain(|warden, _| wardens.contains(warden));
        self.measure_memory(families, &wardens);
        for (_, at) in self.final_usages.iter_mut().filter(|(stay, _)| is_agent_down(stay.family.home)) {
            *at = Instant::now();
        }
        self.final_usages.retain(|(_, at)| at.elapsed() < repeat_for);
        let current = families.hosted().map(|family| GuestUsage {
            family: family.status.process,
            warden: family.status.pid,
            cpu_ms: self.cpu_ms_by_warden.get(&family.status.pid).copied().unwrap_or(0),
            memory_bytes: self.memory_by_warden.get(&family.status.pid).map(|measured| measured.pss_bytes),
        });
        current.chain(self.final_usages.iter().map(|(stay, _)| *stay)).collect()
    }

    fn measure_memory(&mut self, families: &Families, wardens: &HashSet<u32>) {
        self.memory_by_warden
            .extend(self.measurements_by_home.values_mut().flat_map(BackgroundMeasurement::take_results));
        self.memory_by_warden.retain(|warden, _| wardens.contains(warden));
        let mut due: HashMap<NodeId, Vec<(u32, u64, Vec<u32>)>> = HashMap::new();
        let hosted = families.hosted().filter(|family| !family.status.processes.is_empty());
        for Family { status, bodies, activity, .. } in hosted {
            let resident_bytes = bodies.resident_bytes();
            // A write can turn a shared page into two, or a file's page into a private one, without changing any resident
            // size. The first is common, but only among several processes.
            let is_unchanged = |last: &MemorySample| {
                (status.processes.len() == 1 && last.started_at.elapsed() < SAMPLE_AGE_MAX
                    || activity.is_idle_since(last.started_at))
                    && last.resident_bytes.abs_diff(resident_bytes) <= resident_bytes / 100
            };
            if !self.memory_by_warden.get(&status.pid).is_some_and(is_unchanged) {
                let pids = status.processes.iter().map(|body| body.local_pid).collect();
                due.entry(status.process.home).or_default().push((status.pid, resident_bytes, pids));
            }
        }
        self.measurements_by_home
            .retain(|home, background| due.contains_key(home) || !background.may_start(CPU_BUDGET_DIVISOR));
        for (home, stays) in due {
            let background = self.measurements_by_home.entry(home).or_default();
            if background.may_start(CPU_BUDGET_DIVISOR) {
                background.start(stays, |(warden, resident_bytes, pids)| {
                    let started_at = Instant::now();
                    let bytes = pids.into_iter().filter_map(ProcessMemory::body_pss_bytes).sum();
                    (warden, MemorySample { started_at, resident_bytes, pss_bytes: bytes })
                });
            }
        }
    }
}

#[derive(Debug)]
struct MemorySample {
    started_at: Instant,
    /// The family's resident size at the time of the measurement.
    resident_bytes: u64,
    pss_bytes: u64,
}

/// The usage that guests have reported for the families of this home.
#[derive(Debug, Default)]
pub(crate) struct AwayUsageLedger(HashMap<ProcessId, FamilyAwayUsage>);

#[derive(Debug)]
struct FamilyAwayUsage {
    run: Option<RunMark>,
    /// The last reported CPU time of each of the family's stays at a guest, keyed by the guest and its warden's PID.
    cpu_ms_by_stay: HashMap<(NodeId, u32), u64>,
    /// The last reported memory usage, and the node that reported it.
    node_and_memory: Option<(String, u64)>,
    last_away_at: Instant,
}

impl AwayUsageLedger {
    /// Starts or continues to collect the CPU time and memory that guests report for a family that is away.
    pub(crate) fn track_family(&mut self, family: ProcessId, run: Option<RunMark>) {
        let now = Instant::now();
        let new =
            FamilyAwayUsage { run, cpu_ms_by_stay: HashMap::new(), node_and_memory: None, last_away_at: now };
        let account = self.0.entry(family).or_insert(new);
        (account.run, account.last_away_at) = (account.run.or(run), now);
    }

    /// Forgets the reported usage of families that have been back home, or gone, for so long that their guests' final
    /// reports must have arrived.
    pub(crate) fn remove_expired(&mut self) {
        self.0.retain(|_, account| account.last_away_at.elapsed() < AWAY_USAGE_TTL);
    }

    /// Returns the run that a family belongs to, if the family is away or was until recently.
    pub(crate) fn run_of(&self, family: &ProcessId) -> Option<RunMark> {
        self.0.get(family)?.run
    }

    /// Returns the CPU time that a family has used at guests.
    pub(crate) fn cpu_time(&self, family: &ProcessId) -> Duration {
        let stays = self.0.get(family).into_iter().flat_map(|account| account.cpu_ms_by_stay.values());
        Duration::from_millis(stays.fold(0, |sum, cpu_ms| cpu_ms.saturating_add(sum)))
    }

    /// Returns the memory of a family at the guest `node`, if that guest has reported it.
    pub(crate) fn memory_bytes(&self, family: &ProcessId, node: &str) -> Option<u64> {
        self.0.get(family)?.node_and_memory.as_ref().filter(|(from, _)| from == node).map(|(_, bytes)| *bytes)
    }
}

impl ProcessRegistry {
    /// Adds the CPU time and memory that a guest has reported to the totals of this home's families.
    pub(crate) fn on_guest_usage(&mut self, guest: NodeId, name: &str, stays: &[GuestUsage]) {
        for stay in stays {
            let Some(account) = self.away_usage.0.get_mut(&stay.family) else { continue };
            let is_at_guest =
                self.families.by_first_process(&stay.family).is_some_and(|family| family.status.at == name);
            if let Some(bytes) = stay.memory_bytes.filter(|_| is_at_guest) {
                account.node_and_memory = Some((name.to_owned(), bytes));
            }
            if account.cpu_ms_by_stay.len() >= STAYS_PER_FAMILY_MAX
                && !account.cpu_ms_by_stay.contains_key(&(guest, stay.warden))
            {
                continue;
            }
            let counted_ms = account.cpu_ms_by_stay.entry((guest, stay.warden)).or_default();
            let added_ms = stay.cpu_ms.saturating_sub(*counted_ms);
            *counted_ms += added_ms;
            if let Some(run) = account.run {
                self.runs.add_away_cpu(run, added_ms);
                self.observed_runs.add_guest_cpu(&self.runs, run, name, added_ms);
            }
        }
    }
}

/// Limits the memory measurements of one home's guest processes to 1/N of a core's time.
const CPU_BUDGET_DIVISOR: u32 = 50;

const AWAY_USAGE_TTL: Duration = Duration::from_secs(60);

/// Maximum number of stays at guests, one for each guest warden, whose CPU time is recorded for one family.
const STAYS_PER_FAMILY_MAX: usize = 4096;

/// Time after which the memory of an active family is measured again, although its resident size is unchanged.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(5);
