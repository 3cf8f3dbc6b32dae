//! The programs that this node tracks: those whose home it is, wherever their bodies run, and the guest processes that
//! it hosts.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use machine::away_task::AwayMark;
use machine::config::ConfigError;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::reason::{Reason, ReasonCode};
use machine::runs::RUNS_DIR_NAME;
use machine::shares::Quotas;
use ports::users::is_human_uid;
use protocol::control::{MoveReport, ProcessStatus, WardenRole, WardenStatus};
use protocol::view::EventKind;
use transport::{KeyHash, ProcessId};
use wardens::cooldown::ActiveCooldown;

use crate::access::{self, Caller};
use crate::log::EventSubject;
use crate::peers::Peers;
use crate::supervisor::WardenSupervisor;
use away_usage::{AwayUsageLedger, GuestUsageMeter};
use descendants::ProcScanner;
use families::{Families, Family};
use holds::Holds;
use inspection::ProcessInspector;
use managed::ManagedProcesses;
use restores::Restores;
use run_report::ObservedRuns;
use runs::Runs;
use temporary_files::TemporaryFiles;

mod activity;
pub(super) mod arguments;
pub(super) mod away_usage;
pub(super) mod background;
mod bodies;
pub(super) mod confine;
pub(super) mod descendants;
pub(super) mod families;
mod family_table;
mod holds;
pub(super) mod inspection;
pub(super) mod low_memory;
pub(super) mod managed;
pub(super) mod memory_credit;
mod pins;
mod requests;
mod restores;
pub(super) mod run_report;
pub(super) mod runs;
mod splitting;
pub(super) mod temporary_files;
pub(super) mod warden_events;

/// The agent's state about all local and guest programs.
#[derive(Debug)]
pub(super) struct ProcessRegistry {
    pub(super) managed: ManagedProcesses,
    pub(super) runs: Runs,
    pub(super) holds: Holds,
    /// Counts the helpers of checkpoints and restored programs.
    pub(super) checkpoint_helpers: Quotas,
    /// Counts the threads that inspect a job for its outlook. Its owner can block them.
    pub(super) surveys: Quotas,
    pub(super) restores: Restores,
    pub(super) temporary_files: Arc<TemporaryFiles>,
    pub(super) observed_runs: ObservedRuns,
    pub(super) proc_scanner: ProcScanner,
    pub(super) inspector: ProcessInspector,
    pub(super) away_usage: AwayUsageLedger,
    pub(super) guest_usage_meter: GuestUsageMeter,
    /// Users for whom the event log already says that they have reached the limit on managed processes.
    users_at_limit: HashSet<u32>,
    /// PID and start time of the first process of each task that has an [`AwayMark`].
    pub(super) away_tasks: HashSet<(u32, u64)>,
    /// The runs of suspended tasks. Their processes are not listed, and a drain does not wait for them.
    pub(super) frozen_runs: HashSet<RunMark>,
    /// Number of families that have been recovered since this agent started.
    pub(super) recovery_count: u64,
    /// The families that have a warden on this node.
    pub(super) families: Families,
    /// Starts wardens and finds their sockets.
    pub(super) supervisor: Arc<WardenSupervisor>,
}

impl ProcessRegistry {
    /// Loads the managed processes and the runs that a previous agent saved in `run_dir` during this boot.
    pub(super) fn load(supervisor: WardenSupervisor, run_dir: &Path) -> Result<ProcessRegistry, ConfigError> {
        Ok(ProcessRegistry {
            managed: ManagedProcesses::load(run_dir.join("care.json"))?,
            runs: Runs::load(run_dir.join(RUNS_DIR_NAME))?,
            holds: Holds::default(),
            checkpoint_helpers: Quotas::new(CHECKPOINT_HELPERS_MAX, CHECKPOINT_HELPERS_PER_USER_MAX),
            surveys: Quotas::new(SURVEYS_MAX, SURVEYS_PER_USER_MAX),
            restores: Restores::load(run_dir.join("restores.json"))?,
            temporary_files: Arc::new(TemporaryFiles::watch(run_dir)),
            observed_runs: ObservedRuns::default(),
            proc_scanner: ProcScanner::default(),
            inspector: ProcessInspector::default(),
            away_usage: AwayUsageLedger::default(),
            guest_usage_meter: GuestUsageMeter::default(),
            users_at_limit: HashSet::new(),
            away_tasks: AwayMark::list(&supervisor.sockets_dir).collect(),
            frozen_runs: HashSet::new(),
            recovery_count: 0,
            families: Families::default(),
            supervisor: Arc::new(supervisor),
        })
    }

    /// Polls the managed processes and drops the state of those that have exited. Returns the users who have just
    /// reached their limit on managed processes.
    pub(super) fn poll(&mut self) -> Vec<u32> {
        self.managed.poll();
        self.runs.remove_empty(self.managed.iter().filter_map(|(_, entry)| entry.run), Instant::now());
        for status in self.families.away_or_moving().map(|family| &family.status) {
            let run = status.processes.iter().find_map(|process| self.managed.get(process.pid)?.run);
            self.away_usage.track_family(status.process, run);
        }
        self.away_usage.remove_expired();
        let previous = std::mem::replace(&mut self.users_at_limit, self.managed.users_at_limit().collect());
        self.users_at_limit.difference(&previous).copied().collect()
    }

    /// Starts managing the new descendants of runs, and inspects the processes at home for anything that prevents their
    /// migration.
    pub(super) fn scan_and_inspect(&mut self) {
        self.manage_new_descendants();
        let process = |pid| Some((pid, &self.managed.last_reading(pid)?.process));
        let at_home: HashMap<_, _> = self.pids_at_home().into_iter().filter_map(process).collect();
        self.inspector.tick(&at_home);
    }

    /// Returns the managed processes that run at home and are not about to leave.
    pub(super) fn pids_at_home(&self) -> Vec<u32> {
        let members: HashSet<u32> = self.families.away_or_moving().flat_map(Family::pids).collect();
        // A warden lists a child that was forked away from home only in its next status.
        let wardens = self.families.away_or_moving().map(|family| family.status.pid);
        let wardens: HashSet<u32> = wardens.filter(|pid| *pid != 0).collect();
        let is_deputy = |pid: u32| {
            self.managed.last_reading(pid).is_some_and(|reading| wardens.contains(&reading.process.tracer))
        };
        self.managed.pids().into_iter().filter(|pid| !members.contains(pid) && !is_deputy(*pid)).collect()
    }

    /// Returns the cooldown of a process of this node that has recently come home by itself.
    pub(super) fn cooldown(&self, process: &ProcessId) -> Option<ActiveCooldown> {
        ActiveCooldown::read(&self.supervisor.sockets_dir, process.pid, process.start_ticks)
    }

    /// Returns why a managed process cannot leave its home, if that is known.
    pub(super) fn migration_obstacle(&self, pid: u32) -> Option<Reason> {
        let process = &self.managed.last_reading(pid)?.process;
        let hidden = || process.hidden_privileges(|| self.is_users_own(process));
        let privilege = process.extra_privileges().or_else(hidden).filter(|_| !self.supervisor.allow_root);
        let inspected = || self.inspector.obstacle(pid, |tracer| self.families.is_home_warden(tracer));
        let of_node =
            || self.supervisor.self_test.get().outgoing.map(|reason| reason.code.because(reason.text));
        let obstacle = privilege
            .map(|text| ReasonCode::Privileges.because(text))
            .or_else(|| self.device_obstacle(pid).map(|text| ReasonCode::Devices.because(text)))
            .or_else(of_node)
            .or_else(inspected);
        obstacle.filter(|_| self.families.by_home_pid(pid).is_none())
    }

    /// Finds a process of this node that the caller may migrate. If it has just been forked on a guest, it is added to its
    /// family.
    ///
    /// # Errors
    /// The errors of [`access::find_process`], `NotFound` if the PID is a guest process of another home, and
    /// `NotAllowed` for a forwarded request about a system service.
    pub(super) fn find_process(
        &mut self,
        pid: u32,
        caller: Caller,
        peers: &Peers,
    ) -> Result<Process, Failure> {
        let node_name = &self.supervisor.node_name;
        if let Some(family) = self.families.by_body_pid(pid) {
            let (home, first) = (&family.status.home_name, family.status.process.pid);
            let what = format!("cannot use process {pid} at {node_name}");
            let why = format!("it is a guest process, in the family of process {first} of {home}");
            let next = format!("name it by its home and its PID there: {home}/{first}");
            return Err(Failure::new(ExitCode::NotFound, what, why).with_advice(next));
        }
        let process = access::find_process(pid, caller, node_name, |netns| peers.node_name_by_netns(netns))?;
        // A service that root has started can hold groups and descriptors that its user alone would not get.
        let is_managed = self.managed.get(pid).is_some_and(|entry| entry.start_ticks == process.start_ticks)
            || self.families.by_home_pid(pid).is_some();
        if caller.via.is_some() && !is_managed && !process.uids.into_iter().all(is_human_uid) {
            return Err(access::home_only_failure(pid, node_name, "an unmanaged process of a system user"));
        }
        self.families.add_deputy(&process);
        Ok(process)
    }

    /// Returns the name of the node where a process of this home currently runs.
    pub(super) fn current_node(&self, pid: u32) -> String {
        let family = self.families.by_home_pid(pid);
        family.map_or_else(|| self.supervisor.node_name.clone(), |family| family.status.at.clone())
    }

    /// Returns the cluster-wide ID of the first process in this process's family.
    pub(super) fn first_process_of(&self, process: &Process) -> ProcessId {
        let own =
            ProcessId { home: self.supervisor.node_id, pid: process.pid, start_ticks: process.start_ticks };
        self.families.by_home_pid(process.pid).map_or(own, |family| family.status.process)
    }

    /// Returns the resident memory of a process's family, as last reported by its guest. The deputies at home hold no
    /// memory while the family is away.
    pub(super) fn family_rss_bytes(&self, pid: u32, peers: &Peers) -> u64 {
        let Some(family) = self.families.by_home_pid(pid).map(|family| &family.status) else { return 0 };
        let bodies = peers.bodies_at(&family.at).iter();
        bodies.filter(|body| body.family == family.process).map(|body| body.rss_bytes).sum()
    }

    /// Returns the PID that represents a family of this node: that of its first process, or of another member if the
    /// first has exited.
    pub(super) fn representative_pid(&self, first: &ProcessId) -> Option<u32> {
        let Some(family) = self.families.by_first_process(first) else { return Some(first.pid) };
        // The list of members is as old as the last status, so the PID may be another process's by now.
        let is_first_alive = procfs::start_ticks(first.pid).is_ok_and(|ticks| ticks == first.start_ticks);
        family.pids().find(|pid| (*pid == first.pid) == is_first_alive).or_else(|| family.pids().next())
    }

    /// Returns the managed processes in a family of this node. The first process may have exited before the others.
    pub(super) fn managed_members(&self, first: &ProcessId) -> Vec<u32> {
        let is_first = |pid: &u32| {
            self.managed.get(*pid).is_some_and(|managed| managed.start_ticks == first.start_ticks)
        };
        let members = self.families.by_first_process(first).into_iter().flat_map(Family::pids);
        let others = members.filter(|pid| *pid != first.pid && self.managed.get(*pid).is_some());
        std::iter::once(first.pid).filter(is_first).chain(others).collect()
    }

    /// Records a completed migration of a process of this node. The new location applies immediately, overriding
    /// earlier warden status.
    pub(super) fn record_migration(
        &mut self,
        pid: u32,
        first: ProcessId,
        command: &str,
        report: &MoveReport,
    ) {
        let first_process =
            ProcessStatus { pid: first.pid, local_pid: first.pid, command: command.to_owned(), threads: 1 };
        let status = WardenStatus {
            role: WardenRole::Home,
            epoch: report.epoch,
            moving: false,
            processes: vec![first_process],
            // Placeholder until the warden reports its status: no process has PID 0.
            ..WardenStatus::new(0, KeyHash([0; 32]), first, &self.supervisor.node_name, &report.at)
        };
        self.families.record_migration(&self.supervisor.home_socket(first.pid, first.start_ticks), status);
        self.managed.record_migration(pid, report.pause_us);
        self.away_usage.track_family(first, self.run_of(pid));
        if let Some(run) = self.run_of(pid).filter(|_| report.at != self.supervisor.node_name) {
            self.observed_runs.add_guest_cpu(&self.runs, run, &report.at, 0);
        }
    }

    /// Returns the subject of an event about a process of this home.
    pub(crate) fn event_subject(&self, pid: u32, kind: EventKind) -> EventSubject {
        EventSubject::process(&self.supervisor.node_name, pid).with_kind(kind)
    }
}

const CHECKPOINT_HELPERS_MAX: u64 = 4096;
const CHECKPOINT_HELPERS_PER_USER_MAX: u64 = 256;

const SURVEYS_MAX: u64 = 96;
const SURVEYS_PER_USER_MAX: u64 = 24;
