//! The inputs and outputs of the `Mover` state machine.

use machine::exit::Failure;
use protocol::api::MigrationPlan;
use protocol::control::{FromWarden, GuestWardenEndpoint, MoveReport, Offer, Sharing, ToWarden};

use super::place::Refusal;

/// A command to migrate a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MoveCommand {
    /// The pid at home.
    pub pid: u32,
    /// The home node.
    pub home: String,
    /// The node where the body currently runs.
    pub from: String,
    /// The destination node; equal to `home` for a recall.
    pub to: String,
    /// Whether the process leaves home with those that share its memory.
    pub sharing: Sharing,
    /// Whether to only check that the migration would work.
    pub dry_run: bool,
    /// Whether load balancing or an eviction has chosen this move, and no user.
    pub is_automatic: bool,
}

/// An input to the mover.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a migration has only a few events")]
pub enum Event {
    /// The home warden of the process is connected.
    HomeWardenConnected,
    /// The home warden has sent a message.
    WardenMessage(FromWarden),
    /// The warden could not be started or reached, or its socket closed.
    WardenLost(String),
    /// The process has exited. The agent sends this in place of the lost connection or refusal that the exit has
    /// caused.
    ProcessExited,
    /// The target's agent has started a guest warden.
    GuestWardenStarted(GuestWardenEndpoint),
    /// The target's agent has replied to a dry run, or has refused the family. Holds its reasons to refuse, if any.
    AdmissionReplied(Vec<Refusal>),
    /// Time has passed, so the mover must check its deadline.
    Tick,
}

/// An action that the agent must perform for the mover.
#[derive(Clone, Debug)]
pub enum Action {
    /// Start the home warden, or connect to the one that already manages the process.
    ConnectHomeWarden,
    /// Send this message to the home warden.
    SendToWarden(ToWarden),
    /// Ask the agent of `node` to start a guest warden.
    StartGuestWarden {
        /// Name of the target node.
        node: String,
        /// Description of the family that the target is to host.
        offer: Box<Offer>,
    },
    /// Ask the agent of `node` whether it would accept the family.
    CheckAdmission {
        /// Name of the target node.
        node: String,
        /// Description of the family that the target would host.
        offer: Box<Offer>,
    },
    /// Report progress to the waiting client.
    ReportProgress {
        /// Pre-copy round, from 1; 0 before the first.
        round: u32,
        /// Bytes sent so far.
        bytes_sent: u64,
        /// Bytes that will have been sent after the current round, if known.
        bytes_total: Option<u64>,
    },
    /// Report the outcome to the waiting client.
    Finish(MoveOutcome),
}

/// The outcome of a migration.
#[derive(Clone, Debug)]
pub enum MoveOutcome {
    /// The body now runs at the destination.
    Moved(MoveReport),
    /// The dry run found that the migration is possible.
    DryRunPassed(MigrationPlan),
    /// The migration failed or was refused. Unless the failure says otherwise, the program continues where it was.
    Failed(Failure),
}
