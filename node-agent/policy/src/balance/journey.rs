//! Where a process has been, and what that forbids it.

use std::time::Duration;

use super::decision::Cause;
use super::load::NodeNumber;
use super::tunables::Tunables;

/// The moves of one process, kept by its home, which grants every one of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Journey {
    moved: Option<Duration>,
    left: Vec<(NodeNumber, Duration)>,
    refused: Vec<(NodeNumber, Duration)>,
    failures: u8,
    sticky_until: Option<Duration>,
}

impl Journey {
    /// The process left `from` for another node.
    pub fn moved(&mut self, from: NodeNumber, now: Duration) {
        self.moved = Some(now);
        self.failures = 0;
        self.left.retain(|(node, _)| *node != from);
        if self.left.len() == LEFT_MAX {
            self.left.remove(0);
        }
        self.left.push((from, now));
    }

    /// Returns whether the process has migrated by load.
    #[must_use]
    pub fn has_moved(&self) -> bool {
        self.moved.is_some()
    }

    /// A move did not come about. After some of them the process is left alone for a while.
    pub fn failed(&mut self, now: Duration, tunables: &Tunables) {
        self.failures = self.failures.saturating_add(1);
        if self.failures >= tunables.failures_max {
            self.failures = 0;
            self.sticky_until = Some(now + tunables.sticky);
        }
    }

    /// `by` does not take this process, whatever room it has: it is left out for a while.
    pub fn refused(&mut self, by: NodeNumber, now: Duration) {
        self.refused.retain(|(node, _)| *node != by);
        if self.refused.len() == REFUSED_MAX {
            self.refused.remove(0);
        }
        self.refused.push((by, now));
    }

    /// It cannot be moved as it is: it is left alone for a while.
    pub fn held(&mut self, now: Duration, tunables: &Tunables) {
        self.sticky_until = Some(now + tunables.sticky);
    }

    /// The nodes that it left, and how long ago: what the next one has to know.
    pub fn left(&self, now: Duration) -> impl Iterator<Item = (NodeNumber, Duration)> + '_ {
        self.left.iter().map(move |(node, at)| (*node, now.saturating_sub(*at)))
    }

    /// The journey of a process that has just come, by what its home told.
    #[must_use]
    pub fn arrived(left: impl Iterator<Item = (NodeNumber, Duration)>, now: Duration) -> Journey {
        let left = left.take(LEFT_MAX).map(|(node, ago)| (node, now.saturating_sub(ago))).collect();
        Journey { moved: Some(now), left, ..Journey::default() }
    }

    /// Whether a move for this reason may begin: it has been here long enough, and the last moves did not all fail.
    #[must_use]
    pub fn may_leave(&self, cause: Cause, now: Duration, tunables: &Tunables) -> bool {
        let stay = match cause {
            Cause::Benefit => tunables.residency,
            Cause::Memory => RESIDENCY_SHORT.min(tunables.residency),
            // Whoever has moved has begun long ago.
            Cause::Start => Duration::MAX,
            Cause::Owner | Cause::Drain | Cause::Recall => return true,
        };
        let stayed = self.moved.is_none_or(|moved| now.saturating_sub(moved) >= stay);
        stayed && self.sticky_until.is_none_or(|until| now >= until)
    }

    /// Whether a move to `node` for this reason is no return that is too early, and was not refused there just now.
    #[must_use]
    pub fn may_go_to(&self, node: NodeNumber, cause: Cause, now: Duration, tunables: &Tunables) -> bool {
        let within = |list: &[(NodeNumber, Duration)], time| {
            list.iter().any(|(one, at)| *one == node && now.saturating_sub(*at) < time)
        };
        let refused_for = match cause {
            Cause::Benefit | Cause::Memory | Cause::Start => tunables.sticky,
            // It has to go somewhere, and what was in the way may be over.
            Cause::Owner | Cause::Drain | Cause::Recall => REFUSED_SHORT,
        };
        !within(&self.refused, refused_for)
            && (cause != Cause::Benefit || !within(&self.left, tunables.no_return))
    }
}

/// Nodes that are remembered as left. A process that stays [`Tunables::residency`] at each is at no more of them within
/// [`Tunables::no_return`].
const LEFT_MAX: usize = 16;

/// Nodes that are remembered as closed to a process: more than are asked at a time.
const REFUSED_MAX: usize = 64;

/// After this time a process that has to leave asks again where it was refused.
const REFUSED_SHORT: Duration = Duration::from_secs(30);

/// The residency of a process that has to make room.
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
        assert!(journey.may_leave(Cause::Drain, Duration::from_secs(5), &tunables), "it has to");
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
        // The clock of the next node began later.
        let there = Journey::arrived(home.left(second(110)), second(20));
        let returns = |at| there.may_go_to(NodeNumber(1), Cause::Benefit, second(at), &tunables);
        assert_eq!([returns(69), returns(70)], [false, true]);
        assert!(!there.may_leave(Cause::Benefit, second(24), &tunables), "it has just come");
    }

    #[test]
    fn the_longest_possible_tour_is_remembered() {
        let tunables = Tunables::default();
        let stays = tunables.no_return.as_secs() / tunables.residency.as_secs();
        assert!(u64::try_from(LEFT_MAX).unwrap() > stays);
    }
}
