//! Answers `homing report` from the ledger in this node's copy of the replicated state.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cluster::queue::Totals;
use cluster::{State, StorageFormat};
use itertools::Itertools;
use machine::accounts::fetch_user_names;
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::Response;
use protocol::api::usage::{USAGE_ROWS_MAX, UsageQuery, UsageRow};
use tokio::task::spawn_blocking;

use crate::consensus::node_name;

/// Sums by user ID and node name. `None` stands for all users or all nodes.
type Sums = BTreeMap<(Option<u32>, Option<String>), Totals>;

/// Fails if a report from this state would wrongly be empty.
fn check_has_ledger(state: &State) -> Result<(), Failure> {
    if state.applied() == 0 {
        let why = "this agent has not received the cluster's state from a Raft server yet";
        let failure = Failure::new(ExitCode::NoAgent, REPORT_FAILED, why);
        return Err(failure.with_advice("retry once Raft has a quorum: homing raft status"));
    }
    if state.format() < StorageFormat::V2 && state.queue.was_job_id_issued(1) {
        let why = "the cluster is at storage format 1, which records no usage";
        let advice = "upgrade homing on all nodes; recording starts when the next job is submitted";
        return Err(Failure::new(ExitCode::Version, REPORT_FAILED, why).with_advice(advice));
    }
    Ok(())
}

pub(crate) async fn build_report(state: Arc<State>, query: UsageQuery) -> Result<Response, Failure> {
    check_has_ledger(&state)?;
    let rows = usage_rows(state, query).await?;
    if rows.len() > USAGE_ROWS_MAX {
        let why = format!("it has {} rows, and at most {USAGE_ROWS_MAX} are possible", rows.len());
        let failure = Failure::new(ExitCode::Refused, REPORT_FAILED, why);
        return Err(failure.with_advice("select fewer with --by, --user, --node or --since"));
    }
    Ok(Response::UsageReport(rows))
}

/// Sums the ledger outside the event loop, and returns the rows in the order of their names.
pub(super) async fn usage_rows(state: Arc<State>, query: UsageQuery) -> Result<Vec<UsageRow>, Failure> {
    let sums = spawn_blocking(move || sum(&state, &query)).await.or_fail(REPORT_FAILED)?;
    let uids: Vec<u32> = sums.keys().filter_map(|(uid, _)| *uid).dedup().collect();
    let names = fetch_user_names(&uids).await;
    let user = |uid: u32| (uid, names.get(&uid).cloned().unwrap_or_else(|| uid.to_string()));
    let rows = sums.into_iter().map(|((uid, node), totals)| UsageRow { user: uid.map(user), node, totals });
    Ok(rows.sorted_by_key(|row| row.user.as_ref().map(|(_, name)| name.clone())).collect())
}

fn sum(state: &State, query: &UsageQuery) -> Sums {
    let (mut sums, mut names) = (Sums::new(), HashMap::new());
    for ((uid, node), totals) in state.queue.ledger().totals(query.since_unix_ms..query.until_unix_ms) {
        let name: &String = names.entry(node).or_insert_with(|| node_name(state, node));
        if query.uid.is_none_or(|only| only == uid) && query.node.as_ref().is_none_or(|only| only == name) {
            let key = (query.by_user.then_some(uid), query.by_node.then(|| name.clone()));
            sums.entry(key).or_default().merge(&totals);
        }
    }
    sums
}

const REPORT_FAILED: &str = "cannot make the report";
