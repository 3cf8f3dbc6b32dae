//! Detects activity of this machine's owners: terminal input, and CPU use by their processes.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, SystemTime};

use machine::procfs::{Process, TICKS_PER_S};
use policy::balance::owner::OwnerActivity;

use crate::programs::managed::exec_lock;

/// Monitors the terminal input and CPU use of the machine's owners.
#[derive(Debug, Default)]
pub(crate) struct OwnerActivityMonitor {
    owner_uids: Vec<u32>,
    last_poll: Option<Duration>,
    /// CPU time of each of the owners' processes at the last poll, in clock ticks.
    cpu_ticks_by_pid: HashMap<u32, u64>,
    activity: OwnerActivity,
}

impl OwnerActivityMonitor {
    /// Creates a monitor for these UIDs. If there are none, nothing is scanned.
    pub(crate) fn new(owner_uids: Vec<u32>) -> OwnerActivityMonitor {
        OwnerActivityMonitor { owner_uids, ..OwnerActivityMonitor::default() }
    }

    /// Returns the owners' activity, cached for a few seconds. Processes for which `is_excluded` returns true and their
    /// descendants do not count, because their user wants them to migrate. Neither do kernel threads and homing's own
    /// processes.
    pub(super) fn poll(&mut self, now: Duration, is_excluded: impl Fn(u32) -> bool) -> OwnerActivity {
        let since = self.last_poll.map(|last_poll| now.saturating_sub(last_poll));
        if self.owner_uids.is_empty() || since.is_some_and(|since| since < OWNER_POLL_INTERVAL) {
            return self.activity;
        }
        let ticks = owner_cpu_ticks(&exec_lock::unlocked_processes(), &self.owner_uids, is_excluded);
        let previous = |pid| self.cpu_ticks_by_pid.get(pid).copied().unwrap_or(0);
        let used = ticks.iter().map(|(pid, ticks)| ticks.saturating_sub(previous(pid)));
        let used = u32::try_from(used.sum::<u64>()).unwrap_or(u32::MAX);
        // The first poll would count all CPU time since the processes started, so it reports no demand.
        let demand = since.map_or(0.0, |since| f64::from(used) / TICKS_PER_S as f64 / since.as_secs_f64());
        (self.last_poll, self.cpu_ticks_by_pid) = (Some(now), ticks);
        let input_idle_time = terminal_idle_time(&self.owner_uids);
        self.activity = OwnerActivity { input_idle_time, demand, ..OwnerActivity::default() };
        self.activity
    }
}

/// Returns the cumulative CPU time of each of the owners' processes, in clock ticks, by PID.
fn owner_cpu_ticks(
    processes: &[Process],
    owners: &[u32],
    is_excluded: impl Fn(u32) -> bool,
) -> HashMap<u32, u64> {
    let parents: HashMap<u32, u32> = processes.iter().map(|process| (process.pid, process.parent)).collect();
    let ancestors =
        |pid: u32| std::iter::successors(Some(pid), |pid| parents.get(pid).copied()).take(ANCESTOR_DEPTH_MAX);
    let own = processes.iter().find(|process| process.pid == std::process::id()).map(|own| &own.comm);
    let owned = processes.iter().filter(|process| {
        owners.contains(&process.uids[0])
            && !process.has_no_memory
            && own != Some(&process.comm)
            && !ancestors(process.pid).any(&is_excluded)
    });
    owned.map(|process| (process.pid, process.cpu_ticks)).collect()
}

/// Returns the time since one of the owners last typed on a terminal of this machine.
fn terminal_idle_time(owners: &[u32]) -> Option<Duration> {
    let entries =
        ["/dev/pts", "/dev"].into_iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
    let terminals = entries.filter(|entry| {
        let name = entry.file_name();
        let digits = name.to_str().map(|name| name.strip_prefix("tty").unwrap_or(name));
        digits.is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
    });
    let owned =
        terminals.filter_map(|entry| entry.metadata().ok()).filter(|file| owners.contains(&file.uid()));
    // The kernel updates a terminal's access time on input, with a granularity of a few seconds. Times in the future
    // are ignored: the clock has been set back since.
    let now = SystemTime::now();
    owned.filter_map(|file| now.duration_since(file.accessed().ok()?).ok()).min()
}

/// Maximum number of a process's ancestors that are checked to decide whether it descends from a process that does not
/// count as owner activity.
const ANCESTOR_DEPTH_MAX: usize = 64;

/// Interval between two checks of the owners' activity. Each scans all processes, at about 1 ms per 20 processes.
const OWNER_POLL_INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owner_processes_count_unless_excluded() {
        let own = machine::procfs::process(std::process::id()).unwrap();
        let process = |pid, parent, uid, comm: &str| Process {
            pid,
            parent,
            uids: [uid; 3],
            comm: comm.into(),
            cpu_ticks: 50,
            has_no_memory: false,
            ..own.clone()
        };
        let processes = [
            own.clone(),
            process(3_000_000_001, 1, 7, "editor"),
            process(3_000_000_002, 1, 8, "other"),
            process(3_000_000_003, 1, 7, "make"),
            process(3_000_000_004, 3_000_000_003, 7, "cc"),
            process(3_000_000_005, 1, 7, &own.comm),
            Process { has_no_memory: true, ..process(3_000_000_006, 1, 7, "kworker") },
        ];
        let counted = owner_cpu_ticks(&processes, &[7], |pid| pid == 3_000_000_003);
        assert_eq!(counted, HashMap::from([(3_000_000_001, 50)]));
    }

    #[test]
    fn no_owners_means_no_activity() {
        assert_eq!(
            OwnerActivityMonitor::new(vec![]).poll(OWNER_POLL_INTERVAL, |_| false),
            OwnerActivity::default()
        );
    }
}
