//! The addresses, messages and timers of the simulation's actors.

use std::hash::{Hash, Hasher};
use std::mem::discriminant;

use cluster::raft_types::Message;
use handoff::{HandoffReply, HandoffRequest};
use protocol::control::{FromWarden, ToWarden};
use transport::Epoch;

use super::body::{Body, Reply};

/// The address of an actor. Each kind of actor has its own variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) enum Address {
    /// The agent of this node.
    Agent(usize),
    /// The Raft server in this node's agent.
    Server(usize),
    /// The home warden of this family, with the original process.
    Home(usize),
    /// The guest warden of this incarnation, with its body.
    Guest(u64),
}

#[derive(Clone, Debug)]
pub(super) enum SimMessage {
    /// A user requests migrating a family to a node.
    MoveRequest {
        family: usize,
        from: usize,
        to: usize,
    },
    /// A user kills the program.
    Kill,
    /// Agent to agent: start a guest warden.
    Place {
        ticket: u64,
        family: usize,
    },
    /// Reply to `Place`: the new warden's incarnation, or `None` if the request was refused.
    Placed {
        ticket: u64,
        accepted: Option<u64>,
    },
    ToWarden {
        ticket: u64,
        message: ToWarden,
    },
    FromWarden {
        ticket: u64,
        message: Box<FromWarden>,
    },
    WardenLost {
        ticket: u64,
    },
    /// A handoff request; `Accept` carries the process image.
    HandoffRequest(HandoffRequest, Option<Body>),
    /// A handoff reply; `Taken` carries the process image.
    HandoffReply(HandoffReply, Option<Body>),
    Call(Call),
    Return {
        thread: usize,
        seq: u64,
        reply: Reply,
    },
    Fenced(Epoch),
    Raft(Box<Message>),
    Ping,
    Pong,
    /// Sent by a node's agent: the addressed actor no longer exists.
    NoSuchActor(Address),
}

/// One forwarded call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Call {
    pub(super) epoch: Epoch,
    pub(super) thread: usize,
    pub(super) seq: u64,
    pub(super) argument: u64,
    /// The thread's call history. Real calls do not carry it; it exists for the invariant checker.
    pub(super) history: u64,
}

impl Hash for SimMessage {
    fn hash<H: Hasher>(&self, state: &mut H) {
        discriminant(self).hash(state);
        match self {
            SimMessage::MoveRequest { family, from, to } => (family, from, to).hash(state),
            SimMessage::Place { ticket, family } => (ticket, family).hash(state),
            SimMessage::Placed { ticket, accepted } => (ticket, accepted).hash(state),
            SimMessage::ToWarden { ticket, message } => (ticket, discriminant(message)).hash(state),
            SimMessage::FromWarden { ticket, message } => (ticket, discriminant(&**message)).hash(state),
            SimMessage::WardenLost { ticket } => ticket.hash(state),
            SimMessage::HandoffRequest(request, image) => (request, image).hash(state),
            SimMessage::HandoffReply(handoff_reply, image) => (handoff_reply, image).hash(state),
            SimMessage::Call(call) => call.hash(state),
            SimMessage::Return { thread, seq, reply } => (thread, seq, reply).hash(state),
            SimMessage::Fenced(epoch) => epoch.hash(state),
            SimMessage::Raft(message) => {
                let Message { kind, to, from, term, index, commit, .. } = &**message;
                (kind, to, from, term, index, commit).hash(state);
            }
            SimMessage::NoSuchActor(address) => address.hash(state),
            SimMessage::Kill | SimMessage::Ping | SimMessage::Pong => {}
        }
    }
}

/// The reason for which an actor set a timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Timer {
    /// A mover's deadline may have passed.
    Mover,
    /// The driver has finished this request.
    DriverDone(HandoffRequest),
    /// Time for a guest warden to check its lease.
    LeaseCheck,
    /// A thread has finished computing; valid only if its body's `run_id` is unchanged.
    Compute { thread: usize, run_id: u64 },
    /// A call may have to be resent.
    Resend { thread: usize, seq: u64, run_id: u64 },
    /// Writing the epoch record has finished; the flag says whether it succeeded.
    Recorded(Epoch, bool),
    /// This handoff step has timed out.
    StepTimeout(u64),
    /// The request of this handoff step may have been lost and should be resent.
    Retry(u64),
    /// A recovery point is due.
    PointDue,
    /// Time to send heartbeats and check the peers' liveness.
    Heartbeat,
    /// A system call completes now.
    CallDone { thread: usize, seq: u64 },
}
