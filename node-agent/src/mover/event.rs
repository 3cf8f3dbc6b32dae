//! What a mover is told, and what it wants done.

use machine::exit::Failure;
use wardens::control::{Accept, FromWarden, MoveReport, Offer, ToWarden};

use super::place::Refusal;
use crate::api::Plan;

/// What is to be moved where.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// The pid at home.
    pub pid: u32,
    /// The home node.
    pub home: String,
    /// Where the body is.
    pub from: String,
    /// Where it shall go; equal to `home` for a recall.
    pub to: String,
    /// Only find out whether it would work.
    pub dry_run: bool,
}

/// What happened outside.
#[derive(Clone, Debug)]
pub enum Event {
    /// The warden of the process can be asked.
    WardenFound,
    /// The warden says something.
    WardenSaid(FromWarden),
    /// The warden could not be started or reached, or its socket closed.
    WardenLost(String),
    /// The warden is lost or has refused, and the process has ended.
    ProcessEnded,
    /// The target's agent started a warden of its own.
    Placed(Accept),
    /// The target's agent answered a dry run, or will not take the body.
    Checked(Vec<Refusal>),
    /// Time has passed.
    Tick,
}

/// What is to be done outside.
#[derive(Clone, Debug)]
pub enum Action {
    /// Start the home warden, or find the one that already keeps the process.
    FindWarden,
    /// Say this to the home warden.
    Tell(ToWarden),
    /// Ask the agent of `node` for a warden.
    Place {
        /// The target.
        node: String,
        /// What it is to hold.
        offer: Box<Offer>,
    },
    /// Ask the agent of `node` whether it would take the body.
    Check {
        /// The target.
        node: String,
        /// What it would hold.
        offer: Box<Offer>,
    },
    /// Tell whoever waits.
    Progress {
        /// Pre-copy round, from 1; 0 before the first.
        round: u32,
        /// Bytes sent so far.
        bytes_sent: u64,
    },
    /// Tell whoever waits that it is over.
    Finish(Outcome),
}

/// How a move ended.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The body runs there.
    Moved(MoveReport),
    /// It could.
    Possible(Plan),
    /// The program goes on where it was.
    Failed(Failure),
}
