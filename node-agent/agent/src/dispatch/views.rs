//! Gathers the components' parts of what users look at: the view of the cluster, and flows.

use machine::accounts::{is_in_group, user_name};
use machine::clock::unix_ms;
use protocol::api::Response;
use protocol::api::pages::{ViewPage, ViewQuery};
use protocol::peer::Report;
use protocol::view::{View, Viewer};

use super::Agent;
use crate::access::Caller;
use crate::access::permissions::HOMING_GROUP;
use crate::flows::PendingSample;
use crate::view::page::select_homes;
use crate::view::{self, NodeSnapshot};

impl Agent {
    pub(super) fn view_response(&mut self, caller: Caller, all: bool) -> Response {
        let report = self.updated_own_report();
        let nodes = self.reporter.node_snapshots(&report, &self.peers);
        let mut view = self.view_without_processes(&nodes, caller);
        view.processes = view::merged_processes(&nodes, |_| true);
        self.programs.add_own_details(&mut view, caller);
        if all {
            self.programs.add_unmanaged_processes(&mut view, caller);
        }
        view::shrink_to_fit_message(Response::View(Box::new(view)))
    }

    pub(crate) fn view_page_response(&mut self, caller: Caller, query: &ViewQuery) -> Response {
        let updated = query.from_home.is_none().then(|| self.updated_own_report());
        let nodes =
            self.reporter.node_snapshots(updated.as_ref().unwrap_or(&self.reporter.report), &self.peers);
        let (homes, next_home) = select_homes(&nodes, query.from_home.as_deref());
        let mut page = ViewPage { next_home, ..ViewPage::default() };
        if query.from_home.is_none() {
            page.view = self.view_without_processes(&nodes, caller);
            page.load_sample_counts = self.reporter.load_sample_counts(&self.peers);
            page.omit_known_load_samples(query);
        } else {
            page.view.node.clone_from(&self.node.me.name);
        }
        page.view.processes = view::merged_processes(&nodes, |home| homes.contains(&home));
        self.programs.add_own_details(&mut page.view, caller);
        if query.from_home.is_none() {
            self.consensus.add_queue_to_view(&mut page.view, &self.node, &self.peers, &self.jobs);
        }
        view::shrink_to_fit_message(Response::ViewPage(Box::new(page)))
    }

    fn updated_own_report(&mut self) -> Report {
        let closed = self.balancer.gate().closed_reason(&self.jobs);
        self.reporter.updated_report(&mut self.programs, &self.moves, closed)
    }

    fn view_without_processes(&self, nodes: &[NodeSnapshot<'_>], caller: Caller) -> View {
        let events = self.log.latest(EVENTS_SHOWN_MAX, caller);
        let mut view = view::view_without_processes(&self.node.cluster_name, unix_ms(), nodes, events);
        let state = self.consensus.state();
        for node in &mut view.nodes {
            let Some((id, _)) = state.membership.by_name(&node.name) else { continue };
            node.server = Some(state.membership.is_server(id));
            (node.gpus, node.gpus_in_use) = state.queue.gpu_counts(id);
        }
        view.reporter_of_removal = self.peers.reporter_of_removal();
        view.viewer = Some(Viewer {
            uid: caller.uid,
            user: user_name(caller.uid),
            is_in_homing_group: caller.uid != 0 && is_in_group(caller.uid, HOMING_GROUP),
        });
        view
    }

    pub(super) fn sample_flows(&self) -> PendingSample {
        let ports_root = self.ports.as_ref().map(|ports| ports.publisher.root().to_owned());
        self.flow_sampler.sample_node(
            &self.reporter.report.processes,
            ports_root,
            &self.programs,
            &self.peers,
            &self.moves,
        )
    }
}

/// Maximum number of events in one view.
const EVENTS_SHOWN_MAX: usize = 100;
