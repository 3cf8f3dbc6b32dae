//! A process's recent migrations, and the restrictions that they put on the next one.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::decision::Cause;
use super::load::NodeNumber;
use super::tunables::Tunables;

/// Migration history of one process. Its home keeps it, because home grants every migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationHistory {
    last_migrated_at: Option<Duration>,
    previous_nodes: Vec<(NodeNumber, Duration)>,
    refused_by: Vec<(NodeNumber, Duration)>,
    failure_count: u8,
    backoff_until: Option<Duration>,
}

impl MigrationHistory {
    /// Records that the process migrated away from `from`.
    pub fn record_migration(&mut self, from: NodeNumber, now: Duration) {
        self.last_migrated_at = Some(now);
        self.failure_count = 0;
        push_bounded(&mut self.previous_nodes, from, now, PREVIOUS_NODES_MAX);
    }

    /// Returns whether the process has been migrated by the load balancer.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.last_migrated_at.is_some()
    }

    /// Records a failed migration. After several failures the process is not migrated for a while.
    pub fn record_failure(&mut self, now: Duration, tunables: &Tunables) {
        self.failure_count = self.failure_count.saturating_add(1);
        if self.failure_count >= tunables.migration_failures_max {
            self.failure_count = 0;
            self.backoff_until = Some(now + tunables.failure_backoff);
        }
    }

    /// Records that node `by` refused this process regardless of capacity, so that it is skipped for a while.
    pub fn record_refusal(&mut self, by: NodeNumber, now: Duration) {
        push_bounded(&mut self.refused_by, by, now, REFUSING_NODES_MAX);
    }

    /// Records that the process cannot migrate in its current state, so that it is not tried for a while.
    pub fn record_unmovable(&mut self, now: Duration, tunables: &Tunables) {
        self.backoff_until = Some(now + tunables.failure_backoff);
    }

    /// Returns the nodes that the process left and how long ago, to be passed on to its next node.
    pub fn previous_nodes(&self, now: Duration) -> impl Iterator<Item = (NodeNumber, Duration)> + '_ {
        self.previous_nodes.iter().map(move |(node, at)| (*node, now.saturating_sub(*at)))
    }

    /// Creates the migration history of a process that has just arrived, from the nodes that it left and how long ago.
    #[must_use]
    pub fn from_previous_nodes(
        previous_nodes: impl Iterator<Item = (NodeNumber, Duration)>,
        now: Duration,
    ) -> MigrationHistory {
        let left_at = previous_nodes.map(|(node, ago)| (node, now.saturating_sub(ago)));
        let previous_nodes = left_at.take(PREVIOUS_NODES_MAX).collect();
        MigrationHistory { last_migrated_at: Some(now), previous_nodes, ..MigrationHistory::default() }
    }

    /// Returns whether the process may migrate for this cause: it has stayed long enough and is not backing off after
    /// failures.
    #[must_use]
    pub fn may_leave(&self, cause: Cause, now: Duration, tunables: &Tunables) -> bool {
        let min_stay = match cause {
            Cause::Benefit => tunables.min_stay,
            Cause::Memory => MEMORY_PRESSURE_STAY_MIN.min(tunables.min_stay),
            // A process that has already migrated is no longer new.
            Cause::Start => Duration::MAX,
            Cause::Owner | Cause::Drain | Cause::Recall => return true,
        };
        let stayed = self.last_migrated_at.is_none_or(|moved| now.saturating_sub(moved) >= min_stay);
        stayed && self.backoff_until.is_none_or(|until| now >= until)
    }

    /// Returns whether `node` is an allowed target: it has not refused the process too recently, and the process is not
    /// bouncing. A process may undo one migration, because a brief load or a wrong measurement may have caused it.
    #[must_use]
    pub fn may_go_to(&self, node: NodeNumber, cause: Cause, now: Duration, tunables: &Tunables) -> bool {
        // An evicted or recalled process must go somewhere, and the reason for the refusal may have passed.
        let refusal_backoff =
            if cause.is_load_balancing() { tunables.failure_backoff } else { EVICTION_REFUSAL_BACKOFF };
        let is_bouncing = self.has_recently_left(node, now, tunables)
            && recent(&self.previous_nodes, now, tunables.no_return_period).any(|left| left != node);
        !recent(&self.refused_by, now, refusal_backoff).any(|refuser| refuser == node)
            && (cause != Cause::Benefit || !is_bouncing)
    }

    /// Returns when `node` has last refused the process, if that is within [`Tunables::failure_backoff`].
    #[must_use]
    pub fn refused_at(&self, node: NodeNumber, now: Duration, tunables: &Tunables) -> Option<Duration> {
        let (_, at) = self.refused_by.iter().find(|(refuser, _)| *refuser == node)?;
        (now.saturating_sub(*at) < tunables.failure_backoff).then_some(*at)
    }

    /// Returns whether the process has left `node` within [`Tunables::no_return_period`].
    #[must_use]
    pub fn has_recently_left(&self, node: NodeNumber, now: Duration, tunables: &Tunables) -> bool {
        recent(&self.previous_nodes, now, tunables.no_return_period).any(|left| left == node)
    }
}

/// Returns the nodes in `list` whose entries are younger than `period`.
fn recent(
    list: &[(NodeNumber, Duration)],
    now: Duration,
    period: Duration,
) -> impl Iterator<Item = NodeNumber> {
    list.iter().filter(move |(_, at)| now.saturating_sub(*at) < period).map(|(node, _)| *node)
}

/// Appends `node` with the time `now` to `list`. It replaces an earlier entry of that node, or else the oldest entry if
/// the list has `len_max` entries.
fn push_bounded(list: &mut Vec<(NodeNumber, Duration)>, node: NodeNumber, now: Duration, len_max: usize) {
    list.retain(|(other, _)| *other != node);
    if list.len() == len_max {
        list.remove(0);
    }
    list.push((node, now));
}

/// Maximum number of previous nodes remembered. A process that stays [`Tunables::min_stay`] on each cannot visit
/// more within [`Tunables::no_return_period`].
const PREVIOUS_NODES_MAX: usize = 16;

/// Maximum number of nodes that are remembered as having refused a process. It exceeds the number of nodes that are
/// asked in one search for a target.
const REFUSING_NODES_MAX: usize = 64;

/// Time after which a process that must leave is tried again, if a target or its own warden has refused.
pub const EVICTION_REFUSAL_BACKOFF: Duration = Duration::from_secs(30);

/// Minimum stay on a node before a process can be migrated because of memory pressure.
const MEMORY_PRESSURE_STAY_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_cause_a_backoff() {
        let tunables = Tunables::default();
        let mut history = MigrationHistory::default();
        for second in 0..5 {
            assert!(history.may_leave(Cause::Benefit, Duration::from_secs(second), &tunables));
            history.record_failure(Duration::from_secs(second), &tunables);
        }
        assert!(!history.may_leave(Cause::Memory, Duration::from_secs(303), &tunables));
        assert!(
            history.may_leave(Cause::Drain, Duration::from_secs(5), &tunables),
            "a drain must override the backoff"
        );
        assert!(history.may_leave(Cause::Benefit, Duration::from_secs(304), &tunables));
    }

    #[test]
    fn refusal_excludes_only_the_refusing_node() {
        let (tunables, second) = (Tunables::default(), Duration::from_secs);
        let mut history = MigrationHistory::default();
        history.record_refusal(NodeNumber(2), second(10));
        assert!(history.may_leave(Cause::Benefit, second(11), &tunables));
        let may_go = |node, cause, at| history.may_go_to(NodeNumber(node), cause, second(at), &tunables);
        assert!(may_go(3, Cause::Benefit, 11) && !may_go(2, Cause::Drain, 11));
        assert!(may_go(2, Cause::Drain, 40) && !may_go(2, Cause::Benefit, 40));
        assert!(may_go(2, Cause::Benefit, 310));
        let refused_at = |at| history.refused_at(NodeNumber(2), second(at), &tunables);
        assert_eq!([309, 310].map(refused_at), [Some(second(10)), None]);
    }

    #[test]
    fn history_is_passed_to_the_next_node() {
        let (tunables, second) = (Tunables::default(), Duration::from_secs);
        let mut home = MigrationHistory::default();
        home.record_migration(NodeNumber(1), second(100));
        // The next node's monotonic clock has a later origin.
        let target = MigrationHistory::from_previous_nodes(home.previous_nodes(second(110)), second(20));
        let has_left = |at| target.has_recently_left(NodeNumber(1), second(at), &tunables);
        assert_eq!([has_left(69), has_left(70)], [true, false]);
        assert!(
            !target.may_leave(Cause::Benefit, second(24), &tunables),
            "a process that has just arrived must stay"
        );
    }

    #[test]
    fn history_covers_the_whole_no_return_period() {
        let tunables = Tunables::default();
        let stays = tunables.no_return_period.as_secs() / tunables.min_stay.as_secs();
        assert!(u64::try_from(PREVIOUS_NODES_MAX).unwrap() > stays);
    }
}
