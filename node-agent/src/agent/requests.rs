//! Handles the requests of clients on the local socket.

use std::sync::Arc;

use machine::exit::{ExitCode, Failure};
use protocol::api::{Request, Response};

use super::access::Caller;
use super::balance::Balancer;
use super::consensus::{self, LeaveCheck};
use super::moves::send_response;
use super::why;
use super::{Agent, Event, Reply};

impl Agent {
    pub(super) fn handle_local_request(&mut self, caller: Caller, request: Request, reply: Reply) {
        // The request may name a process that started after the last scan.
        if matches!(
            request,
            Request::View { .. } | Request::Move(_) | Request::Why { .. } | Request::Pin { .. }
        ) {
            self.programs.find_descendants();
        }
        let response = match request {
            Request::Move(request) => return self.handle_move_request(caller, &request, reply),
            Request::Job(request) => {
                return self.with_jobs(|jobs, context| jobs.handle_request(context, caller, request, reply));
            }
            Request::Why { pid, node } => match self.prepare_why_query(caller, pid, node.as_deref()) {
                Ok(question) => {
                    let supervisor = Arc::clone(&self.programs.supervisor);
                    tokio::spawn(
                        async move { send_response(&reply, why::explain(&supervisor, question).await) },
                    );
                    return;
                }
                Err(failure) => Err(failure),
            },
            Request::View { all } => Ok(Response::View(Box::new(self.view(caller, all)))),
            Request::Register { alone } => self.register(caller, alone),
            Request::Confine(profile) => {
                let process = self.find_process(caller.pid.unwrap_or_default(), caller);
                let confined = process.and_then(|process| self.programs.confine(&process, profile));
                confined.map(|()| Response::Ack)
            }
            Request::Events { after } => {
                let (events, next) = self.log.events_after(after);
                Ok(Response::Events { events, next })
            }
            Request::TokenCreate { ttl, server } => {
                let admitter = self.credentials.admitter.clone();
                let operation = async move { admitter.create_token(ttl, server).await };
                return spawn_as_root(caller, "cannot create a token", reply, operation);
            }
            Request::TokenList => caller
                .require_root("cannot list tokens")
                .and_then(|()| self.credentials.admitter.list_tokens()),
            Request::TokenRevoke { id } => {
                let admitter = self.credentials.admitter.clone();
                let operation = async move { admitter.revoke_token(&id).await };
                return spawn_as_root(caller, "cannot revoke a token", reply, operation);
            }
            Request::NodeRevoke { name, .. } if name == self.node.me.name => {
                caller.require_root("cannot revoke a node").and_then(|()| {
                    let summary = format!("cannot revoke {name} at {name}");
                    let failure = Failure::new(ExitCode::Refused, summary, "a node cannot revoke itself");
                    Err(failure.next("homing leave"))
                })
            }
            Request::NodeRevoke { name, now } => {
                match caller
                    .require_root("cannot revoke a node")
                    .and_then(|()| self.with_leave_check(|check| check.check_revoke(&name, now)))
                {
                    Ok(()) => {
                        let member_id = self.peers.members.by_name(&name).map(|member| member.id);
                        let consensus_handle = self.consensus.participant.clone();
                        let operation =
                            async move { consensus::revoke(&consensus_handle, &name, member_id).await };
                        return spawn_as_root(caller, "cannot revoke a node", reply, operation);
                    }
                    Err(failure) => Err(failure),
                }
            }
            Request::Leave => {
                match caller
                    .require_root("cannot leave")
                    .and_then(|()| self.with_leave_check(|check| check.check_leave()))
                {
                    Ok(()) => {
                        let (consensus_handle, me, events) =
                            (self.consensus.participant.clone(), self.node.me.clone(), self.events.clone());
                        let dirs = self.node.dirs.clone();
                        tokio::spawn(async move {
                            let result = consensus::leave(&consensus_handle, &me).await;
                            let stop = result.is_ok();
                            // Delete this agent's own state, whichever directory the client was configured with.
                            let result = result.and_then(|response| {
                                let summary =
                                    "the node has left the cluster, but its local state could not be deleted";
                                let deleted = dirs.remove_node_files();
                                deleted.map_err(|error| {
                                    Failure::from_error(ExitCode::Failed, summary, &error)
                                })?;
                                Ok(response)
                            });
                            send_response(&reply, result.unwrap_or_else(Response::Failed));
                            // Let the client receive the reply before the agent exits.
                            reply.closed().await;
                            if stop {
                                let _ = events.send(Event::Stop).await;
                            }
                        });
                        return;
                    }
                    Err(failure) => Err(failure),
                }
            }
            Request::Drain { node, drains: draining } => {
                let handle = self.consensus.participant.handle().clone();
                let operation = async move { consensus::drain(&handle, &node, draining).await };
                return spawn_as_root(caller, "cannot drain or undrain a node", reply, operation);
            }
            Request::Reclaim => caller.require_root("cannot reclaim this machine").map(|()| {
                self.with_balancer(Balancer::reclaim);
                Response::Ack
            }),
            Request::Block { blocks: blocked } => caller
                .require_root("cannot block or unblock guest processes")
                .and_then(|()| self.with_balancer(|balancer, context| balancer.set_blocked(context, blocked)))
                .map(|()| Response::Ack),
            Request::BestNodes { memory_bytes } => {
                let nodes =
                    self.with_balancer(|balancer, context| balancer.best_nodes(context, memory_bytes));
                Ok(Response::BestNodes { nodes })
            }
            Request::Pin { pid, pinned } => self.pin(caller, pid, pinned),
            Request::CaStatus => Ok(self.credentials.ca_report(&self.consensus.state())),
            Request::RotateCa => {
                let admitter = self.credentials.admitter.clone();
                let operation = async move { admitter.rotate().await };
                return spawn_as_root(caller, "cannot rotate the cluster's CA", reply, operation);
            }
            Request::Connections => {
                let lookup = self.connections();
                tokio::spawn(async move { send_response(&reply, Response::Connections(lookup.await)) });
                return;
            }
            Request::OffloadedEnds => {
                let lookup = self.all_offloaded_ends();
                tokio::spawn(async move { send_response(&reply, Response::OffloadedEnds(lookup.await)) });
                return;
            }
            Request::Connectivity => {
                let (advertised_addr, others) = (self.node.me.addr, self.node.addresses.alternatives());
                let probes = self.peers.probe_all(&self.programs.supervisor, advertised_addr, others);
                tokio::spawn(async move { send_response(&reply, probes.await) });
                return;
            }
            Request::RaftStatus => {
                let consensus_handle = self.consensus.participant.clone();
                tokio::spawn(async move {
                    let status = consensus::raft_status(&consensus_handle).await;
                    send_response(&reply, status.unwrap_or_else(Response::Failed));
                });
                return;
            }
        };
        send_response(&reply, response.unwrap_or_else(Response::Failed));
    }

    /// Runs a check of what would be lost if a node left the cluster.
    fn with_leave_check<T>(&self, check: impl FnOnce(&LeaveCheck<'_>) -> T) -> T {
        check(&LeaveCheck {
            node: &self.node,
            admitter: &self.credentials.admitter,
            cluster_state: &self.consensus.state(),
            peers: &self.peers,
            programs: &self.programs,
        })
    }

    fn prepare_why_query(
        &mut self,
        caller: Caller,
        pid: u32,
        node: Option<&str>,
    ) -> Result<why::WhyQuery, Failure> {
        let process = self.find_process(pid, caller)?;
        let target = node.map(|name| self.peers.id_of(name)).transpose()?;
        let first = self.programs.process_id(self.programs.family_leader(&process));
        let gains = self.with_balancer(|balancer, context| balancer.estimate_gains(context, &first));
        Ok(why::WhyQuery::new(&self.programs, &self.peers, &process, target, gains))
    }

    fn register(&mut self, caller: Caller, is_alone: bool) -> Result<Response, Failure> {
        let summary = format!("cannot register at {}", self.node.me.name);
        let Some(pid) = caller.pid else {
            let reason = "your process is in a PID namespace that this agent cannot see, or is not the one that \
             opened the connection";
            return Err(
                Failure::new(ExitCode::NotStarted, summary, reason).next("start an agent in that namespace")
            );
        };
        let process = self.find_process(pid, caller)?;
        self.balancer.expect_workers(self.started.elapsed());
        let started = self.programs.start_run(&process, is_alone);
        let (mark, limit) = started.map_err(|error| Failure::new(ExitCode::NotStarted, summary, error))?;
        Ok(Response::Registered { mark: Some(mark), unmanaged: limit.map(|limit| limit.to_string()) })
    }

    /// Pins or unpins the run that contains a process.
    fn pin(&mut self, caller: Caller, pid: u32, pinned: bool) -> Result<Response, Failure> {
        let process = self.find_process(pid, caller)?;
        let first = self.programs.family_leader(&process);
        if self.programs.managed.get(first.0).is_none() {
            // Only managed processes migrate automatically, so start managing this one.
            self.programs.managed.manage(&process);
        }
        let family = self.programs.process_id(first);
        if self.programs.managed_members(&family).is_empty()
            && let Some(limit) = self.programs.managed.reached_limit(process.uids[0])
        {
            let summary =
                format!("cannot {} {pid} at {}", if pinned { "pin" } else { "unpin" }, self.node.me.name);
            let hint = "it is not managed, so it does not migrate automatically; try again when other processes have exited";
            return Err(Failure::new(ExitCode::Refused, summary, limit).next(hint));
        }
        self.programs.pin_run(&family, pinned);
        self.update_splitting();
        Ok(Response::Pinned { at: self.programs.current_node(pid) })
    }
}

/// Checks that the caller is root, then runs a request that needs a Raft commit in the background and replies when it
/// completes.
fn spawn_as_root(
    caller: Caller,
    summary: &str,
    reply: Reply,
    operation: impl Future<Output = Result<Response, Failure>> + Send + 'static,
) {
    if let Err(failure) = caller.require_root(summary) {
        return send_response(&reply, Response::Failed(failure));
    }
    tokio::spawn(async move { send_response(&reply, operation.await.unwrap_or_else(Response::Failed)) });
}
