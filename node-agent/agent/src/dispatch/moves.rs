//! Starts migrations, and informs the other components of their course and outcome.

use cluster::membership::node_number;
use machine::exit::{ExitCode, Failure};
use machine::procfs::Process;
use machine::reason::Reason;
use protocol::api::{MoveRequest, Request, Response};
use protocol::control::{Sharing, WardenStatus};
use protocol::view::{EventKind, EventLevel};

use super::Agent;
use crate::access::Caller;
use crate::event::{ReplySender, send_response};
use crate::mover::{self, Action, MoveCommand, MoveOutcome};
use crate::moves::MoveDetails;
use crate::moves::execute::FinishedMove;

impl Agent {
    /// Starts a move that a client requested, or returns the reason why it cannot start without replying.
    pub(super) fn handle_move_request(
        &mut self,
        caller: Caller,
        request: &MoveRequest,
        sharing: Sharing,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        self.record_homecomings();
        let Some((process, order)) = self.check_move(caller, request, sharing)? else {
            // Like any manual move, this pins the process where the user wants it.
            if !request.dry_run
                && let Some(reading) = self.programs.managed.last_reading(request.pid)
            {
                self.programs.pin(&self.programs.first_process_of(&reading.process), true);
            }
            let location = self.programs.current_node(request.pid);
            send_response(&reply, Response::AlreadyThere { at: location });
            return Ok(());
        };
        match self.reservation_for_move(&process, &order)? {
            None => self.start_move(&process, order, request.wait, Some(reply), None),
            Some(command) => {
                let kind = if sharing == Sharing::Alone { Request::MoveAlone } else { Request::Move };
                self.reserve_and_repeat(command, caller, kind(request.clone()), reply);
            }
        }
        Ok(())
    }

    /// Checks whether the requested move is allowed. Returns `None` if the process is already on the target.
    pub(super) fn check_move(
        &mut self,
        caller: Caller,
        request: &MoveRequest,
        sharing: Sharing,
    ) -> Result<Option<(Process, MoveCommand)>, Failure> {
        let process = self.programs.find_process(request.pid, caller, &self.peers)?;
        let cluster_state = self.consensus.state();
        let may_run_on = |node: &str| self.programs.job_allows_node(&cluster_state, process.pid, node);
        let order =
            self.moves.check_request(&process, request, sharing, &self.programs, &self.peers, may_run_on)?;
        Ok(order.map(|order| (process, order)))
    }

    /// Starts a migration. A manual one has a client's `reply` channel; an automatic one has the load balancer's
    /// `reason`.
    pub(super) fn start_move(
        &mut self,
        process: &Process,
        order: MoveCommand,
        wait: bool,
        reply: Option<ReplySender>,
        reason: Option<Reason>,
    ) {
        let order = MoveCommand { is_automatic: reason.is_some(), ..order };
        if !order.dry_run {
            if !order.is_automatic {
                self.programs.manage_for_move(process);
            }
            if let Some(reply) = &reply {
                let (from, to) = (order.from.clone(), order.to.clone());
                let text = format!("{} {}: moving {from} -> {to}", order.pid, process.comm);
                let kind = EventKind::MigrationStarted { from: from.clone(), to: to.clone() };
                self.log_events([(EventLevel::Info, self.programs.event_subject(order.pid, kind), text)]);
                if !wait {
                    send_response(reply, Response::Started { from, to });
                }
            }
        }
        let (first, command) = (self.programs.first_process_of(process), process.comm.clone());
        let was_pinned = (reason.is_none() && !order.dry_run).then(|| self.programs.has_own_pin(&first));
        if was_pinned.is_some() {
            // Pin now: an agent that restarts during the move would not know that a user requested it.
            self.programs.pin(&first, true);
        }
        let uid = process.uids[0];
        let origin =
            MoveDetails { command, first_process: first, uid, reply, client_waits: wait, reason, was_pinned };
        let (move_id, actions) = self.moves.start_mover(order, origin, self.started_at.elapsed());
        self.execute_mover_actions(move_id, actions);
    }

    /// Passes an event to the state machine of one migration, and executes the actions that it requests.
    pub(super) fn on_mover_event(&mut self, move_id: u64, event: mover::Event) {
        if matches!(event, mover::Event::HomeWardenConnected)
            && let Some(first) = self.moves.on_warden_connected(move_id, &self.programs, &self.events)
        {
            let may_send = self.balancer.gate().can_rebalance(&self.jobs);
            self.programs.send_may_migrate_apart(first, may_send);
        }
        let actions =
            self.moves.step(move_id, event, self.started_at.elapsed(), self.programs.supervisor.allow_root);
        self.execute_mover_actions(move_id, actions);
    }

    fn execute_mover_actions(&mut self, move_id: u64, actions: Vec<Action>) {
        for action in actions {
            if let Action::StartGuestWarden { offer, .. } = &action {
                self.balancer.record_warden_version(offer);
            }
            if let Some(finished) =
                self.moves.execute(move_id, action, &self.programs, &self.peers, &self.events)
            {
                return self.finish_move(finished);
            }
        }
    }

    fn finish_move(&mut self, finished: FinishedMove) {
        let FinishedMove { mover, origin, outcome } = &finished;
        let order = mover.command();
        let process = origin.first_process;
        match outcome {
            MoveOutcome::Moved(report) => {
                let members = self.programs.families.member_pids(&process);
                self.programs.record_migration(order.pid, origin.first_process, &origin.command, report);
                self.jobs.meter_migration(&self.programs, order.pid, Some(process));
                if order.from == order.home {
                    let members = [&members[..], &[order.pid]].concat();
                    self.programs.discount_forks_during_departure(&members, report.bytes_resident);
                } else {
                    self.programs.discount_forked_memory(&members, &order.from, &self.peers, &self.events);
                }
                self.on_move_completed(process, &order.from, report, origin.reason.is_none());
            }
            MoveOutcome::DryRunPassed(_) => {}
            MoveOutcome::Failed(failure) => {
                if failure.code != ExitCode::UnderWay {
                    self.programs.families.record_failed_migration(order.pid);
                    if let Some(was_pinned) = origin.was_pinned {
                        self.programs.pin(&process, was_pinned);
                    }
                }
                if origin.reason.is_some() {
                    let refusing_node =
                        mover.is_refused_by_target().then(|| self.peers.id_of(&order.to).ok());
                    self.on_move_failed(process, failure, refusing_node.flatten().map(node_number));
                }
            }
        }
        self.log_events(finished.log_entry());
        finished.reply();
        // Asking all wardens would make a series of migrations take quadratic time. A family from which this one has
        // just split still lists it.
        let lists_it = |status: &WardenStatus| status.processes.iter().any(|one| one.pid == process.pid);
        self.poll_new_wardens_and(|status| status.process == process || lists_it(status));
        if self.programs.is_reserved_away(&process) {
            self.advance_away_tasks();
        }
    }
}
