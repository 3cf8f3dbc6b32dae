//! The families that have a warden on this node, as last reported by those wardens.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use machine::procfs::Process;
use protocol::control::{ProcessStatus, WardenRole, WardenStatus};
use transport::ProcessId;

/// Families, keyed by the path of their warden's socket.
#[derive(Debug, Default)]
pub(in crate::agent) struct Families(BTreeMap<PathBuf, Family>);

/// The status and traffic rates of one family.
#[derive(Debug)]
pub(in crate::agent) struct Family {
    pub(in crate::agent) status: WardenStatus,
    /// Forwarded calls per second.
    pub(in crate::agent) calls_per_s: f32,
    /// Payload bytes of forwarded calls per second.
    pub(in crate::agent) call_bytes_per_s: f32,
    /// At a guest: the nodes at the other ends of the family's direct channels, each with its round trips per second.
    pub(in crate::agent) direct_channel_rates: Vec<(String, f64)>,
    /// At home: whether the warden was last told that the family's processes may separate and migrate one by one.
    may_separate: Option<bool>,
    sampled_at: Instant,
}

impl Family {
    /// Iterates over the PIDs that the family's processes have at home.
    pub(in crate::agent) fn pids(&self) -> impl Iterator<Item = u32> {
        self.status.processes.iter().map(|process| process.pid)
    }

    /// Returns whether the family has a process with this PID at home.
    fn contains(&self, pid: u32) -> bool {
        self.pids().any(|member| member == pid)
    }
}

impl Families {
    /// Stores a warden's status. Returns whether it is the first status from this warden.
    pub(in crate::agent) fn update(&mut self, socket: &Path, status: WardenStatus, now: Instant) -> bool {
        let cached = self.0.get_mut(socket).filter(|family| family.status.pid == status.pid);
        let Some(family) = cached else {
            let family = Family {
                status,
                calls_per_s: 0.0,
                call_bytes_per_s: 0.0,
                direct_channel_rates: Vec::new(),
                may_separate: None,
                sampled_at: now,
            };
            self.0.insert(socket.to_owned(), family);
            return true;
        };
        // Stale status: it was requested before a migration that has since completed.
        if status.epoch < family.status.epoch {
            return false;
        }
        let elapsed = now.duration_since(family.sampled_at).as_secs_f32();
        if elapsed >= CALL_RATE_INTERVAL_MIN_S {
            family.calls_per_s = rate_per_second(family.status.calls, status.calls, elapsed);
            family.call_bytes_per_s = rate_per_second(family.status.call_bytes, status.call_bytes, elapsed);
            family.sampled_at = now;
            family.status = status;
        } else {
            // Keep the counters from which the last rate was computed.
            let (calls, call_bytes) = (family.status.calls, family.status.call_bytes);
            family.status = WardenStatus { calls, call_bytes, ..status };
        }
        false
    }

    /// Records a completed migration of a family whose home is this node. It replaces the stale cached status, since a
    /// warden that was started for the migration may not have reported yet.
    pub(in crate::agent) fn record_migration(&mut self, socket: &Path, status: WardenStatus) {
        match self.0.get_mut(socket).map(|family| &mut family.status) {
            Some(cached) => {
                (cached.at, cached.epoch, cached.moving) = (status.at, status.epoch, status.moving)
            }
            None => drop(self.update(socket, status, Instant::now())),
        }
    }

    /// Records a failed migration of a process of this node, so that another can be requested immediately.
    pub(in crate::agent) fn record_failed_migration(&mut self, pid: u32) {
        for family in self.with_home_warden_mut().filter(|family| family.contains(pid)) {
            family.status.moving = false;
        }
    }

    /// Records that the family whose first process is `first` came home without a request from this agent.
    pub(in crate::agent) fn record_homecoming(&mut self, first: u32) {
        let families = self.with_home_warden_mut().filter(|family| family.status.process.pid == first);
        for Family { status, .. } in families {
            (status.at, status.moving) = (status.home_name.clone(), false);
        }
    }

    pub(in crate::agent) fn set_direct_channel_rates(&mut self, socket: &Path, partners: Vec<(String, f64)>) {
        if let Some(family) = self.0.get_mut(socket) {
            family.direct_channel_rates = partners;
        }
    }

    /// Records whether the processes of the family at this socket may separate and migrate one by one. Returns whether
    /// its warden still has to be sent this value.
    pub(in crate::agent) fn set_may_migrate_apart(&mut self, socket: &Path, may_split: bool) -> bool {
        self.0.get_mut(socket).is_none_or(|family| family.may_separate.replace(may_split) != Some(may_split))
    }

    /// Adds a process to the family whose home warden traces it. The warden itself lists a new child only in its next
    /// status.
    pub(in crate::agent) fn add_deputy(&mut self, process: &Process) {
        let Process { pid, tracer, thread_count: threads, .. } = *process;
        let family = self.with_home_warden_mut().find(|family| tracer != 0 && family.status.pid == tracer);
        if let Some(family) = family.filter(|family| !family.contains(pid)) {
            let command = process.comm.clone();
            family.status.processes.push(ProcessStatus { pid, local_pid: pid, command, threads });
        }
    }

    /// Returns whether `pid` is a home warden, including one that is exiting because its family is back home.
    pub(in crate::agent) fn is_home_warden(&self, pid: u32) -> bool {
        self.0.values().any(|family| family.status.role == WardenRole::Home && family.status.pid == pid)
    }

    /// Returns the last status of the warden at this socket.
    pub(in crate::agent) fn status(&self, socket: &Path) -> Option<&WardenStatus> {
        self.0.get(socket).map(|family| &family.status)
    }

    /// Removes the family of a warden that has exited.
    pub(in crate::agent) fn remove(&mut self, socket: &Path) {
        self.0.remove(socket);
    }

    /// Removes the families whose warden's socket is not in `sockets`, and returns their socket paths. A warden that
    /// exits cleanly deletes its socket.
    pub(in crate::agent) fn retain_sockets(&mut self, sockets: &[PathBuf]) -> Vec<PathBuf> {
        self.0.extract_if(.., |socket, _| !sockets.contains(socket)).map(|(socket, _)| socket).collect()
    }

    /// Returns the family that contains the process with this PID, among those whose home is this node.
    pub(in crate::agent) fn by_home_pid(&self, pid: u32) -> Option<&Family> {
        self.away_or_moving().find(|family| family.contains(pid))
    }

    /// Returns the family of this node whose first process is `first`. That process may have exited before the others.
    pub(in crate::agent) fn by_first_process(&self, first: &ProcessId) -> Option<&Family> {
        self.away_or_moving().find(|family| family.status.process == *first)
    }

    /// Returns the PIDs in the family of this node whose first process is `first`, or only `first` if there is no such
    /// family.
    pub(in crate::agent) fn member_pids(&self, first: u32) -> Vec<u32> {
        let family = self.away_or_moving().find(|family| family.status.process.pid == first);
        family.map_or(vec![first], |family| family.pids().collect())
    }

    /// Returns the family of another home that has a body with this local PID.
    pub(in crate::agent) fn by_body_pid(&self, local_pid: u32) -> Option<&Family> {
        self.hosted()
            .find(|family| family.status.processes.iter().any(|process| process.local_pid == local_pid))
    }

    /// Iterates over the families whose home is this node and that are away or migrating. A process that is back home
    /// is an ordinary process again, even while its warden is still exiting.
    pub(in crate::agent) fn away_or_moving(&self) -> impl Iterator<Item = &Family> {
        let is_back_home = |status: &WardenStatus| status.at == status.home_name && !status.moving;
        let homes = self.0.values().filter(|family| family.status.role == WardenRole::Home);
        homes.filter(move |family| !is_back_home(&family.status))
    }

    /// Iterates over the families whose home is this node and that run on a guest.
    pub(in crate::agent) fn running_away(&self) -> impl Iterator<Item = &Family> {
        self.away_or_moving().filter(|family| family.status.at != family.status.home_name)
    }

    /// Iterates over the families that have a home warden on this node, including those that are back home.
    fn with_home_warden_mut(&mut self) -> impl Iterator<Item = &mut Family> {
        self.0.values_mut().filter(|family| family.status.role == WardenRole::Home)
    }

    /// Iterates over the families that this node hosts for other homes.
    pub(in crate::agent) fn hosted(&self) -> impl Iterator<Item = &Family> {
        self.0.values().filter(|family| family.status.role == WardenRole::Guest)
    }
}

#[expect(clippy::cast_precision_loss, reason = "a rate needs no more than 24 bits")]
fn rate_per_second(before: u64, after: u64, elapsed_s: f32) -> f32 {
    after.saturating_sub(before) as f32 / elapsed_s
}

/// Minimum interval for computing a rate. Shorter ones are dominated by noise.
const CALL_RATE_INTERVAL_MIN_S: f32 = 0.5;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use transport::{Epoch, KeyHash, NodeId, ProcessId};

    use super::*;

    fn status(role: WardenRole, calls: u64) -> WardenStatus {
        WardenStatus {
            pid: 100,
            key: KeyHash([3; 32]),
            role,
            process: ProcessId { home: NodeId([1; 32]), pid: 7, start_ticks: 1 },
            home_name: "alpha".into(),
            at: "bravo".into(),
            epoch: Epoch(1),
            moving: false,
            processes: vec![ProcessStatus { pid: 7, local_pid: 70, command: "sim".into(), threads: 1 }],
            calls,
            call_bytes: 10 * calls,
            effects: 0,
            refused_calls: vec![],
        }
    }

    #[test]
    fn rate_is_calls_divided_by_elapsed_time() {
        let (mut families, start) = (Families::default(), Instant::now());
        let socket = Path::new("/r/home-7-1.sock");
        assert!(families.update(socket, status(WardenRole::Home, 100), start));
        assert!(!families.update(socket, status(WardenRole::Home, 150), start + Duration::from_millis(10)));
        families.update(socket, status(WardenRole::Home, 300), start + Duration::from_secs(2));
        let family = families.by_home_pid(7).unwrap();
        assert_eq!((family.calls_per_s, family.call_bytes_per_s), (100.0, 1000.0));
        families.remove(socket);
        assert!(families.by_home_pid(7).is_none());
    }

    #[test]
    fn failed_migration_clears_the_moving_flag() {
        let (mut families, socket) = (Families::default(), Path::new("/r/home-7-1.sock"));
        families.update(socket, WardenStatus { moving: true, ..status(WardenRole::Home, 0) }, Instant::now());
        families.record_failed_migration(8);
        assert!(families.by_home_pid(7).unwrap().status.moving);
        families.record_failed_migration(7);
        assert!(!families.by_home_pid(7).unwrap().status.moving);
    }

    #[test]
    fn migration_applies_immediately_and_stale_status_is_ignored() {
        let (mut families, socket) = (Families::default(), Path::new("/r/home-7-1.sock"));
        let status_at = |at: &str, epoch| WardenStatus {
            at: at.into(),
            epoch: Epoch(epoch),
            ..status(WardenRole::Home, 0)
        };
        families.record_migration(socket, status_at("bravo", 1));
        assert_eq!(families.by_home_pid(7).unwrap().status.at, "bravo");
        families.record_migration(socket, status_at("alpha", 2));
        assert!(families.by_home_pid(7).is_none());
        families.update(socket, status_at("bravo", 1), Instant::now());
        assert!(families.by_home_pid(7).is_none());
        families.update(socket, status_at("charlie", 3), Instant::now());
        assert_eq!(families.by_home_pid(7).unwrap().status.at, "charlie");
    }

    #[test]
    fn family_is_removed_when_its_socket_disappears() {
        let (mut families, socket) = (Families::default(), PathBuf::from("/r/home-7-1.sock"));
        families.update(&socket, status(WardenRole::Home, 0), Instant::now());
        assert!(families.retain_sockets(std::slice::from_ref(&socket)).is_empty());
        assert_eq!(families.retain_sockets(&[]), [socket]);
        assert!(families.by_home_pid(7).is_none());
    }

    #[test]
    fn home_and_guest_families_are_distinguished() {
        let (mut families, now) = (Families::default(), Instant::now());
        families.update(Path::new("/r/guest.sock"), status(WardenRole::Guest, 0), now);
        assert!(families.by_home_pid(7).is_none());
        assert!(families.by_body_pid(7).is_none());
        assert_eq!(families.by_body_pid(70).unwrap().status.home_name, "alpha");
    }
}
