//! Finds the managed processes at the two ends of each pipe or connection, and the rates between them. Their descriptors
//! are at their homes and their counters at their guests, which are queried only on demand.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::join_all;
use protocol::api::Connection;
use protocol::peer::{OpenEnd, PeerRequest, PeerResponse};
use protocol::rates::{ClusterRates, NodeRates};
use transport::ProcessId;

use super::{Agent, peers};
use sampler::{GuestWarden, NodeSample, SampleSources};
use shared_memory::SharingFamily;
use shares::Owners;

mod both_ends;
mod join;
pub mod rate_meter;
mod sampler;
mod scan;
mod shared_memory;
mod shares;

pub(super) use sampler::FlowSampler;

impl Agent {
    /// Returns the pipe and socket ends that this home's processes and all their descendants have open.
    pub(super) fn open_ends(&self) -> impl Future<Output = Vec<OpenEnd>> + use<> {
        self.sample_flows().map(|sample| sample.ends.clone())
    }

    /// Returns the connections between processes in the whole cluster, omitting nodes that do not reply.
    pub(super) fn connections(&self) -> impl Future<Output = Vec<Connection>> + use<> {
        let extract = |response| if let PeerResponse::OpenEnds(ends) = response { Some(ends) } else { None };
        let homes =
            self.collect_from_nodes((CAPABILITY_OPEN_ENDS, PeerRequest::OpenEnds), extract, self.open_ends());
        let owners = self.process_owners();
        async move { join::pair_ends(&homes.await, &owners) }
    }

    /// Returns the inodes of the pipes and sockets that this node's home wardens have open, which include those
    /// offloaded to direct channels.
    pub(super) fn offloaded_ends(&self) -> impl Future<Output = Vec<u64>> + use<> {
        self.sample_flows().map(|sample| sample.offloaded_inodes.clone())
    }

    /// Returns, for every node that replies, the inodes of the pipes and sockets that its home wardens have open.
    pub(super) fn all_offloaded_ends(&self) -> impl Future<Output = Vec<(String, Vec<u64>)>> + use<> {
        let extract =
            |response| if let PeerResponse::OffloadedEnds(inodes) = response { Some(inodes) } else { None };
        let request = (CAPABILITY_OFFLOADED_ENDS, PeerRequest::OffloadedEnds);
        self.collect_from_nodes(request, extract, self.offloaded_ends())
    }

    /// Returns the rates that this node measures.
    pub(super) fn node_rates(&self) -> impl Future<Output = NodeRates> + use<> {
        self.sample_flows().map(|sample| sample.rates.clone())
    }

    /// Returns the rates of the whole cluster, omitting nodes that do not reply or are too old to measure them.
    pub(super) fn cluster_rates(&self) -> impl Future<Output = ClusterRates> + use<> {
        let extract = |response| if let PeerResponse::Rates(rates) = response { Some(*rates) } else { None };
        let nodes =
            self.collect_from_nodes((CAPABILITY_RATES, PeerRequest::Rates), extract, self.node_rates());
        let owners = self.process_owners();
        async move { join::join_rates(&nodes.await, &owners) }
    }

    fn process_owners(&self) -> Owners {
        let mut owners = Owners::default();
        for member in self.peers.members.iter() {
            if let Some(report) = self.peers.report(member.id) {
                owners.add_home(&member.name, &report.processes);
            }
        }
        owners.add_home(&self.node.me.name, &self.reporter.report.processes);
        owners
    }

    /// Returns the user of another home's process, if that home has reported it.
    fn reported_user(&self, process: ProcessId) -> Option<String> {
        let rows = &self.peers.report(process.home)?.processes;
        rows.iter().find(|row| row.pid == process.pid).map(|row| row.user.clone())
    }

    fn sample_flows(&self) -> impl Future<Output = Arc<NodeSample>> + use<> {
        let families = &self.programs.families;
        let listed = self.reporter.report.processes.iter().map(|process| process.pid);
        let guests = families
            .running_away()
            .flat_map(|family| family.pids().map(move |pid| (pid, family.status.at.clone())));
        let guest_wardens = families.hosted_with_sockets().map(|(socket, family)| GuestWarden {
            pid: family.status.pid,
            socket: socket.clone(),
            home: family.status.home_name.clone(),
            user: self.reported_user(family.status.process),
            member_pids: family.pids().collect(),
            idle_since: family.activity.idle_since(),
        });
        let sharing = families.running_away().filter(|family| !family.status.home_shared.is_empty());
        let sharing_families = sharing.map(|family| {
            let ProcessId { pid, start_ticks, .. } = family.status.process;
            let socket = self.programs.supervisor.home_socket(pid, start_ticks);
            let usage = family.status.home_shared.clone();
            SharingFamily { socket: (!family.activity.is_idle()).then_some(socket), usage }
        });
        self.flow_sampler.clone().sample(SampleSources {
            node: self.node.me.name.clone(),
            pids: listed.chain(self.programs.managed.pids()).collect(),
            guests: guests.collect(),
            home_wardens: families.away_or_moving().map(|family| family.status.pid).collect(),
            guest_wardens: guest_wardens.collect(),
            sharing_families: sharing_families.collect(),
            ports_root: self.ports.as_ref().map(|ports| ports.publisher.root().to_owned()),
            migrated: self.moves.traffic.read(),
        })
    }

    /// Collects a value from this node and from every peer that has the given capability and replies, each with the
    /// node's name.
    fn collect_from_nodes<T, F: Future<Output = T>>(
        &self,
        (capability, request): (&str, PeerRequest),
        extract: fn(PeerResponse) -> Option<T>,
        own: F,
    ) -> impl Future<Output = Vec<(String, T)>> + use<T, F> {
        let others = self.peers.connections().filter(|(id, _)| self.peers.supports(*id, capability));
        let others: Vec<_> = others
            .map(|(id, connection)| (self.peers.name_of(id), connection.clone(), request.clone()))
            .collect();
        let me = self.node.me.name.clone();
        async move {
            let requests = others.into_iter().map(|(node, connection, request)| async move {
                let response = peers::send_request(&connection, &request).await;
                response.ok().and_then(extract).map(|value| (node, value))
            });
            let (nodes, own) = tokio::join!(join_all(requests), own);
            nodes.into_iter().flatten().chain([(me, own)]).collect()
        }
    }
}

/// Name of the capability with which a node advertises that it can list the pipe and socket ends of its processes.
pub(super) const CAPABILITY_OPEN_ENDS: &str = "tells ends";

/// Name of the capability with which a node advertises that it can list the pipe and socket ends that it has offloaded
/// to direct channels.
pub(super) const CAPABILITY_OFFLOADED_ENDS: &str = "tells lent ends";

/// Name of the capability with which a node advertises that it measures the rates of flows.
pub(super) const CAPABILITY_RATES: &str = "measures rates";

// These limits keep a reply within one message.
const OPEN_ENDS_MAX: usize = 5000;
const LISTED_LINKS_MAX: usize = 2500;
const LISTED_SHARERS_MAX: usize = 1000;
