//! Finds the managed processes at the two ends of each pipe or connection, and the rates between them. Their descriptors
//! are at their homes and their counters at their guests, which are queried only on demand.

use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use protocol::api::Connection;
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::rates::ClusterRates;
use protocol::view::Process;
use transport::ProcessId;

use crate::moves::ActiveMoves;
use crate::peers::capabilities::{CAPABILITY_OFFLOADED_ENDS, CAPABILITY_OPEN_ENDS, CAPABILITY_RATES};
use crate::peers::{self, Peers};
use crate::programs::ProcessRegistry;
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

/// This node's sample, which is taken when it is awaited.
pub(super) type PendingSample = BoxFuture<'static, Arc<NodeSample>>;

impl FlowSampler {
    pub(crate) fn sample_node(
        &self,
        own_rows: &[Process],
        ports_root: Option<PathBuf>,
        programs: &ProcessRegistry,
        peers: &Peers,
        moves: &ActiveMoves,
    ) -> PendingSample {
        let families = &programs.families;
        let listed = own_rows.iter().map(|process| process.pid);
        let guests = families
            .running_away()
            .flat_map(|family| family.pids().map(move |pid| (pid, family.status.at.clone())));
        let guest_wardens = families.hosted_with_sockets().map(|(socket, family)| GuestWarden {
            pid: family.status.pid,
            socket: socket.clone(),
            home: family.status.home_name.clone(),
            user: peers.reported_user(family.status.process),
            member_pids: family.pids().collect(),
            idle_since: family.activity.idle_since(),
        });
        let sharing = families.running_away().filter(|family| !family.status.home_shared.is_empty());
        let sharing_families = sharing.map(|family| {
            let ProcessId { pid, start_ticks, .. } = family.status.process;
            let socket = programs.supervisor.home_socket(pid, start_ticks);
            let usage = family.status.home_shared.clone();
            SharingFamily { socket: (!family.activity.is_idle()).then_some(socket), usage }
        });
        let sources = SampleSources {
            node: peers.own_name.clone(),
            pids: listed.chain(programs.managed.pids()).collect(),
            guests: guests.collect(),
            home_wardens: families.away_or_moving().map(|family| family.status.pid).collect(),
            guest_wardens: guest_wardens.collect(),
            sharing_families: sharing_families.collect(),
            ports_root,
            migrated: moves.traffic.read(),
        };
        self.clone().sample(sources).boxed()
    }
}

impl Peers {
    /// Returns the connections between processes in the whole cluster, omitting nodes that do not reply.
    pub(crate) fn process_connections(
        &self,
        own: PendingSample,
        own_rows: &[Process],
    ) -> impl Future<Output = Vec<Connection>> + use<> {
        let extract = |response| if let PeerResponse::OpenEnds(ends) = response { Some(ends) } else { None };
        let homes = self.collect_from_nodes(
            (CAPABILITY_OPEN_ENDS, PeerRequest::OpenEnds),
            extract,
            own.map(|sample| sample.ends.clone()),
        );
        let owners = self.process_owners(own_rows);
        async move { join::pair_ends(&homes.await, &owners) }
    }

    /// Returns, for every node that replies, the inodes of the pipes and sockets that its home wardens have open.
    pub(crate) fn all_offloaded_ends(
        &self,
        own: PendingSample,
    ) -> impl Future<Output = Vec<(String, Vec<u64>)>> + use<> {
        let extract =
            |response| if let PeerResponse::OffloadedEnds(inodes) = response { Some(inodes) } else { None };
        let request = (CAPABILITY_OFFLOADED_ENDS, PeerRequest::OffloadedEnds);
        self.collect_from_nodes(request, extract, own.map(|sample| sample.offloaded_inodes.clone()))
    }

    /// Returns the rates of the whole cluster, omitting nodes that do not reply or are too old to measure them.
    pub(crate) fn cluster_rates(
        &self,
        own: PendingSample,
        own_rows: &[Process],
    ) -> impl Future<Output = ClusterRates> + use<> {
        let extract = |response| if let PeerResponse::Rates(rates) = response { Some(*rates) } else { None };
        let nodes = self.collect_from_nodes(
            (CAPABILITY_RATES, PeerRequest::Rates),
            extract,
            own.map(|sample| sample.rates.clone()),
        );
        let owners = self.process_owners(own_rows);
        async move { join::join_rates(&nodes.await, &owners) }
    }

    fn process_owners(&self, own_rows: &[Process]) -> Owners {
        let mut owners = Owners::default();
        for member in self.members.iter() {
            if let Some(report) = self.report(member.id) {
                owners.add_home(&member.name, &report.processes);
            }
        }
        owners.add_home(&self.own_name, own_rows);
        owners
    }

    /// Returns the user of another home's process, if that home has reported it.
    fn reported_user(&self, process: ProcessId) -> Option<String> {
        let rows = &self.report(process.home)?.processes;
        rows.iter().find(|row| row.pid == process.pid).map(|row| row.user.clone())
    }

    /// Collects a value from this node and from every peer that has the given capability and replies, each with the
    /// node's name.
    fn collect_from_nodes<T, F: Future<Output = T>>(
        &self,
        (capability, request): (&str, PeerRequest),
        extract: fn(PeerResponse) -> Option<T>,
        own: F,
    ) -> impl Future<Output = Vec<(String, T)>> + use<T, F> {
        let others = self.connections().filter(|(id, _)| self.supports(*id, capability));
        let others: Vec<_> =
            others.map(|(id, connection)| (self.name_of(id), connection.clone(), request.clone())).collect();
        let me = self.own_name.clone();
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

// These limits keep a reply within one message.
const OPEN_ENDS_MAX: usize = 5000;
const LISTED_LINKS_MAX: usize = 2500;
const LISTED_SHARERS_MAX: usize = 1000;
