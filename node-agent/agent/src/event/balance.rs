//! The messages for load balancing and adoption.

use std::time::Duration;

use policy::balance::NodeNumber;
use policy::gossip::Message;
use protocol::balance::{CapacityReply, SlotGrant};
use protocol::control::AdoptionOutcome;
use transport::{Epoch, NodeId, ProcessId};

/// A message to the balancer from another node.
#[derive(Debug)]
pub(crate) enum BalancerMessage {
    /// A gossip message from a member.
    Gossip { message: Message },
    /// The reply to a capacity request, or `None` if the node did not reply.
    CapacityReplied { process: ProcessId, reply: Option<CapacityReply> },
    /// Home's decision on where a guest process of this node goes, or `None` if it stays.
    TargetDecided { process: ProcessId, to: Option<NodeNumber> },
}

/// An event of one run.
#[derive(Debug)]
pub(crate) enum AdoptionMessage {
    Sighted(Sighting),
    /// The warden's reply, or `None` if it was too busy to give one.
    LingerReplied {
        family: ProcessId,
        is_accepted: Option<bool>,
    },
    SlotsGranted(NodeId, Option<SlotGrant>),
    Adopted(Adoption),
    Ended(Adoption, AdoptionOutcome),
}

/// A process, and the family that is asked to adopt it.
#[derive(Clone, Debug)]
pub(crate) struct Adoption {
    pub(crate) process: ProcessId,
    pub(crate) family: ProcessId,
    pub(crate) guest: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) program: String,
}

/// The state of a run after one of its processes has started to compute or has ended.
#[derive(Debug, Default)]
pub(crate) struct Sighting {
    /// The runnable processes, ordered by their CPU time.
    pub(crate) computing: Vec<Computing>,
    /// The programs of the processes that have ended since the last sighting.
    pub(crate) ended_programs: Vec<String>,
    pub(crate) has_run_ended: bool,
}

/// A runnable process.
#[derive(Debug)]
pub(crate) struct Computing {
    pub(crate) process: ProcessId,
    pub(crate) cpu: Duration,
    /// The key of its program, unless it is still starting, is a mere fork, or has threads or too much memory.
    pub(crate) program: Option<String>,
}
