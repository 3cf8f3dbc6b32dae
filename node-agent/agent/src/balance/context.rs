//! The balancer's read-only view of the rest of the agent.

use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use policy::balance::NodeNumber;
use policy::balance::targets::may_be_same_version;
use protocol::peer::{BodySample, Member, NodeLoadSample};
use transport::{NodeId, ProcessId};

use crate::jobs::Jobs;
use crate::moves::{ActiveMoves, limits};
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::families::Family;

/// References to the current state of the agent's other components.
#[derive(Debug)]
pub(crate) struct Context<'a> {
    /// Start time of the agent. All times in the balancer are relative to it.
    pub(crate) started_at: Instant,
    /// Current time, relative to `started`.
    pub(crate) now: Duration,
    pub(crate) me: &'a Member,
    pub(crate) peers: &'a Peers,
    pub(crate) programs: &'a ProcessRegistry,
    pub(crate) moves: &'a ActiveMoves,
    pub(crate) jobs: &'a Jobs,
    pub(crate) cluster_state: &'a ClusterState,
    pub(crate) own_sample: NodeLoadSample,
}

impl Context<'_> {
    /// Returns whether a process of this home may run on `node`. A job is limited to the nodes that its user allows,
    /// and a confined process may not return home.
    pub(super) fn may_run_on(&self, process: &ProcessId, node: NodeNumber) -> bool {
        let pid = self.programs.representative_pid(process).unwrap_or(process.pid);
        match self.peers.name_of_number(node) {
            name if name == self.me.name => self.programs.confinement_of(pid).is_none(),
            name => self.programs.job_allows_node(self.cluster_state, pid, &name),
        }
    }

    /// Returns whether `node` is known to start wardens of another version than this build's, so that it would refuse a
    /// program that leaves this home now.
    pub(super) fn runs_another_version(&self, node: NodeNumber) -> bool {
        !may_be_same_version(Some(true), self.runs_current_version(node))
    }

    /// Returns whether a peer starts wardens of this build's version. `None` if that is unknown, or for this node.
    pub(super) fn runs_current_version(&self, node: NodeNumber) -> Option<bool> {
        limits::runs_current_version(self.peers, self.peers.id_of_number(node)?)
    }

    /// Returns whether `node` hosts the body of a process of this home.
    pub(super) fn is_hosted_by(&self, node: NodeId, process: &ProcessId) -> bool {
        process.home == self.me.id && self.peers.id_of(self.location(process)).is_ok_and(|id| id == node)
    }

    /// Returns whether the body of a process of this home is on another node.
    pub(super) fn is_away(&self, process: &ProcessId) -> bool {
        self.location(process) != self.me.name
    }

    /// Iterates over the bodies of a family of this home, as its guest has last reported them.
    pub(super) fn bodies(&self, family: &Family) -> impl Iterator<Item = &BodySample> {
        self.peers.bodies_at(&family.status.at).iter().filter(|body| body.family == family.status.process)
    }

    pub(super) fn size_mib(&self, family: &Family) -> f64 {
        self.bodies(family).map(|body| super::to_mib(body.rss_bytes)).sum()
    }

    fn location(&self, process: &ProcessId) -> &str {
        self.programs.families.by_first_process(process).map_or(&self.me.name, |family| &family.status.at)
    }

    /// Returns whether a process of this home is currently migrating.
    pub(super) fn is_moving(&self, process: &ProcessId) -> bool {
        let family = self.programs.families.by_first_process(process);
        process.home == self.me.id
            && (family.is_some_and(|family| family.status.moving) || self.moves.is_moving(*process))
    }

    /// Returns whether a guest process is currently migrating away from this node.
    pub(super) fn is_departing(&self, process: &ProcessId) -> bool {
        let mut guests = self.programs.families.hosted();
        guests.any(|family| family.status.process == *process && family.status.moving)
    }

    /// Returns whether a family is on its way to this node: a guest warden is waiting for it, or it is coming home.
    pub(super) fn is_arriving(&self, process: &ProcessId) -> bool {
        self.programs.families.hosted().any(|family| family.status.process == *process)
            || self.is_moving(process)
    }
}
