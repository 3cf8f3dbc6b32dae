//! Connects the tasks whose memory is reserved at a guest to migrations.

use std::collections::BTreeSet;

use cluster::membership::node_number;
use cluster::queue::Command;
use machine::exit::{ExitCode, Failure, error_chain};
use machine::procfs::Process;
use machine::reason::ReasonCode;
use protocol::api::{Request, Response};

use super::Agent;
use crate::access::Caller;
use crate::event::{Event, ReplySender, send_response};
use crate::jobs::away::AwayAction;
use crate::mover::MoveCommand;

impl Agent {
    /// Takes the next step for each such task.
    pub(super) fn advance_away_tasks(&mut self) {
        self.away_tasks.update_marks(&self.jobs, &mut self.programs);
        if self.away_tasks.is_empty() || !self.jobs.is_cluster_state_current() {
            return;
        }
        // A warden may still be executing a migration that an earlier agent has started.
        let by_wardens = self.programs.families.away_or_moving().filter(|family| family.status.moving);
        let moving: BTreeSet<_> =
            by_wardens.map(|family| family.status.process).chain(self.moves.families()).collect();
        for action in self.with_away_tasks(|away, jobs, context| {
            away.advance(jobs, context, |process| moving.contains(&process))
        }) {
            match action {
                AwayAction::Migrate { process, to, reason } => {
                    _ = self.start_automatic_move(
                        process,
                        node_number(to),
                        ReasonCode::Reservation.because(reason),
                    )
                }
                AwayAction::Log(entry) => self.log_events([entry]),
            }
        }
    }

    /// Returns the command that takes a task's reservation along on a user's move, if one is needed.
    pub(super) fn reservation_for_move(
        &mut self,
        process: &Process,
        order: &MoveCommand,
    ) -> Result<Option<Command>, Failure> {
        self.away_tasks.update_marks(&self.jobs, &mut self.programs);
        let (first, to) = (self.programs.first_process_of(process), self.peers.id_of(&order.to)?);
        self.with_away_tasks(|away, jobs, context| {
            away.reserve_for_move(jobs, context, &first, to, order.dry_run)
        })
        .map_err(|reason| {
            let what = format!("cannot move {} ({}) to {}", process.pid, process.comm, order.to);
            Failure::new(ExitCode::Refused, what, reason)
                .with_advice("choose another node, or try again when a task there has ended")
        })
    }

    /// Moves a reservation, and then handles the user's request again.
    pub(super) fn reserve_and_repeat(
        &self,
        command: Command,
        caller: Caller,
        request: Request,
        reply: ReplySender,
    ) {
        let (raft, events) = (self.consensus.participant.handle().clone(), self.events.clone());
        tokio::spawn(async move {
            match jobs::propose(&raft, command).await {
                Ok(()) => Event::ClientRequest { caller, request, reply }.send_to(&events).await,
                Err(error) => {
                    let failure = Failure::new(
                        ExitCode::Failed,
                        "cannot reserve the job's --mem at the target",
                        error_chain(&error),
                    );
                    send_response(&reply, Response::Failed(failure.with_advice("try again")));
                }
            }
        });
    }
}
