//! Builds the pages of the view that dashboards request.

use std::collections::{BTreeMap, HashMap, HashSet};

use cluster::State;
use cluster::queue::Job;
use machine::accounts::user_name;
use machine::clock::unix_ms;
use protocol::api::pages::count_homes_on_page;
use protocol::view::{NodeState, QueueSummary, RECENT_JOBS_MS, ServerCount, TaskCounts, View};
use transport::NodeId;

use super::NodeSnapshot;
use crate::consensus::Consensus;
use crate::jobs::Jobs;
use crate::node::LocalNode;
use crate::peers::Peers;
use crate::report::NodeStatusReporter;

impl NodeStatusReporter {
    pub(crate) fn load_sample_counts(&self, peers: &Peers) -> BTreeMap<String, u64> {
        let own = (peers.own_name.clone(), self.load_history.count);
        let members = peers.members.iter();
        let others = members
            .filter_map(|member| Some((member.name.clone(), peers.get(member.id)?.load_history.count)));
        others.chain([own]).collect()
    }
}

impl Consensus {
    /// Adds the numbers of tasks, and the cores that they have requested on each node.
    pub(crate) fn add_queue_to_view(
        &mut self,
        view: &mut View,
        local: &LocalNode,
        peers: &Peers,
        jobs: &Jobs,
    ) {
        let state = jobs.state_for_counting();
        let mut requested: HashMap<NodeId, u32> = HashMap::new();
        for (_, job, task) in state.queue.running_tasks() {
            let Some(home) = task.state.node() else { continue };
            let cpus = requested.entry(home).or_default();
            *cpus = cpus.saturating_add(job.spec.cpus);
        }
        for node in &mut view.nodes {
            let id = peers.id_of(&node.name).ok();
            node.requested_cpus = id.map(|id| requested.get(&id).copied().unwrap_or(0));
        }
        let is_in_doubt = self.participant.stop_reason().is_some()
            || view.nodes.iter().any(|node| node.server == Some(true) && node.state != NodeState::Ok);
        let is_available = jobs.is_cluster_state_current()
            && may_have_quorum(view.servers())
            && (!is_in_doubt || self.probe_quorum(&local.me));
        view.queue = Some(QueueSummary { is_available, ..count_tasks(&state, unix_ms()) });
    }
}

/// Returns the homes of the page that starts at `from_home`, and the first home of the next page. The view's own node
/// comes first, and the others follow by name, so that a node that joins between two pages shifts none.
pub(crate) fn select_homes(
    nodes: &[NodeSnapshot<'_>],
    from_home: Option<&str>,
) -> (HashSet<NodeId>, Option<String>) {
    let mut homes: Vec<&NodeSnapshot<'_>> =
        nodes.iter().skip(1).filter(|node| from_home.is_none_or(|first| node.name >= first)).collect();
    homes.sort_unstable_by(|one, other| one.name.cmp(other.name));
    if let (None, Some(own)) = (from_home, nodes.first()) {
        homes.insert(0, own);
    }
    let count =
        count_homes_on_page(homes.iter().map(|node| node.report.map_or(0, |report| report.processes.len())));
    (
        homes.iter().take(count).map(|node| node.id).collect(),
        homes.get(count).map(|node| node.name.to_owned()),
    )
}

/// Returns false if too few servers respond for a quorum, whichever of them vote. One, three or five of them do.
fn may_have_quorum(ServerCount { up, total }: ServerCount) -> bool {
    up >= total.div_ceil(2).clamp(1, 3)
}

fn count_tasks(state: &State, now_unix_ms: u64) -> QueueSummary {
    let since = now_unix_ms.saturating_sub(RECENT_JOBS_MS);
    let mut summary = QueueSummary::default();
    let mut by_uid: BTreeMap<u32, TaskCounts> = BTreeMap::new();
    for job in state.queue.jobs().filter(|job| !job.is_finished() || job.finished_at_unix_ms >= Some(since)) {
        add_job(&mut summary.total, job);
        add_job(by_uid.entry(job.owner.uid).or_default(), job);
    }
    let users = by_uid.into_iter().filter(|(_, counts)| *counts != TaskCounts::default());
    summary.users = users.take(SUMMARY_USERS_MAX).map(|(uid, counts)| (user_name(uid), counts)).collect();
    summary
}

fn add_job(counts: &mut TaskCounts, job: &Job) {
    counts.running += u64::from(job.running_count());
    counts.waiting += u64::from(job.waiting_count());
    counts.held += if job.held { u64::from(job.waiting_count()) } else { 0 };
    counts.cores += u64::from(job.running_count()) * u64::from(job.spec.cpus);
    if job.failed_count() > 0 && job.result().is_none_or(|end| end.name() != "cancelled") {
        counts.failed += u64::from(job.failed_count());
    }
}

/// Maximum number of users whose tasks a view counts separately.
const SUMMARY_USERS_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_needs_a_majority_of_the_voters() {
        for (total, needed) in [(1, 1), (2, 1), (3, 2), (4, 2), (5, 3), (9, 3)] {
            assert!(may_have_quorum(ServerCount { up: needed, total }), "{total} servers");
            assert!(!may_have_quorum(ServerCount { up: needed - 1, total }), "{total} servers");
        }
    }
}
