//! Handles the requests of clients on the local socket, and those that other nodes forward.

use std::sync::Arc;

use futures::FutureExt;
use machine::exit::{ExitCode, Failure};
use machine::runs::LossPolicy;
use protocol::api::{Request, Response};
use protocol::control::Sharing;

use crate::balance::Balancer;
use crate::clients::access::Caller;
use crate::consensus::{self, LeaveCheck, RoleChange};
use crate::credentials::admission::TokenTerms;
use crate::moves::{send_response, why};
use crate::{Agent, Event, ReplySender};

impl Agent {
    pub(crate) fn handle_local_request(&mut self, caller: Caller, request: Request, reply: ReplySender) {
        // The request may name a process that started after the last scan.
        if let Request::View { .. }
        | Request::Move(_)
        | Request::MoveAlone(_)
        | Request::Why { .. }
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
                self.handle_move_request(caller, &request, Sharing::Together, reply);
                return Ok(());
            }
            Request::MoveAlone(request) => {
                self.handle_move_request(caller, &request, Sharing::Alone, reply);
                return Ok(());
            }
            Request::Job(request) => return self.route_job_request(caller, request, reply),
            Request::AtNode { node, request } => {
                return self.handle_request_at_node(caller, &node, *request, reply);
            }
            Request::Signal { pid, signal } => self.signal_process(caller, pid, signal)?,
            Request::PrivateDetails => {
                self.reply_with_private_details(caller, reply);
                return Ok(());
            }
            Request::Why { pid, node } => {
                let process = self.find_process(pid, caller)?;
                let target = node.map(|name| self.peers.id_of(&name)).transpose()?;
                let first = self.programs.first_process_of(&process);
                let (gains, shared_memory) = self.with_balancer(|balancer, context| {
                    (
                        balancer.estimate_gains(context, &first),
                        balancer.explain_shared_memory(context, pid, &first),
                    )
                });
                let query = why::PlacementQuery::new(
                    &self.programs,
                    &self.peers,
                    &process,
                    target,
                    gains,
                    shared_memory,
                );
                let supervisor = Arc::clone(&self.programs.supervisor);
                return reply_later(reply, async move { Ok(why::explain(&supervisor, query).await) });
            }
            Request::View { all } => self.view_response(caller, all),
            Request::ViewPage(query) => self.view_page_response(caller, &query),
            Request::Register { alone, fail_fast, stderr } => {
                let fails_fast = fail_fast.unwrap_or(self.programs.supervisor.runs_fail_fast);
                self.register_run(caller, alone, LossPolicy { fails_fast, stderr })?
            }
            Request::Confine(profile) => {
                let process = self.find_process(caller.pid.unwrap_or_default(), caller)?;
                self.programs.confine(&process, profile)?;
                Response::Ack
            }
            Request::UsageReport(query) => {
                let state = self.jobs.settled_cluster_state();
                let report =
                    async move { crate::metrics::usage_report::build_report(state.await, query).await };
                return reply_later(reply, report);
            }
            Request::Metrics => {
                let input = self.metrics_input();
                return reply_later(reply, async move { input.render().await.map(Response::Metrics) });
            }
            Request::Events { after } => {
                self.log.record_job_ends(&self.consensus.state());
                let (events, next) = self.log.events_after(after);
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
            Request::SetRole { name, server } => return self.set_role(caller, &name, server, reply),
            Request::Leave => return self.leave_cluster(caller, reply),
            Request::Drain { node, drains } => {
                caller.require_root("cannot drain or undrain a node")?;
                let handle = self.consensus.participant.handle().clone();
                return reply_later(reply, async move { consensus::drain(&handle, &node, drains).await });
            }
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
                nodes: self.with_balancer(|balancer, context| balancer.best_nodes(context, memory_bytes)),
            },
            Request::Pin { pid, pinned } => self.handle_pin_request(caller, pid, pinned)?,
            Request::CaStatus => self.credentials.ca_report(&self.consensus.state()),
            Request::RotateCa => {
                caller.require_root("cannot rotate the cluster's CA")?;
                let admitter = self.credentials.join_authority.clone();
                return reply_later(reply, async move { admitter.start_ca_rotation().await });
            }
            Request::Connections => {
                return reply_later(reply, self.connections().map(Response::Connections).map(Ok));
            }
            Request::Rates => return reply_later(reply, self.cluster_rates().map(Response::Rates).map(Ok)),
            Request::OffloadedEnds => {
                return reply_later(reply, self.all_offloaded_ends().map(Response::OffloadedEnds).map(Ok));
            }
            Request::Connectivity => {
                let (advertised, others) = (self.node.me.addr, self.node.addresses.alternative_addrs());
                let probes = self.peers.probe_warden_ports(&self.programs.supervisor, advertised, others);
                return reply_later(reply, probes.map(Ok));
            }
            Request::Settings => Response::Settings(self.node.settings.clone()),
            Request::UserMismatches => {
                return reply_later(
                    reply,
                    self.find_user_mismatches(caller.uid).map(Response::UserMismatches).map(Ok),
                );
            }
            Request::NodeWork { node } => {
                consensus::node_work(self.consensus.participant.handle(), &self.peers, &node)?
            }
            Request::RaftStatus => {
                let participant = self.consensus.participant.clone();
                return reply_later(reply, async move { consensus::raft_status(&participant).await });
            }
        };
        send_response(&reply, response);
        Ok(())
    }

    /// Promotes or demotes a node.
    fn set_role(&self, caller: Caller, name: &str, server: bool, reply: ReplySender) -> Result<(), Failure> {
        caller.require_root("cannot promote or demote a node")?;
        let (me, participant) = (self.node.me.id, self.consensus.participant.clone());
        let is_reachable = |id| id == me || self.peers.connection(id).is_ok();
        match RoleChange::check(&self.consensus.state(), name, server, is_reachable)? {
            Some(change) => reply_later(reply, change.commit(participant, me)),
            None => reply_later(reply, async { Ok(Response::Ack) }),
        }
    }

    /// Removes this node from the cluster, deletes its state and stops the agent.
    fn leave_cluster(&self, caller: Caller, reply: ReplySender) -> Result<(), Failure> {
        caller.require_root("cannot leave")?;
        self.with_leave_check(|check| check.check_leave())?;
        let (participant, events) = (self.consensus.participant.clone(), self.events.clone());
        let (me, dirs) = (self.node.me.clone(), self.node.dirs.clone());
        tokio::spawn(async move {
            let mut result = consensus::leave(&participant, &me).await;
            let has_left = result.is_ok();
            // Delete this agent's own state, whichever directory the client was configured with.
            if has_left && let Err(error) = dirs.remove_node_files() {
                let summary = "the node has left the cluster, but its local state could not be deleted";
                result = Err(Failure::from_error(ExitCode::Failed, summary, &error));
            }
            send_response(&reply, result.unwrap_or_else(Response::Failed));
            // Let the client receive the reply before the agent exits.
            reply.closed().await;
            if has_left {
                Event::Shutdown.send_to(&events).await;
            }
        });
        Ok(())
    }

    /// Calls `check` with the state needed to determine which programs and jobs would be lost if a node left the
    /// cluster.
    fn with_leave_check<T>(&self, check: impl FnOnce(&LeaveCheck<'_>) -> T) -> T {
        check(&LeaveCheck {
            node: &self.node,
            join_authority: &self.credentials.join_authority,
            cluster_state: &self.consensus.state(),
            peers: &self.peers,
            programs: &self.programs,
        })
    }

    fn register_run(
        &mut self,
        caller: Caller,
        is_alone: bool,
        on_loss: LossPolicy,
    ) -> Result<Response, Failure> {
        let summary = format!("cannot register at {}", self.node.me.name);
        let Some(pid) = caller.pid else {
            let reason = "your process is in a PID namespace that this agent cannot see, or is not the one that \
             opened the connection";
            let hint = "start an agent in your PID namespace";
            return Err(Failure::new(ExitCode::NotStarted, summary, reason).with_advice(hint));
        };
        let process = self.find_process(pid, caller)?;
        self.balancer.expect_new_workers(self.started_at.elapsed());
        let started = self.programs.start_run(&process, is_alone, on_loss);
        let (mark, limit) = started.map_err(|error| Failure::new(ExitCode::NotStarted, summary, error))?;
        Ok(Response::Registered {
            mark: Some(mark),
            unmanaged: limit.map(|limit| limit.to_string()),
            fails_fast: on_loss.fails_fast && limit.is_none(),
        })
    }

    /// Excludes the run that contains a process from load balancing, or includes it again.
    fn handle_pin_request(&mut self, caller: Caller, pid: u32, pinned: bool) -> Result<Response, Failure> {
        let process = self.find_process(pid, caller)?;
        let first = self.programs.first_process_of(&process);
        if self.programs.managed.get(first.pid).is_none() {
            // Only managed processes migrate automatically, so start managing this one.
            self.programs.managed.manage(&process);
        }
        if self.programs.managed_members(&first).is_empty()
            && let Some(limit) = self.programs.managed.reached_limit(process.uids[0])
        {
            let summary =
                format!("cannot {} {pid} at {}", if pinned { "pin" } else { "unpin" }, self.node.me.name);
            let hint = "it is not managed, so it does not migrate automatically; try again when other processes have exited";
            return Err(Failure::new(ExitCode::Refused, summary, limit).with_advice(hint));
        }
        self.programs.pin_run(&first, pinned);
        self.send_may_migrate_apart_to_all();
        let has_others_in_run = self.programs.has_others_in_run(&first, pid);
        Ok(Response::Pinned { at: self.programs.current_node(pid), has_others_in_run })
    }
}

/// Replies to a local client from a background task once `operation` has completed. Always returns `Ok`.
fn reply_later(
    reply: ReplySender,
    operation: impl Future<Output = Result<Response, Failure>> + Send + 'static,
) -> Result<(), Failure> {
    tokio::spawn(async move { send_response(&reply, operation.await.unwrap_or_else(Response::Failed)) });
    Ok(())
}
