//! `homing raft status`.

use itertools::Itertools;
use machine::exit::Failure;
use protocol::api::{RaftReport, Request};
use serde::Serialize;

use super::args::CommonArgs;
use super::table::{Table, cell};
use super::{print, print_versioned, request_agent, use_colour};

/// Printed by `homing raft status`.
#[derive(Serialize)]
struct RaftJson<'a> {
    /// The status of Raft.
    raft: &'a RaftReport,
}

pub(super) async fn show_raft_status(common: &CommonArgs, json: bool) -> Result<(), Failure> {
    let report: Box<RaftReport> = request_agent(common, &Request::RaftStatus).await?.content()?;
    if json {
        return print_versioned(&RaftJson { raft: &report });
    }
    print(&raft_table(&report, use_colour(common.color)))
}

fn raft_table(report: &RaftReport, colourful: bool) -> Table<&u64> {
    let Some(status) = &report.status else {
        let (servers, applied) = (report.servers.values().join(", "), report.applied);
        let heading = format!(
            "this node is not a Raft server; the servers are {servers}; committed up to entry {applied}"
        );
        return Table::new([], colourful).with_heading(&heading);
    };
    let name = |id: &u64| report.servers.get(id).cloned().unwrap_or_else(|| format!("{id:016x}"));
    let leader = if status.leader == 0 { "nobody".into() } else { name(&status.leader) };
    let heading = format!("term {}, led by {leader}, committed up to entry {}", status.term, status.commit);
    // A follower receives messages only from the leader.
    let is_known = |id: u64| !status.matched.is_empty() || status.leader == 0 || id == status.leader;
    Table::new(status.conf.voters.iter().chain(&status.conf.learners), colourful)
        .left("SERVER", name)
        .left("PART", |id| if status.conf.voters.contains(id) { "votes" } else { "follows" })
        .left("HEARD", |id| {
            if status.alive.contains(id) { "yes".into() } else { cell(is_known(*id).then_some("no")) }
        })
        .right("ENTRY", |id| cell(status.matched.get(id)))
        .with_heading(&heading)
}
