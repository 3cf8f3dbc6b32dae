//! Builds the view of the cluster, filtered by what the caller is allowed to see.

use std::collections::BTreeMap;

use machine::accounts::user_name;
use machine::clock::unix_ms;
use machine::procfs;
use protocol::peer::Report;
use protocol::view::{NodeState, Process, ProcessDetails, ProcessState, View};

use super::{NodeSnapshot, VIEW_PROCESSES_MAX};
use crate::access::Caller;
use crate::access::private::Owner;
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::arguments::command_lines;
use crate::programs::managed::exec_lock;
use crate::report::NodeStatusReporter;

impl NodeStatusReporter {
    /// Returns what is known about this node, whose report is `own_report`, and then about each other member.
    pub(crate) fn node_snapshots<'a>(
        &'a self,
        own_report: &'a Report,
        peers: &'a Peers,
    ) -> Vec<NodeSnapshot<'a>> {
        let own = NodeSnapshot {
            id: peers.me,
            name: &peers.own_name,
            state: NodeState::Ok,
            rtt_ms: None,
            last_seen_unix_ms: Some(unix_ms()),
            load_history: self.load_history.samples.clone(),
            report: Some(own_report),
        };
        let others = peers.members.iter().map(|member| {
            let peer = peers.get(member.id);
            NodeSnapshot {
                id: member.id,
                name: &member.name,
                state: peers.state_of(member.id),
                rtt_ms: peer.and_then(|peer| peer.rtt_ms()),
                last_seen_unix_ms: peer.and_then(|peer| peer.last_report_unix_ms),
                load_history: peer.map(|peer| peer.load_history.samples.clone()).unwrap_or_default(),
                report: peers.report(member.id),
            }
        });
        std::iter::once(own).chain(others).collect()
    }
}

impl ProcessRegistry {
    /// Adds what only this node knows about its processes, as far as the caller may read it.
    pub(crate) fn add_own_details(&self, view: &mut View, caller: Caller) {
        let is_own = |process: &Process| process.home == self.supervisor.node_name;
        let own = view.processes.iter().filter(|process| is_own(process));
        let own: Vec<_> = own.filter_map(|process| self.managed.snapshot(process.pid)).collect();
        let mut lines = command_lines(&own, caller);
        for process in view.processes.iter_mut().filter(|process| is_own(process)) {
            if let Some(line) = lines.remove(&process.pid) {
                process.command = line;
            }
        }
        self.add_confinement_to_view(view);
        self.add_lineage(view, caller);
    }

    /// Returns the parent, job, migration obstacle and pin of a process of this node.
    pub(crate) fn lineage(&self, pid: u32) -> ProcessDetails {
        let managed = &self.managed;
        let parent = managed.last_reading(pid).map(|observed| observed.process.parent);
        let obstacle = self.migration_obstacle(pid);
        ProcessDetails {
            parent: parent.filter(|parent| managed.get(*parent).is_some()),
            job: self.attempt_of(pid).map(|attempt| attempt.label.clone()),
            obstacle_code: obstacle.as_ref().map(|reason| reason.code),
            obstacle: obstacle.map(String::from),
            pinned: self.is_process_pinned(pid),
            run: self.outlook_of_run(pid),
        }
    }

    /// Adds the parent, job, pin and migration obstacle of this node's processes to a view, and hides the obstacles
    /// that the caller may not read.
    fn add_lineage(&self, view: &mut View, caller: Caller) {
        for process in &mut view.processes {
            let managed = self.managed.get(process.pid).filter(|_| process.home == view.node);
            if managed.is_some() {
                process.lineage = Some(self.lineage(process.pid));
            }
            let own = managed.and_then(|_| self.managed.snapshot(process.pid));
            if !own.is_some_and(|own| Owner::of_process(&own).trusts(caller))
                && let Some(ProcessDetails { obstacle: Some(obstacle), obstacle_code, .. }) =
                    &mut process.lineage
            {
                let (home, pid) = (&process.home, process.pid);
                *obstacle = format!("the process's owner can see the reason with `homing why {home}/{pid}`");
                *obstacle_code = None;
            }
        }
    }

    /// Adds the processes of this node that are not managed but that the caller could migrate.
    pub(crate) fn add_unmanaged_processes(&self, view: &mut View, caller: Caller) {
        let own_namespace = procfs::network_namespace(0).ok();
        let mut allowed = BTreeMap::new();
        // These rows displace those of other homes, which a client can fetch in pages.
        let own_rows = view.processes.iter().take_while(|process| process.home == view.node).count();
        let other_homes = view.processes.split_off(own_rows);
        let free_rows = VIEW_PROCESSES_MAX.saturating_sub(own_rows);
        let others = exec_lock::unlocked_processes().into_iter().filter(|process| {
            let is_managed = self.managed.get(process.pid).is_some()
                || self.families.by_home_pid(process.pid).is_some()
                // A new deputy is listed with its family after the warden's next status.
                || process.tracer != 0 && self.families.is_home_warden(process.tracer);
            let is_body = self.families.by_body_pid(process.pid).is_some();
            !(process.has_no_memory || process.zombie || is_managed || is_body)
                && *allowed.entry(process.uids[0]).or_insert_with(|| caller.may_migrate(process.uids[0]))
                && procfs::network_namespace(process.pid).ok() == own_namespace
        });
        let others: Vec<_> = others.take(free_rows).collect();
        let mut lines = command_lines(&others, caller);
        view.processes.extend(others.into_iter().map(|process| Process {
            pid: process.pid,
            command: lines.remove(&process.pid).unwrap_or(process.comm),
            user: user_name(process.uids[0]),
            home: self.supervisor.node_name.clone(),
            at: self.supervisor.node_name.clone(),
            state: ProcessState::Home,
            threads: process.thread_count,
            rss_bytes: Some(process.rss_bytes),
            ..Process::default()
        }));
        view.processes.extend(other_homes);
        view.processes.truncate(VIEW_PROCESSES_MAX);
    }
}
