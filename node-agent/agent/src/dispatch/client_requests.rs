//! Handles the requests of clients on the local socket, and those that other nodes forward.

use std::sync::Arc;

use futures::FutureExt;
use machine::exit::{ExitCode, Failure};
use machine::runs::LossPolicy;
use protocol::api::jobs::JobRequest;
use protocol::api::{ForwardedRequest, Request, Response};
use protocol::control::Sharing;
use transport::NodeId;

use super::Agent;
use crate::access::Caller;
use crate::balance::Balancer;
use crate::consensus::{self, LeaveCheck};
use crate::credentials::admission::TokenTerms;
use crate::event::{PendingResponses, ReplySender, reply_later, send_response};
use crate::forward::ForwardError;
use crate::metrics::usage_report::build_report;
use crate::why;

impl Agent {
    pub(super) fn handle_local_request(&mut self, caller: Caller, request: Request, reply: ReplySender) {
        // The request may name a process that started after the last scan.
        if let Request::View { .. }
        | Request::Move(_)
        | Request::MoveAlone(_)
        | Request::Why { .. }
        | Request::UsableCores
        | Request::HoldAtHome { .. }
        | Request::Pin { .. } = request
        {
            self.programs.manage_new_descendants();
        }
        if let Err(failure) = self.try_handle_local_request(caller, request, reply.clone()) {
            send_response(&reply, Response::Failed(failure));
        }
    }

    /// Replies to a local client's request, now or from a background task. If it returns an error, no reply has been
    /// sent.
    fn try_handle_local_request(
        &mut self,
        caller: Caller,
        request: Request,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let response = match request {
            Request::Move(request) => {
                return self.handle_move_request(caller, &request, Sharing::Together, reply);
            }
            Request::MoveAlone(request) => {
                return self.handle_move_request(caller, &request, Sharing::Alone, reply);
            }
            Request::Job(request) => return self.route_job_request(caller, request, reply),
            Request::AtNode { node, request } => {
                return self.handle_request_at_node(caller, &node, *request, reply);
            }
            Request::Signal { pid, signal } => {
                self.programs.signal_process(caller, pid, signal, &self.peers)?
            }
            Request::PrivateDetails => {
                self.programs.reply_with_private_details(caller, reply, &self.peers);
                return Ok(());
            }
            Request::Why { pid, node } => {
                let process = self.programs.find_process(pid, caller, &self.peers)?;
                let target = node.map(|name| self.peers.id_of(&name)).transpose()?;
                let first = self.programs.first_process_of(&process);
                let explanation =
                    self.with_balancer(|balancer, context| balancer.survey(context).explain(pid, &first));
                let without_memory = self
                    .with_away_tasks(|away, jobs, context| away.nodes_without_memory(jobs, context, &first));
                let query = why::PlacementQuery::new(
                    &self.programs,
                    &self.peers,
                    &process,
                    target,
                    explanation,
                    without_memory,
                );
                let supervisor = Arc::clone(&self.programs.supervisor);
                return reply_later(reply, async move { Ok(why::explain(&supervisor, query).await) });
            }
            Request::Outlook(query) => {
                let outlooks = self.with_jobs(|jobs, context| jobs.outlooks(context, caller, query));
                return reply_later(reply, outlooks.map(Response::Outlook).map(Ok));
            }
            Request::View { all } => self.view_response(caller, all),
            Request::ViewPage(query) => self.view_page_response(caller, &query),
            Request::Register { alone, fail_fast, stderr } => {
                let fails_fast = fail_fast.unwrap_or(self.programs.supervisor.runs_fail_fast);
                let on_loss = LossPolicy { fails_fast, stderr };
                let on_found = || self.balancer.polls().expect_new_workers(self.started_at.elapsed());
                self.programs.register_run(caller, alone, on_loss, on_found, &self.peers)?
            }
            Request::StartCheckpointHelper { token, restores } => {
                return self.start_checkpoint_helper(caller, token, restores, reply);
            }
            Request::HoldAtHome { pids } => return self.hold_at_home(caller, &pids, reply),
            Request::TemporaryUse { pid, started_unix_ms } => {
                return self.report_temporary_use(caller, pid, started_unix_ms, reply);
            }
            Request::Restores => Response::Restores(self.programs.restores.visible_to(caller.uid)),
            Request::RegisterRestored { pids, stderr, origin } => {
                let on_loss = LossPolicy { fails_fast: self.programs.supervisor.runs_fail_fast, stderr };
                self.balancer.polls().expect_new_workers(self.started_at.elapsed());
                self.programs.register_restored(caller, &pids, origin, on_loss, &self.peers)?
            }
            Request::UsableCores => Response::UsableCores(
                self.with_balancer(|balancer, context| balancer.survey(context).usable_cores(caller)),
            ),
            Request::RunReport { reaped_cpu_ms } => {
                return self.start_run_report(caller, reaped_cpu_ms, reply);
            }
            Request::Confine(profile) => {
                let process =
                    self.programs.find_process(caller.pid.unwrap_or_default(), caller, &self.peers)?;
                self.programs.confine(&process, profile)?;
                Response::Ack
            }
            Request::UsageReport(query) => {
                let state = self.jobs.settled_cluster_state();
                return reply_later(reply, async move { build_report(state.await, query).await });
            }
            Request::Metrics => {
                let input = self.reporter.metrics_input(&self.jobs, &self.peers);
                return reply_later(reply, async move { input.render().await.map(Response::Metrics) });
            }
            Request::Events { after } => {
                self.log.record_job_ends(&self.consensus.state());
                let (events, next) = self.log.events_after(after, caller);
                Response::Events { events, next }
            }
            Request::TokenCreate { ttl, server, further_uses, may_become_server } => {
                caller.require_root("cannot create a token")?;
                let admitter = self.credentials.join_authority.clone();
                let terms = TokenTerms { server, further_uses, may_become_server };
                return reply_later(reply, async move { admitter.create_token(ttl, terms).await });
            }
            Request::TokenList => {
                caller.require_root("cannot list tokens")?;
                self.credentials.join_authority.list_tokens()?
            }
            Request::TokenRevoke { id } => {
                caller.require_root("cannot revoke a token")?;
                let admitter = self.credentials.join_authority.clone();
                return reply_later(reply, async move { admitter.revoke_token(&id).await });
            }
            Request::NodeRevoke { name, now } => {
                caller.require_root("cannot revoke a node")?;
                if name == self.node.me.name {
                    let summary = format!("cannot revoke {name} at {name}");
                    let failure = Failure::new(ExitCode::Refused, summary, "a node cannot revoke itself");
                    return Err(failure.with_advice("homing leave"));
                }
                self.with_leave_check(|check| check.check_revoke(&name, now))?;
                let id = self.peers.members.by_name(&name).map(|member| member.id);
                let participant = self.consensus.participant.clone();
                return reply_later(reply, async move { consensus::revoke(&participant, &name, id).await });
            }
            Request::SetRole { name, server } => {
                return self.consensus.set_role(caller, &name, server, reply, &self.peers);
            }
            Request::Leave => {
                caller.require_root("cannot leave")?;
                self.with_leave_check(|check| check.check_leave())?;
                self.consensus.leave_cluster(reply, &self.node, &self.events);
                return Ok(());
            }
            Request::Drain { node, drains } => return self.set_drained(caller, node, (drains, false), reply),
            Request::DrainAndSuspend { node } => return self.set_drained(caller, node, (true, true), reply),
            Request::Reclaim => {
                if !self.node.owner_uids.contains(&caller.uid) {
                    let advice =
                        "use sudo, or ask root to make you this machine's owner: homing agent --owner USER";
                    caller
                        .require_root("cannot reclaim this machine")
                        .map_err(|failure| failure.with_advice(advice))?;
                }
                self.with_balancer(Balancer::reclaim_for_owner);
                Response::Ack
            }
            Request::Block { blocks } => {
                caller.require_root("cannot block or unblock guest processes")?;
                self.with_balancer(|balancer, context| balancer.set_blocked(context, blocks))?;
                Response::Ack
            }
            Request::BestNodes { memory_bytes } => Response::BestNodes {
                nodes: self
                    .with_balancer(|balancer, context| balancer.survey(context).best_nodes(memory_bytes)),
            },
            Request::Pin { pid, pinned } => {
                let process = self.programs.find_process(pid, caller, &self.peers)?;
                let may_send = self.balancer.gate().can_rebalance(&self.jobs);
                self.programs.handle_pin_request(&process, pinned, may_send)?
            }
            Request::CaStatus => self.credentials.ca_report(&self.consensus.state()),
            Request::RotateCa => {
                caller.require_root("cannot rotate the cluster's CA")?;
                let admitter = self.credentials.join_authority.clone();
                return reply_later(reply, async move { admitter.start_ca_rotation().await });
            }
            Request::Connections => {
                let found =
                    self.peers.process_connections(self.sample_flows(), &self.reporter.report.processes);
                return reply_later(reply, found.map(Response::Connections).map(Ok));
            }
            Request::Rates => {
                let found = self.peers.cluster_rates(self.sample_flows(), &self.reporter.report.processes);
                return reply_later(reply, found.map(Response::Rates).map(Ok));
            }
            Request::OffloadedEnds => {
                let found = self.peers.all_offloaded_ends(self.sample_flows());
                return reply_later(reply, found.map(Response::OffloadedEnds).map(Ok));
            }
            Request::Connectivity => {
                let (advertised, others) = (self.node.me.addr, self.node.addresses.alternative_addrs());
                let probes = self.peers.probe_warden_ports(&self.programs.supervisor, advertised, others);
                return reply_later(reply, probes.map(Ok));
            }
            Request::Settings => Response::Settings(self.node.settings.clone()),
            Request::UserMismatches => {
                let found = self.peers.find_user_mismatches(caller.uid);
                return reply_later(reply, found.map(Response::UserMismatches).map(Ok));
            }
            Request::NodeWork { node } => {
                consensus::node_work(self.consensus.participant.handle(), &self.peers, &node)?
            }
            Request::ExportState => return self.consensus.export_state(caller, &self.node, reply),
            Request::RaftStatus => {
                let participant = self.consensus.participant.clone();
                return reply_later(reply, async move { consensus::raft_status(&participant).await });
            }
        };
        send_response(&reply, response);
        Ok(())
    }

    fn set_drained(
        &self,
        caller: Caller,
        node: String,
        (drains, suspends): (bool, bool),
        reply: ReplySender,
    ) -> Result<(), Failure> {
        caller.require_root("cannot drain or undrain a node")?;
        let handle = self.consensus.participant.handle().clone();
        let action = format!("has {} {node}", if drains { "drained" } else { "undrained" });
        let reply = crate::event::log_action(reply, &self.events, caller, action);
        reply_later(reply, async move { consensus::drain(&handle, &node, drains, suspends).await })
    }

    /// Forwards a local caller's request to the named node. If it returns an error, no reply has been sent.
    fn handle_request_at_node(
        &mut self,
        caller: Caller,
        node: &str,
        request: Request,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        // This also applies if the node is this one: a wrapped submission would keep the owner that the client claims.
        if !request.is_forwardable() {
            return Err(ForwardError::NotForwardable.to_failure(node));
        }
        let id = self.peers.id_of(node)?;
        if id == self.node.me.id {
            self.handle_local_request(caller, request, reply);
            return Ok(());
        }
        self.peers.forward(id, caller, request, &reply, &self.programs)
    }

    /// Handles a request about jobs, or forwards it to a node that may act on the job. If it returns an error, no reply
    /// has been sent.
    fn route_job_request(
        &mut self,
        caller: Caller,
        mut request: JobRequest,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let route = self.jobs.route(caller, &mut request);
        let mut first_failure = None;
        for id in route.nodes {
            let reply = self.jobs.forwarded_reply(&request, &self.node.me, reply.clone());
            match self.peers.forward(id, caller, Request::Job(request.clone()), &reply, &self.programs) {
                Ok(()) => return Ok(()),
                Err(failure) => first_failure = first_failure.or(Some(failure)),
            }
        }
        if let Some(failure) = first_failure.filter(|_| !route.may_act_here) {
            return Err(failure);
        }
        self.with_jobs(|jobs, context| jobs.handle_request(context, caller, request, reply));
        Ok(())
    }

    /// Starts to handle a request that node `from` has forwarded.
    pub(crate) fn on_forwarded_request(
        &mut self,
        from: NodeId,
        forwarded: ForwardedRequest,
    ) -> PendingResponses {
        let (pending, reply) = self.forwarding_quotas.admit(from, &forwarded, &self.peers);
        if let Some(reply) = reply {
            let caller = Caller { uid: forwarded.uid, pid: None, via: Some(from) };
            self.handle_local_request(caller, forwarded.request, reply);
        }
        pending
    }

    /// Calls `check` with the state needed to determine which programs and jobs would be lost if a node left the
    /// cluster.
    fn with_leave_check<T>(&self, check: impl FnOnce(&LeaveCheck<'_>) -> T) -> T {
        check(&LeaveCheck {
            node: &self.node,
            has_ca_key: self.credentials.join_authority.has_ca_key(),
            cluster_state: &self.consensus.state(),
            peers: &self.peers,
            programs: &self.programs,
        })
    }
}
