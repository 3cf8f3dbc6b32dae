//! Builds the view of the cluster, filtered by what the caller is allowed to see.

use std::collections::BTreeMap;

use machine::accounts::{is_in_group, user_name};
use machine::clock::unix_ms;
use machine::procfs;
use protocol::api::Response;
use protocol::peer::Report;
use protocol::view::{NodeState, Process, ProcessDetails, ProcessState, View, Viewer};

use super::{NodeSnapshot, VIEW_PROCESSES_MAX};
use crate::clients::access::Caller;
use crate::clients::permissions::{Action, HOMING_GROUP};
use crate::{Agent, view};

impl Agent {
    pub(crate) fn view_response(&mut self, caller: Caller, all: bool) -> Response {
        let report = self.updated_own_report();
        let nodes = self.node_snapshots(&report);
        let mut view = self.view_without_processes(&nodes, caller);
        view.processes = view::merged_processes(&nodes, |_| true);
        self.add_own_details(&mut view, caller);
        if all {
            self.add_unmanaged_processes(&mut view, caller);
        }
        view::shrink_to_fit_message(Response::View(Box::new(view)))
    }

    pub(super) fn updated_own_report(&mut self) -> Report {
        let closed = self.with_balancer(|balancer, context| balancer.closed_reason(context));
        self.reporter.updated_report(&mut self.programs, &self.moves, closed)
    }

    /// Returns what is known about this node, whose report is `own_report`, and then about each other member.
    pub(super) fn node_snapshots<'a>(&'a self, own_report: &'a Report) -> Vec<NodeSnapshot<'a>> {
        let own = NodeSnapshot {
            id: self.node.me.id,
            name: &self.node.me.name,
            state: NodeState::Ok,
            rtt_ms: None,
            last_seen_unix_ms: Some(unix_ms()),
            load_history: self.reporter.load_history.samples.clone(),
            report: Some(own_report),
        };
        let others = self.peers.members.iter().map(|member| {
            let peer = self.peers.get(member.id);
            NodeSnapshot {
                id: member.id,
                name: &member.name,
                state: self.peers.state_of(member.id),
                rtt_ms: peer.and_then(|peer| peer.rtt_ms()),
                last_seen_unix_ms: peer.and_then(|peer| peer.last_report_unix_ms),
                load_history: peer.map(|peer| peer.load_history.samples.clone()).unwrap_or_default(),
                report: self.peers.report(member.id),
            }
        });
        std::iter::once(own).chain(others).collect()
    }

    pub(super) fn view_without_processes(&self, nodes: &[NodeSnapshot<'_>], caller: Caller) -> View {
        let events = self.log.latest(EVENTS_SHOWN_MAX);
        let mut view = view::view_without_processes(&self.node.cluster_name, unix_ms(), nodes, events);
        let state = self.consensus.state();
        for node in &mut view.nodes {
            node.server = state.membership.by_name(&node.name).map(|(id, _)| state.membership.is_server(id));
        }
        view.viewer = Some(Viewer {
            uid: caller.uid,
            user: user_name(caller.uid),
            is_in_homing_group: caller.uid != 0 && is_in_group(caller.uid, HOMING_GROUP),
        });
        view
    }

    /// Adds what only this node knows about its processes, as far as the caller may read it.
    pub(super) fn add_own_details(&self, view: &mut View, caller: Caller) {
        view.processes.retain_mut(|process| {
            let managed =
                self.programs.managed.get(process.pid).filter(|_| process.home == self.node.me.name);
            let Some(managed) = managed else { return true };
            if caller.is_allowed(Action::ReadCommandLine, managed.uid) {
                process.command = view::truncate_command(&managed.command_line);
            }
            caller.is_allowed(Action::List, managed.uid)
        });
        self.programs.add_confinement_to_view(view);
        self.add_lineage(view, caller);
    }

    /// Returns the parent, job, migration obstacle and pin of a process of this node.
    pub(crate) fn lineage(&self, pid: u32) -> ProcessDetails {
        let managed = &self.programs.managed;
        let parent = managed.last_reading(pid).map(|observed| observed.process.parent);
        ProcessDetails {
            parent: parent.filter(|parent| managed.get(*parent).is_some()),
            job: self.programs.attempt_of(pid).map(|attempt| attempt.label.clone()),
            obstacle: self.programs.migration_obstacle(pid),
            pinned: self.programs.is_process_pinned(pid),
        }
    }

    /// Adds the parent, job, pin and migration obstacle of this node's processes to a view, and hides the obstacles
    /// that the caller may not read.
    fn add_lineage(&self, view: &mut View, caller: Caller) {
        for process in &mut view.processes {
            let managed = self.programs.managed.get(process.pid).filter(|_| process.home == view.node);
            if managed.is_some() {
                process.lineage = Some(self.lineage(process.pid));
            }
            if !managed.is_some_and(|managed| caller.is_allowed(Action::ReadCommandLine, managed.uid))
                && let Some(ProcessDetails { obstacle: Some(obstacle), .. }) = &mut process.lineage
            {
                let (home, pid) = (&process.home, process.pid);
                *obstacle = format!("the process's owner can see the reason with `homing why {home}/{pid}`");
            }
        }
    }

    /// Adds the processes of this node that are not managed but that the caller could migrate.
    fn add_unmanaged_processes(&self, view: &mut View, caller: Caller) {
        let own_namespace = procfs::network_namespace(0).ok();
        let mut allowed = BTreeMap::new();
        // These rows displace those of other homes, which a client can fetch in pages.
        let own_rows = view.processes.iter().take_while(|process| process.home == view.node).count();
        let other_homes = view.processes.split_off(own_rows);
        let free_rows = VIEW_PROCESSES_MAX.saturating_sub(own_rows);
        let others = procfs::processes().into_iter().filter(|process| {
            let is_managed = self.programs.managed.get(process.pid).is_some()
                || self.programs.families.by_home_pid(process.pid).is_some()
                // A new deputy is listed with its family after the warden's next status.
                || process.tracer != 0 && self.programs.families.is_home_warden(process.tracer);
            let is_body = self.programs.families.by_body_pid(process.pid).is_some();
            !(process.has_no_memory || process.zombie || is_managed || is_body)
                && *allowed.entry(process.uids[0]).or_insert_with(|| caller.may_migrate(process.uids[0]))
                && procfs::network_namespace(process.pid).ok() == own_namespace
        });
        view.processes.extend(others.take(free_rows).map(|process| Process {
            pid: process.pid,
            command: match caller.is_allowed(Action::ReadCommandLine, process.uids[0]) {
                true => view::truncate_command(&procfs::command_line(&process)),
                false => process.comm.clone(),
            },
            user: user_name(process.uids[0]),
            home: self.node.me.name.clone(),
            at: self.node.me.name.clone(),
            state: ProcessState::Home,
            threads: process.thread_count,
            rss_bytes: Some(process.rss_bytes),
            ..Process::default()
        }));
        view.processes.extend(other_homes);
        view.processes.truncate(VIEW_PROCESSES_MAX);
    }
}

/// Maximum number of events in one view.
const EVENTS_SHOWN_MAX: usize = 100;
