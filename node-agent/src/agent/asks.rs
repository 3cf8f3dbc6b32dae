//! Handles the requests of clients on the local socket.

use std::sync::Arc;

use machine::exit::{ExitCode, Failure};

use super::access::Caller;
use super::balance::Balancer;
use super::consensus::{self, Leaving};
use super::moves::answer;
use super::why;
use super::{Agent, Event, Reply};
use crate::api::{Request, Response};

impl Agent {
    pub(super) fn on_asked(&mut self, caller: Caller, request: Request, reply: Reply) {
        // The request may name a process that started after the last scan.
        if matches!(
            request,
            Request::View { .. } | Request::Move(_) | Request::Why { .. } | Request::Pin { .. }
        ) {
            self.programs.find_descendants();
        }
        let response = match request {
            Request::Move(request) => return self.begin_move(caller, &request, reply),
            Request::Job(request) => {
                return self.ask_jobs(|jobs, context| jobs.on_asked(context, caller, request, reply));
            }
            Request::Why { pid, node } => match self.begin_why(caller, pid, node.as_deref()) {
                Ok(question) => {
                    let nursery = Arc::clone(&self.programs.nursery);
                    tokio::spawn(async move { answer(&reply, why::explain(&nursery, question).await) });
                    return;
                }
                Err(failure) => Err(failure),
            },
            Request::View { all } => Ok(Response::View(Box::new(self.view(caller, all)))),
            Request::Register { alone } => self.register(caller, alone),
            Request::Confine(profile) => {
                let process = self.find(caller.pid.unwrap_or_default(), caller);
                let confined = process.and_then(|process| self.programs.confine(&process, profile));
                confined.map(|()| Response::Agreed)
            }
            Request::Events { after } => {
                let (events, next) = self.log.after(after);
                Ok(Response::Events { events, next })
            }
            Request::TokenCreate { ttl, server } => {
                let admitter = self.credentials.admitter.clone();
                let asked = async move { admitter.create_token(ttl, server).await };
                return agree(caller, "cannot create a token", reply, asked);
            }
            Request::TokenList => caller
                .require_root("cannot list tokens")
                .and_then(|()| self.credentials.admitter.list_tokens()),
            Request::TokenRevoke { id } => {
                let admitter = self.credentials.admitter.clone();
                let asked = async move { admitter.revoke_token(&id).await };
                return agree(caller, "cannot revoke a token", reply, asked);
            }
            Request::NodeRevoke { name, .. } if name == self.node.me.name => {
                caller.require_root("cannot revoke a node").and_then(|()| {
                    let what = format!("cannot revoke {name} at {name}");
                    let failure = Failure::new(ExitCode::Refused, what, "a node cannot revoke itself");
                    Err(failure.next("homing leave"))
                })
            }
            Request::NodeRevoke { name, now } => {
                match caller
                    .require_root("cannot revoke a node")
                    .and_then(|()| self.leaving(|leaving| leaving.may_revoke(&name, now)))
                {
                    Ok(()) => {
                        let known = self.peers.members.named(&name).map(|member| member.id);
                        let part = self.consensus.part.clone();
                        let asked = async move { consensus::revoke(&part, &name, known).await };
                        return agree(caller, "cannot revoke a node", reply, asked);
                    }
                    Err(failure) => Err(failure),
                }
            }
            Request::Leave => {
                match caller
                    .require_root("cannot leave")
                    .and_then(|()| self.leaving(|leaving| leaving.may_leave()))
                {
                    Ok(()) => {
                        let (part, me, events) =
                            (self.consensus.part.clone(), self.node.me.clone(), self.events.clone());
                        let dirs = self.node.dirs.clone();
                        tokio::spawn(async move {
                            let left = consensus::leave(&part, &me).await;
                            let stop = left.is_ok();
                            // Delete this agent's own state, whichever directory the client was configured with.
                            let left = left.and_then(|response| {
                                let what = "the node has left the cluster, but its local state could not be deleted";
                                let forgotten = dirs.forget_node();
                                forgotten
                                    .map_err(|error| Failure::from_error(ExitCode::Failed, what, &error))?;
                                Ok(response)
                            });
                            answer(&reply, left.unwrap_or_else(Response::Failed));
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
            Request::Drain { node, drains } => {
                let handle = self.consensus.part.handle().clone();
                let asked = async move { consensus::drain(&handle, &node, drains).await };
                return agree(caller, "cannot drain or undrain a node", reply, asked);
            }
            Request::Reclaim => caller.require_root("cannot reclaim this machine").map(|()| {
                self.balance(Balancer::reclaim);
                Response::Agreed
            }),
            Request::Block { blocks } => caller
                .require_root("cannot block or unblock guest processes")
                .and_then(|()| self.balance(|balancer, context| balancer.block(context, blocks)))
                .map(|()| Response::Agreed),
            Request::Best { memory_bytes } => {
                let nodes = self.balance(|balancer, context| balancer.best(context, memory_bytes));
                Ok(Response::Best { nodes })
            }
            Request::Pin { pid, stays } => self.pin(caller, pid, stays),
            Request::Authority => Ok(self.credentials.report(&self.consensus.state())),
            Request::Rotate => {
                let admitter = self.credentials.admitter.clone();
                let asked = async move { admitter.rotate().await };
                return agree(caller, "cannot rotate the cluster's CA", reply, asked);
            }
            Request::Connections => {
                let found = self.connections();
                tokio::spawn(async move { answer(&reply, Response::Connections(found.await)) });
                return;
            }
            Request::LentEnds => {
                let found = self.all_lent_ends();
                tokio::spawn(async move { answer(&reply, Response::LentEnds(found.await)) });
                return;
            }
            Request::Passages => {
                let (told, others) = (self.node.me.addr, self.node.reach.others());
                let trying = self.peers.passages(&self.programs.nursery, told, others);
                tokio::spawn(async move { answer(&reply, trying.await) });
                return;
            }
            Request::RaftStatus => {
                let part = self.consensus.part.clone();
                tokio::spawn(async move {
                    let status = consensus::raft_status(&part).await;
                    answer(&reply, status.unwrap_or_else(Response::Failed));
                });
                return;
            }
        };
        answer(&reply, response.unwrap_or_else(Response::Failed));
    }

    /// Runs a check of what would be lost if a node left the cluster.
    fn leaving<T>(&self, ask: impl FnOnce(&Leaving<'_>) -> T) -> T {
        ask(&Leaving {
            node: &self.node,
            admitter: &self.credentials.admitter,
            agreed: &self.consensus.state(),
            peers: &self.peers,
            programs: &self.programs,
        })
    }

    fn begin_why(&mut self, caller: Caller, pid: u32, node: Option<&str>) -> Result<why::Question, Failure> {
        let process = self.find(pid, caller)?;
        let wanted = node.map(|name| self.peers.id_of(name)).transpose()?;
        let first = self.programs.own_process(self.programs.first_of(&process));
        let gains = self.balance(|balancer, context| balancer.gains(context, &first));
        Ok(why::Question::new(&self.programs, &self.peers, &process, wanted, gains))
    }

    fn register(&mut self, caller: Caller, is_alone: bool) -> Result<Response, Failure> {
        let what = format!("cannot register at {}", self.node.me.name);
        let Some(pid) = caller.pid else {
            let why = "your process is in a PID namespace that this agent cannot see, or is not the one that \
             opened the connection";
            return Err(
                Failure::new(ExitCode::NotStarted, what, why).next("start an agent in that namespace")
            );
        };
        let process = self.find(pid, caller)?;
        self.balancer.expect_workers(self.started.elapsed());
        let started = self.programs.start_run(&process, is_alone);
        let (mark, limit) = started.map_err(|error| Failure::new(ExitCode::NotStarted, what, error))?;
        Ok(Response::Registered { mark, unmanaged: limit.map(|limit| limit.to_string()) })
    }

    /// Pins or unpins the run that contains a process.
    fn pin(&mut self, caller: Caller, pid: u32, stays: bool) -> Result<Response, Failure> {
        let process = self.find(pid, caller)?;
        let first = self.programs.first_of(&process);
        if self.programs.care.get(first.0).is_none() {
            // Only managed processes migrate automatically, so start managing this one.
            self.programs.care.take(&process);
        }
        let family = self.programs.own_process(first);
        if self.programs.cared_of(&family).is_empty()
            && let Some(limit) = self.programs.care.reached_limit(process.uids[0])
        {
            let what =
                format!("cannot {} {pid} at {}", if stays { "pin" } else { "unpin" }, self.node.me.name);
            let next = "it is not managed, so it does not migrate automatically; try again when other processes have exited";
            return Err(Failure::new(ExitCode::Refused, what, limit).next(next));
        }
        self.programs.pin_run(&family, stays);
        self.update_splitting();
        Ok(Response::Pinned { at: self.programs.residence(pid) })
    }
}

/// Checks that the caller is root, then runs a request that needs a Raft commit in the background and replies when it
/// completes.
fn agree(
    caller: Caller,
    what: &str,
    reply: Reply,
    asked: impl Future<Output = Result<Response, Failure>> + Send + 'static,
) {
    if let Err(failure) = caller.require_root(what) {
        return answer(&reply, Response::Failed(failure));
    }
    tokio::spawn(async move { answer(&reply, asked.await.unwrap_or_else(Response::Failed)) });
}
