//! A process's recent migrations, and the restrictions that they put on the next one.

use std::time::Duration;

use super::decision::Cause;
use super::load::NodeNumber;
use super::tunables::Tunables;

/// Migration history of one process. Its home keeps it, because home grants every migration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Journey {
    moved: Option<Duration>,
    left: Vec<(NodeNumber, Duration)>,
    refused: Vec<(NodeNumber, Duration)>,
    failures: u8,
    sticky_until: Option<Duration>,
}

impl Journey {
    /// Records that the process migrated away from `from`.
    pub fn moved(&mut self, from: NodeNumber, now: Duration) {
        self.moved = Some(now);
        self.failures = 0;
        self.left.retain(|(node, _)| *node != from);
        if self.left.len() == LEFT_MAX {
            self.left.remove(0);
        }
        self.left.push((from, now));
    }

    /// Returns whether the process has been migrated by the load balancer.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.moved.is_some()
    }

    /// Records a failed migration. After several failures the process is not migrated for a while.
    pub fn failed(&mut self, now: Duration, tunables: &Tunables) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= tunables.failures_max {
            self.failures = 0;
            self.sticky_until = Some(now + tunables.sticky);
        }
    }

    /// Records that node `by` refused this process regardless of capacity, so that it is skipped for a while.
    pub fn refused(&mut self, by: NodeNumber, now: Duration) {
        self.refused.retain(|(node, _)| *node != by);
        if self.refused.len() == REFUSED_MAX {
            self.refused.remove(0);
        }
        self.refused.push((by, now));
    }

    /// Records that the process cannot migrate in its current state, so that it is not tried for a while.
    pub fn held(&mut self, now: Duration, tunables: &Tunables) {
        self.sticky_until = Some(now + tunables.sticky);
    }

    /// Returns the nodes that the process left and how long ago, to be passed on to its next node.
    pub fn left(&self, now: Duration) -> impl Iterator<Item = (NodeNumber, Duration)> + '_ {
        self.left.iter().map(move |(node, at)| (*node, now.saturating_sub(*at)))
    }

    /// Creates the history of a process that has just arrived, from the list that its home sent.
    #[must_use]
    pub fn arrived(left: impl Iterator<Item = (NodeNumber, Duration)>, now: Duration) -> Journey {
        let left = left.take(LEFT_MAX).map(|(node, ago)| (node, now.saturating_sub(ago))).collect();
        Journey { moved: Some(now), left, ..Journey::default() }
    }

    /// Returns whether the process may migrate for this cause: it has stayed long enough and is not backing off after
    /// failures.
    #[must_use]
    pub fn may_leave(&self, cause: Cause, now: Duration, tunables: &Tunables) -> bool {
        let stay = match cause {
            Cause::Benefit => tunables.residency,
            Cause::Memory => RESIDENCY_SHORT.min(tunables.residency),
            // A process that has already migrated is no longer new.
            Cause::Start => Duration::MAX,
            Cause::Owner | Cause::Drain | Cause::Recall => return true,
        };
        let stayed = self.moved.is_none_or(|moved| now.saturating_sub(moved) >= stay);
        stayed && self.sticky_until.is_none_or(|until| now >= until)
    }

    /// Returns whether `node` is an allowed target: the process has neither left it nor been refused by it too
    /// recently.
    #[must_use]
    pub fn may_go_to(&self, node: NodeNumber, cause: Cause, now: Duration, tunables: &Tunables) -> bool {
        let within = |list: &[(NodeNumber, Duration)], time| {
            list.iter().any(|(one, at)| *one == node && now.saturating_sub(*at) < time)
        };
        let refused_for = match cause {
            Cause::Benefit | Cause::Memory | Cause::Start => tunables.sticky,
            // The process must go somewhere, and the reason for the refusal may have passed.
            Cause::Owner | Cause::Drain | Cause::Recall => REFUSED_SHORT,
        };
        !within(&self.refused, refused_for)
            && (cause != Cause::Benefit || !within(&self.left, tunables.no_return))
    }
}

/// Maximum number of previous nodes remembered. A process that stays [`Tunables::min_residency`] on each cannot visit
/// more within [`Tunables::no_return_period`].
const LEFT_MAX: usize = 16;

/// Maximum number of refusing nodes remembered; more than are asked in one search.
const REFUSED_MAX: usize = 64;

/// Time after which a process that must leave retries a node that refused it.
const REFUSED_SHORT: Duration = Duration::from_secs(30);

/// Minimum stay on a node before a process can be migrated because of memory pressure.
const RESIDENCY_SHORT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_make_a_process_stay_for_a_while() {
        let tunables = Tunables::default();
        let mut journey = Journey::default();
        for second in 0..5 {
            assert!(journey.may_leave(Cause::Benefit, Duration::from_secs(second), &tunables));
            journey.failed(Duration::from_secs(second), &tunables);
        }
        assert!(!journey.may_leave(Cause::Memory, Duration::from_secs(303), &tunables));
        assert!(journey.may_leave(Cause::Drain, Duration::from_secs(5), &tunables), "a drain must override the backoff");
        assert!(journey.may_leave(Cause::Benefit, Duration::from_secs(304), &tunables));
    }

    #[test]
    fn a_node_that_refuses_leaves_the_others() {
        let (tunables, second) = (Tunables::default(), Duration::from_secs);
        let mut journey = Journey::default();
        journey.refused(NodeNumber(2), second(10));
        assert!(journey.may_leave(Cause::Benefit, second(11), &tunables));
        let may_go = |node, cause, at| journey.may_go_to(NodeNumber(node), cause, second(at), &tunables);
        assert!(may_go(3, Cause::Benefit, 11) && !may_go(2, Cause::Drain, 11));
        assert!(may_go(2, Cause::Drain, 40) && !may_go(2, Cause::Benefit, 40));
        assert!(may_go(2, Cause::Benefit, 310));
    }

    #[test]
    fn its_next_node_knows_where_it_has_been() {
        let (tunables, second) = (Tunables::default(), Duration::from_secs);
        let mut home = Journey::default();
        home.moved(NodeNumber(1), second(100));
        // The next node's monotonic clock has a later origin.
        let there = Journey::arrived(home.left(second(110)), second(20));
        let returns = |at| there.may_go_to(NodeNumber(1), Cause::Benefit, second(at), &tunables);
        assert_eq!([returns(69), returns(70)], [false, true]);
        assert!(!there.may_leave(Cause::Benefit, second(24), &tunables), "a process that has just arrived must stay");
    }

    #[test]
    fn the_longest_possible_tour_is_remembered() {
        let tunables = Tunables::default();
        let stays = tunables.no_return.as_secs() / tunables.residency.as_secs();
        assert!(u64::try_from(LEFT_MAX).unwrap() > stays);
    }
}
