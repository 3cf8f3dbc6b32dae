//! The programs that this node tracks: those whose home it is, wherever their bodies run, and the guest processes that
//! it hosts.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use machine::exit::{ExitCode, Failure};
use machine::proc::Process;
use transport::{KeyHash, ProcessId};
use wardens::control::{MoveReport, ProcessStatus, WardenRole, WardenStatus};

use crate::agent::access::{self, Caller};
use crate::agent::nursery::Nursery;
use crate::agent::peers::Peers;
use care::Care;
use descendants::Scanner;
use families::Families;
use inspection::Inspector;
use runs::Runs;
use stays::{AwayAccounts, GuestMeter};

pub(super) mod care;
pub(super) mod confine;
pub(super) mod descendants;
pub(super) mod families;
pub(super) mod inspection;
mod pins;
pub(super) mod runs;
mod splitting;
pub(super) mod stays;
pub(super) mod warden_news;

/// The agent's state about all local and guest programs.
#[derive(Debug)]
pub(super) struct Programs {
    /// The managed processes.
    pub(super) care: Care,
    pub(super) runs: Runs,
    pub(super) scanner: Scanner,
    pub(super) inspector: Inspector,
    pub(super) away: AwayAccounts,
    pub(super) guest_meter: GuestMeter,
    /// Users whose limit on managed processes has been reported in an event.
    full_users: HashSet<u32>,
    /// The families that have a warden on this node.
    pub(super) families: Families,
    /// Starts wardens and finds their sockets.
    pub(super) nursery: Arc<Nursery>,
}

impl Programs {
    pub(super) fn new(nursery: Nursery, care: Care, runs: Runs) -> Programs {
        Programs {
            care,
            runs,
            scanner: Scanner::default(),
            inspector: Inspector::default(),
            away: AwayAccounts::default(),
            guest_meter: GuestMeter::default(),
            full_users: HashSet::new(),
            families: Families::default(),
            nursery: Arc::new(nursery),
        }
    }

    /// Polls the managed processes and drops the state of those that have exited. Returns the users who have just
    /// reached their limit.
    pub(super) fn poll(&mut self) -> Vec<u32> {
        self.care.look();
        self.runs.retain(self.care.iter().filter_map(|(_, cared)| cared.run), Instant::now());
        for status in self.families.homes().map(|family| &family.status) {
            let run = status.processes.iter().find_map(|process| self.care.get(process.pid)?.run);
            self.away.open(status.process, run);
        }
        self.away.close_old();
        let known = std::mem::replace(&mut self.full_users, self.care.full_users().collect());
        self.full_users.difference(&known).copied().collect()
    }

    /// Finds new descendants and inspects the processes at home.
    pub(super) fn survey(&mut self) {
        self.find_descendants();
        let at_home =
            self.plain_pids().into_iter().filter_map(|pid| Some((pid, &self.care.seen(pid)?.process)));
        self.inspector.tick(&at_home.collect::<HashMap<_, _>>());
    }

    /// Returns the managed processes that run at home and are not about to leave.
    pub(super) fn plain_pids(&self) -> Vec<u32> {
        let statuses = || self.families.homes().map(|family| &family.status);
        let members: HashSet<u32> =
            statuses().flat_map(|status| &status.processes).map(|process| process.pid).collect();
        // A warden lists a child that was forked away from home only in its next status.
        let wardens: HashSet<u32> = statuses().map(|status| status.pid).filter(|pid| *pid != 0).collect();
        let is_deputy =
            |pid: u32| self.care.seen(pid).is_some_and(|seen| wardens.contains(&seen.process.tracer));
        self.care
            .iter()
            .map(|(pid, _)| pid)
            .filter(|pid| !members.contains(pid) && !is_deputy(*pid))
            .collect()
    }

    /// Returns why a managed process cannot leave its home, if that is known.
    pub(super) fn hold(&self, pid: u32) -> Option<String> {
        let privilege = self.care.seen(pid)?.process.privilege().filter(|_| !self.nursery.allow_root);
        let hold = privilege.or_else(|| self.inspector.hold(pid))?;
        self.families.of_home_pid(pid).is_none().then(|| hold.to_owned())
    }

    /// Finds a process of this node that the caller may migrate. `name_of_node` returns the name of the node that runs
    /// in a given network namespace of this machine.
    ///
    /// # Errors
    /// The errors of [`access::find`], and `NotFound` if the PID is a guest process of another home.
    pub(super) fn find(
        &self,
        pid: u32,
        caller: Caller,
        name_of_node: impl FnOnce(u64) -> Option<String>,
    ) -> Result<Process, Failure> {
        let here = &self.nursery.node_name;
        if let Some(family) = self.families.of_body(pid) {
            let (home, first) = (&family.status.home_name, family.status.process.pid);
            let what = format!("cannot use process {pid} at {here}");
            let why = format!("it is a body of {first} of {home}, that is, a guest process");
            let next = format!("run the command at {home}, where its PID is {first}");
            return Err(Failure::new(ExitCode::NotFound, what, why).next(next));
        }
        access::find(pid, caller, here, name_of_node)
    }

    /// Returns the name of the node where a process of this home currently runs.
    pub(super) fn residence(&self, pid: u32) -> String {
        let family = self.families.of_home_pid(pid);
        family.map_or_else(|| self.nursery.node_name.clone(), |family| family.status.at.clone())
    }

    /// Returns the PID and start time of the first process in this process's family.
    pub(super) fn first_of(&self, process: &Process) -> (u32, u64) {
        self.families.of_home_pid(process.pid).map_or((process.pid, process.start_ticks), |family| {
            (family.status.process.pid, family.status.process.start_ticks)
        })
    }

    /// Returns the cluster-wide ID of the local process with this PID and start time.
    pub(super) fn own_process(&self, (pid, start_ticks): (u32, u64)) -> ProcessId {
        ProcessId { home: self.nursery.node_id, pid, start_ticks }
    }

    /// Returns the resident memory of a process's family, as last reported by its guest. The deputies at home hold no
    /// memory while the family is away.
    pub(super) fn body_bytes(&self, pid: u32, peers: &Peers) -> u64 {
        let Some(family) = self.families.of_home_pid(pid).map(|family| &family.status) else { return 0 };
        let guest = peers.members.named(&family.at).and_then(|member| peers.get(member.id));
        let bodies = guest.and_then(|guest| guest.report.as_ref()).map_or(&[][..], |report| &report.bodies);
        bodies.iter().filter(|body| body.family == family.process).map(|body| body.rss_bytes).sum()
    }

    /// Returns the PID that represents a family of this node: that of its first process, or of another member if the
    /// first has exited.
    pub(super) fn living(&self, first: &ProcessId) -> Option<u32> {
        let Some(family) = self.families.of_first(first) else { return Some(first.pid) };
        let pids = || family.status.processes.iter().map(|process| process.pid);
        pids().find(|pid| *pid == first.pid).or_else(|| pids().next())
    }

    /// Returns the managed processes in a family of this node. The first process may have exited before the others.
    pub(super) fn cared_of(&self, first: &ProcessId) -> Vec<u32> {
        let is_first =
            |pid: &u32| self.care.get(*pid).is_some_and(|cared| cared.start_ticks == first.start_ticks);
        let family = self.families.of_first(first).into_iter().flat_map(|family| &family.status.processes);
        let others = family.map(|process| process.pid).filter(|pid| *pid != first.pid);
        let others = others.filter(|pid| self.care.get(*pid).is_some());
        std::iter::once(first.pid).filter(is_first).chain(others).collect()
    }

    /// Records a completed migration of a process of this node. The new location applies immediately, overriding
    /// earlier warden status.
    pub(super) fn has_moved(&mut self, pid: u32, first: (u32, u64), command: &str, report: &MoveReport) {
        let first_process =
            ProcessStatus { pid: first.0, local_pid: first.0, command: command.to_owned(), threads: 1 };
        let status = WardenStatus {
            // Placeholder until the warden reports its status: no process has PID 0.
            pid: 0,
            key: KeyHash([0; 32]),
            role: WardenRole::Home,
            process: self.own_process(first),
            home_name: self.nursery.node_name.clone(),
            at: report.at.clone(),
            epoch: report.epoch,
            moving: false,
            processes: vec![first_process],
            calls: 0,
            call_bytes: 0,
            effects: 0,
            refused_calls: Vec::new(),
        };
        self.families.moved(&self.nursery.home_socket(first.0, first.1), status);
        self.care.moved(pid, report.pause_us);
        self.away.open(self.own_process(first), self.run_of(pid));
    }
}
