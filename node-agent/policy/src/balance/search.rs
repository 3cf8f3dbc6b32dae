//! The order in which home asks nodes to take a new program, and the benefit that each must offer.
//!
//! Home's load data is stale. A node that is busier than home assumed refuses if the next candidate looks better, and
//! reports its actual load; it is asked again once nothing better is left. The program thus starts on the best of the
//! nodes asked, and it hardly matters whether the gossip was one second old or eight.

use super::decision::Estimate;
use super::placement;

/// The nodes that home has yet to ask to take a new program, best first. `T` is the caller's node identifier.
#[derive(Clone, Debug, PartialEq)]
pub struct TargetSearch<T> {
    candidates: Vec<CandidateNode<T>>,
    queries_left: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct CandidateNode<T> {
    node: T,
    estimate: Estimate,
    /// Whether the estimate is based on a load that the node has just reported itself.
    is_load_confirmed: bool,
}

/// The next node to ask to take a new program, and how much the program must gain there for the node to accept.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TargetQuery<T> {
    /// The node to ask.
    pub node: T,
    /// Home's estimate of what the new program gains by running on `node`.
    pub home_estimate: Estimate,
    /// Gain over running at home, in seconds per CPU-second, below which the node must refuse the program. The node
    /// computes the gain from its actual load.
    pub benefit_min_s: f64,
}

impl<T> TargetSearch<T> {
    /// Creates a search over `nodes`, which are sorted best first, that makes at most `max_attempts` requests.
    pub fn new(nodes: impl IntoIterator<Item = (T, Estimate)>, max_attempts: usize) -> TargetSearch<T> {
        let candidate = |(node, estimate)| CandidateNode { node, estimate, is_load_confirmed: false };
        TargetSearch { candidates: nodes.into_iter().map(candidate).collect(), queries_left: max_attempts }
    }

    /// Returns the next request to make, or `None` if the program stays at home.
    pub fn next_query(&mut self) -> Option<TargetQuery<T>> {
        if self.candidates.is_empty() || self.queries_left == 0 {
            return None;
        }
        self.queries_left -= 1;
        let first_confirmed = || self.candidates.iter().position(|candidate| candidate.is_load_confirmed);
        // Spend the last attempt on a node whose load is confirmed, if there is one.
        let first = if self.queries_left == 0 { first_confirmed().unwrap_or(0) } else { 0 };
        let CandidateNode { node, estimate, is_load_confirmed } = self.candidates.remove(first);
        let next_s = self.candidates.first().map_or(estimate.here_s, |next| next.estimate.there_s);
        let cost_max_s = NEXT_NODE_COST_RATIO_MAX * next_s.max(estimate.there_s);
        // A confirmed best node, or the last one asked, only has to be better than home.
        let is_last = is_load_confirmed || self.queries_left == 0;
        let benefit_min_s = if is_last { 0.0 } else { (estimate.here_s - cost_max_s).max(0.0) };
        Some(TargetQuery { node, home_estimate: estimate, benefit_min_s })
    }

    /// Records that a node refused the new program; `actual` is the estimate at the load that it reported. If it is
    /// still better than home, it may be asked a second time, but never a third.
    pub fn record_refusal(&mut self, query: TargetQuery<T>, actual: Estimate) {
        let is_better_than_home = actual.there_s <= placement::acceptable_cost_max(actual.here_s, 0.0);
        if query.benefit_min_s > 0.0 && is_better_than_home {
            let index = self.candidates.partition_point(|better| better.estimate.there_s < actual.there_s);
            self.candidates
                .insert(index, CandidateNode { node: query.node, estimate: actual, is_load_confirmed: true });
        }
    }
}

/// A target accepts a new program if its actual cost is at most this multiple of the next candidate's estimate, which
/// saves asking that one.
const NEXT_NODE_COST_RATIO_MAX: f64 = 1.05;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::placement::estimate;

    /// Searches until a node accepts, and returns it and the number of requests. `actual_costs` has each node's cost;
    /// home's is 4 s per CPU-second.
    fn run_search(
        assumed_costs: &[(usize, f64)],
        actual_costs: &[f64],
        max_attempts: usize,
    ) -> (Option<usize>, usize) {
        let nodes = assumed_costs.iter().map(|(node, there_s)| (*node, estimate(4.0, *there_s)));
        let (mut search, mut requests) = (TargetSearch::new(nodes, max_attempts), 0);
        while let Some(query) = search.next_query() {
            requests += 1;
            let there_s = actual_costs[query.node];
            if there_s <= placement::acceptable_cost_max(4.0, query.benefit_min_s) {
                return (Some(query.node), requests);
            }
            search.record_refusal(query, estimate(4.0, there_s));
        }
        (None, requests)
    }

    #[test]
    fn node_that_matches_its_estimate_accepts_immediately() {
        assert_eq!(run_search(&[(0, 1.0), (1, 2.0)], &[1.04, 1.0], 16), (Some(0), 1));
        assert_eq!(
            run_search(&[(0, 1.0), (1, 2.0)], &[1.9, 1.0], 16),
            (Some(0), 1),
            "the first node must accept if the next looks no better"
        );
    }

    #[test]
    fn stale_loads_still_lead_to_the_best_node() {
        assert_eq!(run_search(&[(0, 1.0), (1, 1.1), (2, 1.2)], &[3.0, 2.0, 1.2], 16), (Some(2), 3));
        let all_are_busier = run_search(&[(0, 1.0), (1, 1.1), (2, 1.2)], &[3.0, 2.0, 2.5], 16);
        assert_eq!(all_are_busier, (Some(1), 4), "each node must be asked once, and the best one again");
    }

    #[test]
    fn last_attempt_goes_to_the_best_confirmed_node() {
        let assumed_costs = [(0, 1.0), (1, 1.1), (2, 1.2), (3, 1.3)];
        assert_eq!(run_search(&assumed_costs, &[3.0, 2.0, 5.0, 1.3], 3), (Some(1), 3));
        assert_eq!(
            run_search(&assumed_costs, &[3.0, 2.0, 5.0, 1.3], 1),
            (Some(0), 1),
            "with one attempt, the first candidate must be used"
        );
    }

    #[test]
    fn node_no_better_than_home_is_not_asked_again() {
        assert_eq!(run_search(&[(0, 1.0), (1, 1.1)], &[5.0, 3.95], 16), (None, 2));
        assert_eq!(run_search(&[], &[], 16), (None, 0));
    }
}
