//! The migrations of this home's programs that are in progress. Each has a [`Mover`] and a task that communicates with
//! the home warden.

use std::collections::BTreeMap;
use std::time::Duration;

use machine::clock::unix_ms;
use machine::reason::{Reason, ReasonCode};
use protocol::api::Response;
use protocol::control::{FromWarden, ToWarden};
use protocol::view::{MoveInProgress, ProcessRef};
use tokio::sync::mpsc;
use transport::ProcessId;

use crate::event::{ReplySender, send_response};
use crate::mover::{self, Action, MoveCommand, Mover};

mod check;
pub(super) mod execute;
pub(super) mod limits;
pub(super) mod traffic;

/// All moves in progress, keyed by an ID that is never reused.
#[derive(Debug, Default)]
pub(super) struct ActiveMoves {
    active: BTreeMap<u64, ActiveMove>,
    last_move_id: u64,
    pub(super) traffic: traffic::MigrationTraffic,
}

#[derive(Debug)]
struct ActiveMove {
    mover: Mover,
    origin: MoveDetails,
    to_warden: Option<mpsc::Sender<ToWarden>>,
    progress: MoveInProgress,
}

/// The details of a request to migrate a family: its first process, its user, and the client or reason behind it.
#[derive(Debug)]
pub(super) struct MoveDetails {
    pub(super) command: String,
    /// The first process of the migrating family, which identifies that family.
    pub(super) first_process: ProcessId,
    /// UID of the process when its migration was requested.
    pub(super) uid: u32,
    pub(super) reply: Option<ReplySender>,
    pub(super) client_waits: bool,
    /// Why the load balancer started this migration; `None` for a manual one.
    pub(super) reason: Option<Reason>,
    /// For a manual migration, whether the family was already pinned (excluded from load balancing) before it.
    pub(super) was_pinned: Option<bool>,
}

impl ActiveMoves {
    /// Returns whether the family with this first process is moving.
    pub(super) fn is_moving(&self, first: ProcessId) -> bool {
        self.active.values().any(|active| active.origin.first_process == first)
    }

    /// Returns the first process of each family that is moving.
    pub(super) fn families(&self) -> impl Iterator<Item = ProcessId> {
        self.active.values().map(|active| active.origin.first_process)
    }

    /// Returns whether a move in progress was requested for the process with this PID.
    pub(super) fn is_requested_for_pid(&self, pid: u32) -> bool {
        self.active.values().any(|active| active.progress.process.pid == pid)
    }

    pub(super) fn progress(&self) -> Vec<MoveInProgress> {
        self.active.values().map(|active| active.progress.clone()).collect()
    }

    /// Returns the earliest deadline of all movers.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.active.values().map(|active| active.mover.deadline()).min()
    }

    pub(super) fn start_mover(
        &mut self,
        command: MoveCommand,
        origin: MoveDetails,
        now: Duration,
    ) -> (u64, Vec<Action>) {
        self.last_move_id += 1;
        let progress = MoveInProgress {
            process: ProcessRef { home: command.home.clone(), pid: command.pid },
            from: command.from.clone(),
            to: command.to.clone(),
            round: 0,
            bytes_sent: 0,
            bytes_total: None,
            started_unix_ms: unix_ms(),
            reason: origin.reason.clone().map(String::from),
        };
        let (mover, actions) = Mover::start(command, now);
        self.active.insert(self.last_move_id, ActiveMove { mover, origin, to_warden: None, progress });
        (self.last_move_id, actions)
    }
}

impl ActiveMove {
    fn send_to_warden(&self, message: ToWarden) {
        // If the task has ended, it reports that itself.
        let _ = self.to_warden.as_ref().map(|warden| warden.try_send(message));
    }

    fn report_progress(&mut self, round: u32, bytes_sent: u64, bytes_total: Option<u64>) {
        (self.progress.round, self.progress.bytes_sent) = (round, bytes_sent);
        self.progress.bytes_total = bytes_total.or(self.progress.bytes_total);
        // Leave room for the final response if the client is slow to read.
        if let Some(reply) =
            self.origin.reply.as_ref().filter(|reply| self.origin.client_waits && reply.capacity() > 1)
        {
            send_response(reply, Response::Progress { round, bytes_sent, bytes_total });
        }
    }
}

/// Replaces the home warden's description of a process by a refusal if the process has changed its UID since the
/// permission check.
fn refuse_if_uid_changed(event: mover::Event, uid: u32) -> mover::Event {
    match event {
        mover::Event::WardenMessage(FromWarden::Offer(offer)) if offer.needs.uid != uid => {
            let reason = "the process has changed to another user since the move was requested";
            mover::Event::WardenMessage(FromWarden::Refused(vec![ReasonCode::Privileges.because(reason)]))
        }
        event => event,
    }
}

/// Capacity of the channel for commands to the home warden. A migration sends at most three.
const QUEUED_WARDEN_COMMANDS_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_is_tracked_from_its_start_until_its_deadline() {
        let mut moves = ActiveMoves::default();
        let command = MoveCommand {
            pid: 8,
            home: "a".into(),
            from: "a".into(),
            to: "b".into(),
            sharing: protocol::control::Sharing::Together,
            dry_run: false,
            is_automatic: false,
        };
        let first = ProcessId { home: transport::NodeId([1; 32]), pid: 7, start_ticks: 1 };
        let origin = MoveDetails {
            command: "sim".into(),
            first_process: first,
            uid: 1000,
            reply: None,
            client_waits: false,
            reason: None,
            was_pinned: None,
        };
        let (move_id, actions) = moves.start_mover(command, origin, Duration::ZERO);
        assert!(matches!(actions.as_slice(), [Action::ConnectHomeWarden]));
        assert!(moves.is_moving(first) && moves.is_requested_for_pid(8) && !moves.is_requested_for_pid(7));
        let deadline = moves.next_deadline().unwrap();
        let mover = &mut moves.active.get_mut(&move_id).unwrap().mover;
        assert!(mover.step(deadline / 2, mover::Event::Tick).is_empty());
        let timed_out = mover.step(deadline, mover::Event::Tick);
        assert!(matches!(timed_out.as_slice(), [Action::Finish(_)]));
    }
}
