//! CPU time and memory of families that are away: guests measure them, and their homes add them up.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use machine::mark::Mark;
use machine::proc::{self, Memory};
use transport::{NodeId, ProcessId};
use wardens::control::CpuTime;

use super::Programs;
use super::families::Families;
use crate::agent::background::Background;
use crate::agent::details::Stay;

/// Measures the guests of this node.
#[derive(Debug, Default)]
pub(in crate::agent) struct GuestMeter {
    by_home: HashMap<NodeId, Background<Vec<(ProcessId, u64)>>>,
    /// Proportional set sizes of the families with several processes, whose resident sizes overlap.
    proportional_bytes: HashMap<ProcessId, u64>,
    /// Final figures, which are repeated until every home has had its turn.
    ended: Vec<(Stay, Instant)>,
}

impl GuestMeter {
    /// Returns the figures of the current stays, and of those that ended within `repeat_for`.
    pub(in crate::agent) fn measure(
        &mut self,
        families: &Families,
        published: Vec<(CpuTime, bool)>,
        repeat_for: Duration,
    ) -> Vec<Stay> {
        self.proportional_bytes.extend(self.by_home.values_mut().filter_map(Background::take).flatten());
        let mut several: HashMap<NodeId, Vec<(ProcessId, Vec<u32>)>> = HashMap::new();
        let mut cpu_ms = HashMap::new();
        for (time, is_final) in published {
            let CpuTime { family, warden, .. } = time;
            cpu_ms.insert(warden, time.cpu_ms);
            if is_final {
                self.ended
                    .push((Stay { family, warden, cpu_ms: time.cpu_ms, memory_bytes: None }, Instant::now()));
            }
        }
        let mut stays = Vec::new();
        for status in families.guests().map(|family| &family.status) {
            let bodies: Vec<_> =
                status.processes.iter().filter_map(|body| proc::process(body.local_pid)).collect();
            let largest = bodies.iter().map(|body| body.rss_bytes).max().unwrap_or(0);
            let memory_bytes = if bodies.len() > 1 {
                let pids = bodies.iter().map(|body| body.pid).collect();
                several.entry(status.process.home).or_default().push((status.process, pids));
                self.proportional_bytes.get(&status.process).copied().unwrap_or(largest)
            } else {
                largest
            };
            let (family, warden, cpu_ms) =
                (status.process, status.pid, cpu_ms.get(&status.pid).copied().unwrap_or(0));
            stays.push(Stay { family, warden, cpu_ms, memory_bytes: Some(memory_bytes) });
        }
        self.proportional_bytes.retain(|family, _| {
            several
                .get(&family.home)
                .is_some_and(|families| families.iter().any(|(other, _)| other == family))
        });
        self.by_home
            .retain(|home, background| several.contains_key(home) || !background.is_ready(MEMORY_DIVISOR));
        for (home, families) in several {
            let background = self.by_home.entry(home).or_default();
            if background.is_ready(MEMORY_DIVISOR) {
                let measure =
                    |(family, pids): (ProcessId, Vec<u32>)| (family, Memory::proportional_sum(&pids));
                background.start(move || families.into_iter().map(measure).collect());
            }
        }
        self.ended.retain(|(_, at)| at.elapsed() < repeat_for);
        stays.extend(self.ended.iter().map(|(stay, _)| *stay));
        stays
    }
}

/// What guests have reported about the families of this home.
#[derive(Debug, Default)]
pub(in crate::agent) struct AwayAccounts(HashMap<ProcessId, Account>);

#[derive(Debug)]
struct Account {
    run: Option<Mark>,
    /// The last CPU time of each stay, by guest and guest warden.
    stays: HashMap<(NodeId, u32), u64>,
    /// The last memory figure, and the node that it is from.
    memory: Option<(String, u64)>,
    last_away: Instant,
}

impl AwayAccounts {
    /// Opens the account of a family that is away, or keeps it open.
    pub(in crate::agent) fn open(&mut self, family: ProcessId, run: Option<Mark>) {
        let now = Instant::now();
        let account = self.0.entry(family).or_insert(Account {
            run,
            stays: HashMap::new(),
            memory: None,
            last_away: now,
        });
        (account.run, account.last_away) = (account.run.or(run), now);
    }

    /// Closes the accounts whose final figures must have arrived.
    pub(in crate::agent) fn close_old(&mut self) {
        self.0.retain(|_, account| account.last_away.elapsed() < ACCOUNT_KEPT);
    }

    /// Returns the CPU time that a family has used at guests.
    pub(in crate::agent) fn cpu(&self, family: &ProcessId) -> Duration {
        let stays = self.0.get(family).into_iter().flat_map(|account| account.stays.values());
        Duration::from_millis(stays.fold(0, |sum, cpu_ms| cpu_ms.saturating_add(sum)))
    }

    /// Returns the memory of a family at the guest `node`, if that guest has reported it.
    pub(in crate::agent) fn memory_bytes(&self, family: &ProcessId, node: &str) -> Option<u64> {
        self.0.get(family)?.memory.as_ref().filter(|(from, _)| from == node).map(|(_, bytes)| *bytes)
    }
}

impl Programs {
    /// Adds a guest's figures to the accounts of this home's families.
    pub(in crate::agent) fn on_stays(&mut self, guest: NodeId, name: &str, stays: &[Stay]) {
        for stay in stays {
            let Some(account) = self.away.0.get_mut(&stay.family) else { continue };
            let is_there =
                self.families.of_first(&stay.family).is_some_and(|family| family.status.at == name);
            if let Some(bytes) = stay.memory_bytes.filter(|_| is_there) {
                account.memory = Some((name.to_owned(), bytes));
            }
            if account.stays.len() >= STAYS_MAX && !account.stays.contains_key(&(guest, stay.warden)) {
                continue;
            }
            let counted_ms = account.stays.entry((guest, stay.warden)).or_default();
            let more_ms = stay.cpu_ms.saturating_sub(*counted_ms);
            *counted_ms += more_ms;
            if let Some(run) = account.run {
                self.runs.add_away_cpu(run, more_ms);
            }
        }
    }
}

/// Measuring the guests of one home takes at most 2 % of a core.
const MEMORY_DIVISOR: u32 = 50;

const ACCOUNT_KEPT: Duration = Duration::from_secs(60);

/// Stays of one family that are accounted.
const STAYS_MAX: usize = 4096;
