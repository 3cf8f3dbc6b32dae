//! Connects the balancer to the rest of the agent, and executes the actions that it requests.

use cluster::membership::node_number;
use machine::clock::thread_cpu_time;
use machine::exit::{ExitCode, Failure};
use machine::procfs;
use machine::reason::{Reason, ReasonCode};
use policy::balance::{Cause, NodeNumber, ReturnReason};
use protocol::api::{MoveRequest, Target};
use protocol::control::MoveReport;
use protocol::peer::{PeerRequest, PeerResponse};
use protocol::view::EventLevel;
use transport::ProcessId;

use super::Agent;
use crate::access::Caller;
use crate::balance::{Action, Balancer, Context, is_superseded};
use crate::event::{BalancerMessage, Event};
use crate::log::EventSubject;

impl Agent {
    /// Calls `operation` with the balancer and a view of the agent's current state, then executes the queued actions.
    pub(crate) fn with_balancer<T>(&mut self, operation: impl FnOnce(&mut Balancer, &Context<'_>) -> T) -> T {
        let context = Context {
            started_at: self.started_at,
            now: self.started_at.elapsed(),
            me: &self.node.me,
            peers: &self.peers,
            programs: &self.programs,
            moves: &self.moves,
            jobs: &self.jobs,
            cluster_state: &self.consensus.state(),
            own_sample: self.reporter.report.sample,
        };
        let result = operation(&mut self.balancer, &context);
        for action in self.balancer.take_actions() {
            self.execute_balancer_action(action);
        }
        result
    }

    /// Does the balancer's periodic work, after a scan for new processes if it checks for migrations.
    pub(super) fn tick_balancer(&mut self) {
        if self.started_at.elapsed() < self.balancer.polls().next_at() {
            return self.with_balancer(Balancer::tick);
        }
        let before = thread_cpu_time();
        self.programs.scan_and_inspect();
        self.with_balancer(Balancer::tick);
        self.balancer.polls().record_cost(thread_cpu_time().saturating_sub(before));
    }

    fn execute_balancer_action(&mut self, action: Action) {
        match action {
            Action::SendGossip { to, bytes } => {
                let connections = self.peers.connections().filter(|(id, _)| to.contains(&node_number(*id)));
                connections.for_each(|(_, connection)| connection.send_datagram(bytes.clone()));
            }
            Action::RequestRebalance(request) => {
                let process = request.usage.process;
                self.peers.ask(process.home, PeerRequest::ProposeMove(request), move |response| {
                    // Older agents do not know rebalance requests, so the family stays.
                    let to = if let Some(PeerResponse::Decided(to)) = response { to } else { None };
                    Event::Balance(BalancerMessage::TargetDecided { process, to })
                });
            }
            Action::RequestCapacity { node, request } => {
                let process = request.usage.process;
                self.peers.ask(node, PeerRequest::Capacity(request), move |response| {
                    let reply =
                        if let Some(PeerResponse::Capacity(reply)) = response { Some(*reply) } else { None };
                    Event::Balance(BalancerMessage::CapacityReplied { process, reply })
                });
            }
            Action::StartMigration { negotiation, decision } => {
                let code = match decision.cause {
                    Cause::Benefit | Cause::Start => ReasonCode::Load,
                    Cause::Memory => ReasonCode::Memory,
                    Cause::Owner => ReasonCode::Reclaimed,
                    Cause::Drain => ReasonCode::Drained,
                    Cause::Recall => ReasonCode::Recalled,
                };
                let reason = code.because(decision.describe(|number| self.peers.name_of_number(number)));
                let started = self.start_automatic_move(negotiation.process(), decision.target.node, reason);
                let to = started.then_some(decision.target.node);
                self.balancer.finish_negotiation(*negotiation, to, self.started_at.elapsed());
            }
            Action::Recall { process, reason } => {
                let reason = match reason {
                    ReturnReason::Costly(cost) => {
                        ReasonCode::CallCost.because(format!("its calls overload its home; it {cost}"))
                    }
                    ReturnReason::Crowded { busy_count, guest } => {
                        let (demand, cores, at) =
                            (guest.demand(), guest.cores(), self.peers.name_of_number(guest.node));
                        ReasonCode::Spreading.because(format!(
                            "its processes can spread only from home; {busy_count} of them are busy at {at}, whose load is \
                             {demand:.1} on {cores:.1} cores"
                        ))
                    }
                };
                self.start_automatic_move(process, node_number(self.node.me.id), reason);
            }
            Action::Adoption(run, action) => self.execute_adoption_action(run, action),
            Action::LogEvent(text) => self.log.record_notices([(EventLevel::Info, text)]),
            Action::LogFailure { pid, failure } => {
                let owner = self.programs.managed.get(pid).map_or(0, |managed| managed.uid);
                let subject = EventSubject::process(&self.node.me.name, pid);
                let command =
                    self.programs.managed.last_reading(pid).map_or("", |reading| &reading.process.comm);
                let text = format!("{pid} {command} was not migrated");
                let subject =
                    subject.with_private_reason(owner, failure.stated_cause.because(failure.why.join("; ")));
                self.log_events([(EventLevel::Info, subject, text)]);
            }
        }
    }

    /// Starts a migration that no user has requested. Returns false if it is not allowed or not needed.
    pub(super) fn start_automatic_move(
        &mut self,
        process: ProcessId,
        to: NodeNumber,
        reason: Reason,
    ) -> bool {
        let target = Target::Node(self.peers.name_of_number(to));
        let Some(pid) = self.programs.representative_pid(&process) else { return false };
        let request = MoveRequest { pid, to: target, dry_run: false, wait: false };
        let sharing = self.with_balancer(|balancer, context| balancer.survey(context).sharing_of(&process));
        match self.check_move(Caller::ROOT, &request, sharing) {
            Ok(Some((program, order))) => {
                if to == node_number(self.node.me.id) {
                    self.balancer.on_transfer_started(process, self.started_at.elapsed());
                }
                self.start_move(&program, order, false, None, Some(reason));
                true
            }
            Ok(None) => false,
            Err(failure) => {
                self.on_move_failed(process, &failure, None);
                false
            }
        }
    }

    /// Handles the completed migration of a process of this home. If a user requested it, the process is pinned at the
    /// target.
    pub(crate) fn on_move_completed(
        &mut self,
        process: ProcessId,
        from: &str,
        report: &MoveReport,
        is_manual: bool,
    ) {
        self.with_balancer(|balancer, context| {
            balancer.on_move_completed(context, process, from, report, is_manual)
        });
        if is_manual {
            self.programs.pin(&process, true);
        } else {
            self.with_balancer(Balancer::update_warm_families);
        }
    }

    /// Handles a failed load-balancing migration of a process of this home.
    pub(crate) fn on_move_failed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
    ) {
        let Some(pid) = self.programs.representative_pid(&process).filter(|pid| !procfs::has_exited(*pid))
        else {
            // Short workers often end during their migration, which is no failure.
            return self.balancer.cancel_departure(process, self.started_at.elapsed());
        };
        if let Some(reading) = self.programs.managed.last_reading(pid)
            && let Some(reason) = failure.reason().filter(|_| !is_superseded(failure))
        {
            let failed = reading.process.clone();
            self.programs.report_failed_migration(&failed, &reason);
            if refused_by.is_none() && matches!(failure.code, ExitCode::Refused | ExitCode::NotAllowed) {
                self.programs.inspector.record_migration_refusal(failed, reason);
            }
        }
        self.with_balancer(|balancer, context| {
            balancer.on_move_failed(process, failure, refused_by, context.now)
        });
    }
}
