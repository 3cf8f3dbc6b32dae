//! Fetches the arguments of a user's processes from their homes.
//!
//! Status reports go to every node and so contain no arguments. A home sends them only when a user asks, and no agent
//! stores them.

use std::pin::pin;
use std::time::Duration;

use futures::{StreamExt, stream};
use machine::accounts::user_name;
use protocol::api::{PrivateDetails, Request, Response};
use protocol::exchange::Message;
use protocol::peer::PeerRequest;
use protocol::view::{NodeState, Process, ProcessRef};
use tokio::time::sleep;
use transport::endpoint::Connection;

use super::{send_forwarded, with_caller};
use crate::access::Caller;
use crate::access::private::Owner;
use crate::bounds::{VIEW_PROCESSES_MAX, truncate_command};
use crate::event::{ReplySender, send_response};
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::arguments::command_lines;

impl ProcessRegistry {
    /// Replies with the details that the caller may read: those of the other homes' processes to a local caller, and
    /// those of this node's to a forwarded request.
    pub(crate) fn reply_with_private_details(&self, caller: Caller, reply: ReplySender, peers: &Peers) {
        if caller.via.is_some() {
            return send_response(&reply, bounded_response(self.own_private_details(caller)));
        }
        let homes = match self.check_may_forward(caller) {
            Ok(()) => peers.homes_with_readable_processes(caller),
            Err(_) => Vec::new(),
        };
        let request = with_caller(caller, Request::PrivateDetails);
        let fetch = |(home, connection)| fetch_details(connection, home, request.clone());
        let fetches: Vec<_> = homes.into_iter().map(fetch).collect();
        tokio::spawn(async move {
            let replies = stream::iter(fetches).buffer_unordered(CONCURRENT_FETCHES_MAX);
            let mut replies = pin!(replies.take_until(sleep(FETCH_TIMEOUT)));
            let mut details = Vec::new();
            while details.len() < DETAILS_MAX {
                let Some(fetched) = replies.next().await else { break };
                details.extend(fetched);
            }
            send_response(&reply, bounded_response(details));
        });
    }

    fn own_private_details(&self, caller: Caller) -> Vec<PrivateDetails> {
        let processes = self.managed.pids().into_iter().filter_map(|pid| self.managed.snapshot(pid));
        let readable = processes.filter(|process| Owner::of_process(process).trusts(caller));
        let processes: Vec<_> = readable.take(VIEW_PROCESSES_MAX).collect();
        let mut lines = command_lines(&processes, caller);
        let details = processes.into_iter().map(|process| {
            let obstacle = self.migration_obstacle(process.pid);
            PrivateDetails {
                process: ProcessRef { home: self.supervisor.node_name.clone(), pid: process.pid },
                obstacle_code: obstacle.as_ref().map(|reason| reason.code),
                obstacle: obstacle.map(|reason| truncate_command(&reason.to_string())),
                command: lines.remove(&process.pid).unwrap_or(process.comm),
            }
        });
        details.collect()
    }
}

impl Peers {
    /// Returns the names and connections of the healthy nodes that report a process whose details the caller may read.
    fn homes_with_readable_processes(&self, caller: Caller) -> Vec<(String, Connection)> {
        // A home that has no name for the user reports the number.
        let names = [user_name(caller.uid), caller.uid.to_string()];
        let is_readable = |process: &Process| match caller.uid {
            0 => !names.contains(&process.user),
            _ => names.contains(&process.user),
        };
        let homes = self.members.iter().filter(|member| {
            self.state_of(member.id) == NodeState::Ok
                && self.report(member.id).is_some_and(|report| report.processes.iter().any(is_readable))
        });
        homes
            .filter_map(|home| Some((home.name.clone(), self.forwarding_connection(home.id).ok()?)))
            .collect()
    }
}

/// Returns what a home reveals about its own processes. If it refuses, they keep the names from its status report.
async fn fetch_details(connection: Connection, home: String, request: PeerRequest) -> Vec<PrivateDetails> {
    let Ok(Response::PrivateDetails(mut details)) = send_forwarded(&connection, &request, drop).await else {
        return Vec::new();
    };
    details.retain(|one| one.process.home == home);
    details.truncate(VIEW_PROCESSES_MAX);
    for one in &mut details {
        one.command = truncate_command(&one.command);
        one.obstacle = one.obstacle.as_deref().map(truncate_command);
    }
    details
}

/// Returns the response with as many of the details as fit in one message.
fn bounded_response(mut details: Vec<PrivateDetails>) -> Response {
    loop {
        let response = Response::PrivateDetails(details.clone());
        if details.is_empty() || response.fits_size_limit() {
            return response;
        }
        details.truncate(details.len() * 3 / 4);
    }
}

/// Number of processes at which no further homes' replies are added.
const DETAILS_MAX: usize = 8000;

/// Maximum number of homes that are asked at the same time for one caller.
const CONCURRENT_FETCHES_MAX: usize = 32;

/// How long `ps` and the dashboard wait for all homes together.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
