//! Chooses the node that handles a user's request about a job.
//!
//! A home acts on its own tasks. Only the job's origin, where it was submitted, and the Raft servers may act on the
//! tasks of all homes, and on tasks that have no home yet.

use std::collections::BTreeSet;

use cluster::queue::{Job, TaskId};
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use protocol::api::Response;
use protocol::api::jobs::JobRequest;
use protocol::peer::Member;
use tokio::sync::mpsc;
use transport::NodeId;

use super::Jobs;
use super::intake::UNCONFIRMED_HINT;
use super::output::AttemptToRead;
use crate::access::Caller;
use crate::access::private::Owner;
use crate::consensus::set_address_command;
use crate::event::{ReplySender, send_response};

/// Where a request about a job is handled.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JobRoute {
    /// The nodes to forward the request to, best first.
    pub(crate) nodes: Vec<NodeId>,
    /// Whether this node handles the request if it can be forwarded to none of them.
    pub(crate) may_act_here: bool,
}

impl JobRoute {
    const HERE: JobRoute = JobRoute { nodes: Vec::new(), may_act_here: true };
}

/// The target of a job request.
#[derive(Debug)]
enum Subject {
    /// The processes or the output at these homes.
    Homes(BTreeSet<NodeId>),
    /// The job's entry in the queue, which a node may also change while it runs one of the job's tasks.
    Queue { runs_here: bool },
}

impl Jobs {
    /// Returns where a request is handled. A request for output is fixed to the attempt whose home is chosen, because
    /// that node's copy of the queue may be newer or older.
    pub(crate) fn route(&self, caller: Caller, request: &mut JobRequest) -> JobRoute {
        // A request is forwarded at most once. The handler reports an unknown or forbidden job.
        let name = request.controlled_job().filter(|_| caller.via.is_none());
        let Some(Ok((job, index))) = name.map(|name| self.find_job(caller, name)) else {
            return JobRoute::HERE;
        };
        let (me, cluster_state) = (self.me.id, self.cluster_state());
        if !Owner::of_job(&job, me).trusts(caller) {
            // The origin compares the caller's name with its own for that user ID.
            let may_be_owner = job.owner.name.is_none() && caller.uid == job.owner.uid;
            let can_ask = may_be_owner && cluster_state.membership.nodes().contains_key(&job.origin);
            return if can_ask {
                JobRoute { nodes: vec![job.origin], may_act_here: false }
            } else {
                JobRoute::HERE
            };
        }
        let servers: Vec<NodeId> = cluster_state.membership.servers().map(|(id, _)| id).collect();
        // Root of a Raft server may act on root's jobs too, which a forwarded request may not.
        if job.origin == me || (caller.uid == 0 && servers.contains(&me)) {
            return JobRoute::HERE;
        }
        let subject = match request {
            JobRequest::Output { attempt, .. } => {
                let task = TaskId { job: job.id, index: index.unwrap_or(0) };
                let selected = AttemptToRead::select(&job, task, *attempt);
                *attempt = Some(selected.number);
                Subject::Homes(selected.home.into_iter().collect())
            }
            JobRequest::Kill { .. } | JobRequest::KillPart { .. } => {
                Subject::Homes(running_homes(&job, index))
            }
            _ => {
                let runs_here = running_homes(&job, None).contains(&me);
                // An array outlives its tasks here, and this node's permission may end before a server checks it. So
                // the request is forwarded if possible, which it is not for a job of root.
                if runs_here && (job.spec.array.is_none() || job.owner.uid == 0) {
                    return JobRoute::HERE;
                }
                Subject::Queue { runs_here }
            }
        };
        choose_route(&subject, me, job.origin, &servers)
    }

    /// Returns the channel for another node's response to `request`. The response to a change of the queue is passed
    /// on to `reply` only once this node's copy has the change, because the client's next query is answered from it.
    pub(crate) fn forwarded_reply(
        &self,
        request: &JobRequest,
        me: &Member,
        reply: ReplySender,
    ) -> ReplySender {
        // These need no quorum.
        if let JobRequest::Output { .. } | JobRequest::Kill { .. } | JobRequest::KillPart { .. } = request {
            return reply;
        }
        let (handle, barrier, (sender, mut receiver)) =
            (self.raft.clone(), set_address_command(me), mpsc::channel(1));
        tokio::spawn(async move {
            let response = tokio::select! {
                response = receiver.recv() => response,
                () = reply.closed() => None,
            };
            let Some(response) = response else { return };
            // A refusal, such as of a job that has finished, also tells the client about the queue.
            let is_decided =
                !matches!(&response, Response::Failed(failure) if failure.code != ExitCode::Refused);
            if is_decided && let Err(error) = handle.read_barrier(barrier).await {
                let summary =
                    "another node has replied to the command, but this one cannot confirm the result";
                let failure = Failure::from_error(ExitCode::NoAgent, summary, &error);
                return send_response(&reply, Response::Failed(failure.with_advice(UNCONFIRMED_HINT)));
            }
            send_response(&reply, response);
        });
        sender
    }
}

/// Returns the homes of a job's running tasks, or of only the task with this index.
fn running_homes(job: &Job, index: Option<u32>) -> BTreeSet<NodeId> {
    let tasks = job.stored_tasks().filter(|(own, _)| index.is_none_or(|index| index == *own));
    tasks.filter_map(|(_, task)| task.state.node()).collect()
}

/// Returns the route from node `me`, which is not the job's origin.
fn choose_route(subject: &Subject, me: NodeId, origin: NodeId, servers: &[NodeId]) -> JobRoute {
    let only_home = match subject {
        Subject::Homes(homes) if homes.iter().all(|home| *home == me) => return JobRoute::HERE,
        Subject::Homes(homes) => homes.first().copied().filter(|_| homes.len() == 1),
        Subject::Queue { .. } => None,
    };
    // Even a Raft server prefers to forward to the home, which then compares the user's name.
    if servers.contains(&me) {
        return JobRoute { nodes: only_home.into_iter().collect(), may_act_here: true };
    }
    let nodes = only_home.into_iter().chain([origin]).chain(servers.iter().copied());
    let may_act_here = matches!(subject, Subject::Queue { runs_here: true });
    JobRoute { nodes: nodes.unique().collect(), may_act_here }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_goes_to_its_only_home_then_to_the_origin_then_to_a_server() {
        let [me, origin, server, home, other_home] = [1, 2, 3, 4, 5].map(|byte| NodeId([byte; 32]));
        let homes = |homes: &[NodeId]| Subject::Homes(homes.iter().copied().collect());
        for (from, subject, nodes, may_act_here) in [
            (me, homes(&[]), vec![], true),
            (me, homes(&[me]), vec![], true),
            (me, homes(&[home]), vec![home, origin, server], false),
            (me, homes(&[origin]), vec![origin, server], false),
            (me, homes(&[me, home]), vec![origin, server], false),
            (me, Subject::Queue { runs_here: true }, vec![origin, server], true),
            (me, Subject::Queue { runs_here: false }, vec![origin, server], false),
            (server, homes(&[home]), vec![home], true),
            (server, homes(&[home, other_home]), vec![], true),
            (server, Subject::Queue { runs_here: false }, vec![], true),
        ] {
            let route = choose_route(&subject, from, origin, &[server]);
            assert_eq!(route, JobRoute { nodes, may_act_here }, "{subject:?}");
        }
    }
}
