//! The families that have a warden on this node, as last reported by those wardens.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use machine::procfs::Process;
use protocol::control::{ProcessStatus, WardenRole, WardenStatus};
use transport::ProcessId;

use super::activity::{Activity, Query};
use super::bodies::Bodies;
pub(crate) use super::family_table::Families;

/// The status and traffic rates of one family.
#[derive(Debug)]
pub(crate) struct Family {
    pub(crate) status: WardenStatus,
    /// Forwarded calls per second.
    pub(crate) calls_per_s: f32,
    /// Payload bytes of forwarded calls per second.
    pub(crate) call_bytes_per_s: f32,
    /// At home: the remote accesses per second to each shared memory object. `None` until two samples have been taken
    /// while the family was away.
    pub(crate) remote_access_rates: Option<Vec<(u64, f32)>>,
    /// The remote accesses to each object up to `sampled_at`, if the family was away then.
    remote_access_totals: Option<BTreeMap<u64, u64>>,
    /// At a guest: the nodes at the other ends of the family's direct channels, each with its round trips per second.
    pub(crate) direct_channel_rates: Vec<(String, f64)>,
    pub(crate) activity: Activity,
    /// At a guest: the family's processes.
    pub(crate) bodies: Bodies,
    /// At home: whether the warden was last told that the family's processes may separate and migrate one by one.
    pub(super) may_separate: Option<bool>,
    sampled_at: Instant,
    /// At home: when the agent last learned that a migration had succeeded or failed.
    migration_ended_at: Option<Instant>,
}

impl Family {
    /// A status that is under way will be ignored, so the family must be polled again before it counts as idle.
    fn on_migration_ended(&mut self, now: Instant) {
        self.migration_ended_at = Some(now);
        self.activity.on_change(now);
    }

    /// Iterates over the PIDs that the family's processes have at home.
    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.status.processes.iter().map(|process| process.pid)
    }

    /// Returns whether the family's home is this node, and it is away or migrating.
    pub(super) fn is_away_or_moving(&self) -> bool {
        self.status.role == WardenRole::Home
            && (self.status.moving || self.status.at != self.status.home_name)
    }

    fn sample_remote_accesses(&mut self, status: &WardenStatus, elapsed_s: f32) {
        let mut totals = BTreeMap::new();
        for usage in &status.home_shared {
            let total: &mut u64 = totals.entry(usage.memory).or_default();
            *total = total.saturating_add(usage.accesses);
        }
        self.remote_access_rates = self.remote_access_totals.take().map(|before| {
            let rate = |id, total| rate_per_second(before.get(&id).copied().unwrap_or(0), total, elapsed_s);
            totals.iter().map(|(id, total)| (*id, rate(*id, *total))).collect()
        });
        self.remote_access_totals = (status.at != status.home_name).then_some(totals);
    }

    /// Returns whether the family has a process with this PID at home.
    fn contains(&self, pid: u32) -> bool {
        self.pids().any(|member| member == pid)
    }
}

impl Families {
    /// Stores a warden's status. Returns whether it is the first status from this warden.
    pub(crate) fn update(&mut self, socket: &Path, status: WardenStatus, now: Instant) -> bool {
        let cached = self.get_mut(socket).filter(|family| family.status.pid == status.pid);
        let Some(family) = cached else {
            let family = Family {
                status,
                calls_per_s: 0.0,
                call_bytes_per_s: 0.0,
                remote_access_rates: None,
                remote_access_totals: None,
                direct_channel_rates: Vec::new(),
                activity: Activity::new(now),
                bodies: Bodies::default(),
                may_separate: None,
                sampled_at: now,
                migration_ended_at: None,
            };
            self.insert(socket.to_owned(), family);
            return true;
        };
        // Stale status: it was requested before a migration that has since completed.
        if status.epoch < family.status.epoch {
            return false;
        }
        if status != family.status {
            family.activity.on_change(now);
        }
        let elapsed = now.duration_since(family.sampled_at).as_secs_f32();
        if elapsed >= CALL_RATE_INTERVAL_MIN_S {
            family.calls_per_s = rate_per_second(family.status.calls, status.calls, elapsed);
            family.call_bytes_per_s = rate_per_second(family.status.call_bytes, status.call_bytes, elapsed);
            family.sample_remote_accesses(&status, elapsed);
            family.sampled_at = now;
            family.status = status;
        } else {
            // Keep the counters from which the last rate was computed.
            let (calls, call_bytes) = (family.status.calls, family.status.call_bytes);
            family.status = WardenStatus { calls, call_bytes, ..status };
        }
        false
    }

    /// Samples the bodies on this node, and returns the wardens that must be queried. Called once a second.
    pub(super) fn poll(&mut self, now: Instant) -> Vec<(PathBuf, Query)> {
        let mut queries = Vec::new();
        for (socket, family) in self.iter_mut_keeping_status() {
            let is_hosted = family.status.role == WardenRole::Guest;
            let has_run =
                is_hosted && family.bodies.refresh(&family.status.processes, family.activity.is_idle(), now);
            // Only a family that stays at a guest can be idle.
            if has_run || family.status.moving || !is_hosted && !family.is_away_or_moving() {
                family.activity.on_change(now);
            }
            match family.activity.next_query(now) {
                Some(query) => queries.push((socket.clone(), query)),
                // The counters are known to be unchanged, so the next rate must not be averaged over the idle time.
                None => family.sampled_at = now,
            }
        }
        queries
    }

    /// Records that the warden at this socket no longer waits to report activity.
    pub(crate) fn on_watch_ended(&mut self, socket: &Path, is_supported: bool) {
        if let Some(family) = self.get_mut(socket) {
            family.activity.on_watch_ended(is_supported, Instant::now());
        }
    }

    /// Returns whether the family of the warden at this socket is known to be idle.
    pub(crate) fn is_idle(&self, socket: &Path) -> bool {
        self.get(socket).is_some_and(|family| family.activity.is_idle())
    }

    /// Records a completed migration of a family whose home is this node. It replaces the stale cached status, since a
    /// warden that was started for the migration may not have reported yet.
    pub(crate) fn record_migration(&mut self, socket: &Path, status: WardenStatus) {
        match self.get_mut(socket).map(|family| &mut family.status) {
            Some(cached) => {
                (cached.at, cached.epoch, cached.moving) = (status.at, status.epoch, status.moving)
            }
            None => drop(self.update(socket, status, Instant::now())),
        }
        if let Some(family) = self.get_mut(socket) {
            family.on_migration_ended(Instant::now());
        }
    }

    /// Returns whether a status that was requested at `time` may still show a migration that is over. It travels on
    /// another connection than the migration's result, which can overtake it.
    pub(crate) fn has_migration_ended_since(&self, socket: &Path, time: Instant) -> bool {
        self.get(socket).and_then(|family| family.migration_ended_at).is_some_and(|ended_at| time < ended_at)
    }

    /// Records a failed migration of a process of this node, so that another can be requested immediately.
    pub(crate) fn record_failed_migration(&mut self, pid: u32) {
        for family in self.with_home_warden_mut().filter(|family| family.contains(pid)) {
            family.status.moving = false;
            family.on_migration_ended(Instant::now());
        }
    }

    /// Records that the family whose first process is `first` came home without a request from this agent.
    pub(crate) fn record_homecoming(&mut self, first: &ProcessId) {
        let families = self.with_home_warden_mut().filter(|family| family.status.process == *first);
        for family in families {
            (family.status.at, family.status.moving) = (family.status.home_name.clone(), false);
            family.on_migration_ended(Instant::now());
        }
    }

    pub(crate) fn set_direct_channel_rates(&mut self, socket: &Path, partners: Vec<(String, f64)>) {
        if let Some(family) = self.get_mut(socket) {
            family.direct_channel_rates = partners;
        }
    }

    /// Records whether the processes of the family at this socket may separate and migrate one by one. Returns whether
    /// its warden still has to be sent this value.
    pub(crate) fn set_may_migrate_apart(&mut self, socket: &Path, may_split: bool) -> bool {
        self.get_mut(socket).is_none_or(|family| family.may_separate.replace(may_split) != Some(may_split))
    }

    /// Adds a process to the family whose home warden traces it. The warden itself lists a new child only in its next
    /// status.
    pub(crate) fn add_deputy(&mut self, process: &Process) {
        let Process { pid, tracer, thread_count: threads, .. } = *process;
        if tracer == 0 {
            return;
        }
        let family = self.with_home_warden_mut().find(|family| family.status.pid == tracer);
        if let Some(family) = family.filter(|family| !family.contains(pid)) {
            let command = process.comm.clone();
            family.status.processes.push(ProcessStatus { pid, local_pid: pid, command, threads });
        }
    }

    /// Returns whether `pid` is a home warden, including one that is exiting because its family is back home.
    pub(crate) fn is_home_warden(&self, pid: u32) -> bool {
        self.values().any(|family| family.status.role == WardenRole::Home && family.status.pid == pid)
    }

    /// Returns the last status of the warden at this socket.
    pub(crate) fn status(&self, socket: &Path) -> Option<&WardenStatus> {
        self.get(socket).map(|family| &family.status)
    }

    /// Removes the families whose warden's socket is not in `sockets`, and returns their socket paths and first processes. A warden that
    /// exits cleanly deletes its socket.
    pub(crate) fn retain_sockets(&mut self, sockets: &[PathBuf]) -> Vec<(PathBuf, ProcessId)> {
        let kept: HashSet<&OsStr> = sockets.iter().map(|socket| socket.as_os_str()).collect();
        let gone = self.iter().filter(|(socket, _)| !kept.contains(socket.as_os_str()));
        let gone: Vec<_> = gone.map(|(socket, family)| (socket.clone(), family.status.process)).collect();
        gone.iter().for_each(|(socket, _)| self.remove(socket));
        gone
    }

    /// Returns the PIDs in the family of this node whose first process is `first`, or only `first` if there is no such
    /// family.
    pub(crate) fn member_pids(&self, first: &ProcessId) -> Vec<u32> {
        self.by_first_process(first).map_or(vec![first.pid], |family| family.pids().collect())
    }

    /// Returns the family of another home that has a body with this local PID.
    pub(crate) fn by_body_pid(&self, local_pid: u32) -> Option<&Family> {
        self.hosted()
            .find(|family| family.status.processes.iter().any(|process| process.local_pid == local_pid))
    }

    /// Iterates over the families whose home is this node and that are away or migrating. A process that is back home
    /// is an ordinary process again, even while its warden is still exiting.
    pub(crate) fn away_or_moving(&self) -> impl Iterator<Item = &Family> {
        self.values().filter(|family| family.is_away_or_moving())
    }

    /// Iterates over the families whose home is this node and that run on a guest.
    pub(crate) fn running_away(&self) -> impl Iterator<Item = &Family> {
        self.away_or_moving().filter(|family| family.status.at != family.status.home_name)
    }

    /// Iterates over the families that have a home warden on this node, including those that are back home.
    fn with_home_warden_mut(&mut self) -> impl Iterator<Item = &mut Family> {
        self.iter_mut().map(|(_, family)| family).filter(|family| family.status.role == WardenRole::Home)
    }

    /// Iterates over the families that this node hosts for other homes.
    pub(crate) fn hosted(&self) -> impl Iterator<Item = &Family> {
        self.hosted_with_sockets().map(|(_, family)| family)
    }

    /// Like [`Families::hosted`], with the path of each warden's socket.
    pub(crate) fn hosted_with_sockets(&self) -> impl Iterator<Item = (&PathBuf, &Family)> {
        self.iter().filter(|(_, family)| family.status.role == WardenRole::Guest)
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate needs no more than 24 bits")]
fn rate_per_second(before: u64, after: u64, elapsed_s: f32) -> f32 {
    after.saturating_sub(before) as f32 / elapsed_s
}

/// Minimum interval for computing a rate. Shorter ones are dominated by noise.
const CALL_RATE_INTERVAL_MIN_S: f32 = 0.5;

#[cfg(test)]
mod tests;
