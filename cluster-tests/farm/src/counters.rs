//! Replays the kernel's counters of a real program on four equal nodes of one core, and lists the processes that leave home.
//!
//! Unlike a [replay of decisions](super::replay), this covers the recognition of roles, which needs every sample. The
//! counters are totals, read four times a second while the program ran on one core. A process whose counters are unchanged
//! is left out, and its last row has no memory. Each process behaves as recorded wherever it runs.

use std::collections::BTreeMap;
use std::time::Duration;

use policy::balance::contention::Contention;
use policy::balance::distance::RttEstimates;
use policy::balance::facts::{AtHome, Facts, Resident, Surroundings};
use policy::balance::payback::{self, CallRates};
use policy::balance::role::{BUSY_DEMAND_MIN, Descendants, Observation, Role, RoleTracker};
use policy::balance::{NodeLoad, NodeNumber, Tunables, decide};

/// The counters of one process at one time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Row<'a> {
    at: Duration,
    /// Number of the process, from 1 in the order of appearance.
    pub process: u32,
    parent: u32,
    /// Command name.
    pub name: &'a str,
    /// CPU-seconds used so far.
    pub cpu_s: f64,
    runnable_s: f64,
    reads: f64,
    writes: f64,
    /// Size of the code of its libraries.
    pub code_kib: u32,
    memory_mib: u32,
}

/// Parses a recording. Returns `None` if a line is malformed.
#[must_use]
pub fn parse(recording: &str) -> Option<Vec<Row<'_>>> {
    recording.lines().skip(1).map(parse_row).collect()
}

fn parse_row(line: &str) -> Option<Row<'_>> {
    let fields: Vec<&str> = line.split(',').collect();
    let number = |index: usize| fields.get(index)?.parse::<u32>().ok();
    let time = |index| Some(Duration::from_millis(number(index)?.into()));
    Some(Row {
        at: time(0)?,
        process: number(1)?,
        parent: number(2)?,
        name: fields.get(3)?,
        cpu_s: time(4)?.as_secs_f64(),
        runnable_s: time(5)?.as_secs_f64(),
        reads: number(6)?.into(),
        writes: number(7)?.into(),
        code_kib: number(8)?,
        memory_mib: number(9)?,
    })
}

/// Returns the counters of each process at the time when it leaves home, with its target.
#[must_use]
pub fn departures<'a>(rows: &[Row<'a>]) -> Vec<(Row<'a>, NodeNumber)> {
    let (mut replay, mut departures) = (Replay::default(), Vec::new());
    for sample in rows.chunk_by(|one, other| one.at == other.at) {
        replay.measure(sample);
        let numbers: Vec<u32> = replay.processes.keys().copied().collect();
        for number in numbers {
            if let Some(target) = replay.choose_target(&replay.processes[&number]) {
                replay.processes.entry(number).and_modify(|process| process.node = target);
                departures.push((replay.processes[&number].last, target));
            }
        }
    }
    departures
}

#[derive(Default)]
struct Replay<'a> {
    now: Duration,
    processes: BTreeMap<u32, Process<'a>>,
}

#[derive(Default)]
struct Process<'a> {
    last: Row<'a>,
    node: NodeNumber,
    demand: f64,
    calls: Option<CallRates>,
    role: Role,
    role_tracker: RoleTracker,
    contention: Contention,
}

impl<'a> Replay<'a> {
    fn measure(&mut self, sample: &[Row<'a>]) {
        let before = std::mem::replace(&mut self.now, sample[0].at);
        let elapsed_s = self.now.saturating_sub(before).as_secs_f64().max(INTERVAL_MIN_S);
        for row in sample {
            self.processes.entry(row.process).or_default().last.parent = row.parent;
        }
        let descendants = self.descendants();
        for (number, process) in &mut self.processes {
            let row = sample.iter().find(|row| row.process == *number).copied().unwrap_or(process.last);
            process.update(row, elapsed_s, descendants.get(number).copied().unwrap_or_default());
        }
        self.processes.retain(|_, process| process.last.memory_mib > 0);
        let home = self.load(HOME);
        for process in self.processes.values_mut() {
            process.contention.observe(process.demand, &home, self.now);
        }
    }

    fn descendants(&self) -> BTreeMap<u32, Descendants> {
        let mut all: BTreeMap<u32, Descendants> = BTreeMap::new();
        for (number, process) in &self.processes {
            all.entry(process.last.parent).or_default().youngest_child = Some((0, *number));
            let parent = |number: &u32| Some(self.processes.get(number)?.last.parent);
            for ancestor in std::iter::successors(parent(number), parent) {
                all.entry(ancestor).or_default().busy += u32::from(process.demand >= BUSY_DEMAND_MIN);
            }
        }
        all
    }

    fn load(&self, node: NodeNumber) -> NodeLoad {
        let demand =
            self.processes.values().filter(|process| process.node == node).map(|process| process.demand);
        NodeLoad::new(node, 1.0, 1.0, 16_384.0)
            .expect("the figures are positive")
            .plus_load(demand.sum(), 0.0)
    }

    fn choose_target(&self, process: &Process<'_>) -> Option<NodeNumber> {
        let Process { last, demand, calls, role, contention, node: HOME, .. } = *process else { return None };
        let tunables = Tunables::default();
        let (cpu_used_s, cpu_demanded_s) = (last.cpu_s, last.runnable_s);
        let resident = Resident {
            home: HOME,
            demand,
            age_s: payback::age_s(cpu_used_s, cpu_demanded_s, &tunables),
            mem_mib: last.memory_mib.into(),
            calls_per_cpu_s: calls.map_or(0.0, |calls| calls.calls_per_cpu_s),
            contention,
            at_home: Some(AtHome { role, cpu_used_s, cpu_demanded_s, recent: calls, ..AtHome::default() }),
            ..Resident::default()
        };
        let home = Surroundings {
            now: self.now,
            load: self.load(HOME),
            targets: [1, 2, 3].map(|number| self.load(NodeNumber(number))).into(),
            homes_and_peers: Vec::new(),
            distance: RttEstimates::new(HOME, 200e-6),
            seed: last.process.into(),
        };
        decide(Facts::Here(&resident, &home), &[], &tunables).target()
    }
}

impl<'a> Process<'a> {
    fn update(&mut self, row: Row<'a>, elapsed_s: f64, descendants: Descendants) {
        let last = std::mem::replace(&mut self.last, row);
        let (ran_s, runnable_s) =
            ((row.cpu_s - last.cpu_s).max(0.0), (row.runnable_s - last.runnable_s).max(0.0));
        let demand = runnable_s / elapsed_s;
        let code_kib = Some(row.code_kib.into());
        self.role = self.role_tracker.observe(&Observation {
            cpu_s: row.cpu_s,
            demand,
            reads: row.reads,
            code_kib,
            descendants,
        });
        self.demand = self.role.counted_demand(demand, ran_s / elapsed_s);
        if ran_s > 0.0 {
            self.calls = Some(CallRates {
                calls_per_cpu_s: (row.reads + row.writes - last.reads - last.writes) / ran_s,
                writes_per_cpu_s: (row.writes - last.writes) / ran_s,
            });
        }
    }
}

const HOME: NodeNumber = NodeNumber(0);

/// The interval of the recordings.
const INTERVAL_MIN_S: f64 = 0.25;
