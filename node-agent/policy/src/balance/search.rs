//! The order in which home asks nodes to take a new program, and the benefit that each must offer.
//!
//! Home's load data is stale. A node that is busier than home assumed refuses if the next candidate looks better, and
//! reports its actual load; it is asked again once nothing better is left. The program thus starts on the best of the
//! nodes asked, and it hardly matters whether the gossip was one second old or eight.

use super::decision::Estimate;
use super::placement;

/// The candidate nodes still to be asked, best first. `T` is the caller's node identifier.
#[derive(Clone, Debug, PartialEq)]
pub struct Search<T> {
    rest: Vec<Candidate<T>>,
    asks_left: usize,
}

#[derive(Clone, Debug, PartialEq)]
struct Candidate<T> {
    node: T,
    estimate: Estimate,
    /// Whether the estimate is based on a load that the node has just reported itself.
    is_true: bool,
}

/// The next node to ask, and the benefit that it must offer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Question<T> {
    /// The node to ask.
    pub node: T,
    /// Home's estimate of the benefit on that node.
    pub claimed: Estimate,
    /// Minimum benefit according to the node's own figures, in seconds per CPU-second.
    pub benefit_min_s: f64,
}

impl<T> Search<T> {
    /// Creates a search over `nodes`, which are sorted best first, that makes at most `max_attempts` requests.
    pub fn new(nodes: impl IntoIterator<Item = (T, Estimate)>, tries: usize) -> Search<T> {
        let candidate = |(node, estimate)| Candidate { node, estimate, is_true: false };
        Search { rest: nodes.into_iter().map(candidate).collect(), asks_left: tries }
    }

    /// Returns the next request to make, or `None` if the program stays at home.
    pub fn ask(&mut self) -> Option<Question<T>> {
        if self.rest.is_empty() || self.asks_left == 0 {
            return None;
        }
        self.asks_left -= 1;
        let answered = || self.rest.iter().position(|candidate| candidate.is_true);
        // Spend the last attempt on a node whose load is confirmed, if there is one.
        let first = if self.asks_left == 0 { answered().unwrap_or(0) } else { 0 };
        let Candidate { node, estimate: claimed, is_true } = self.rest.remove(first);
        let next_s = self.rest.first().map_or(claimed.here_s, |next| next.estimate.there_s);
        let there_max_s = GOOD_ENOUGH * next_s.max(claimed.there_s);
        // A confirmed best node, or the last one asked, only has to be better than home.
        let is_last = is_true || self.asks_left == 0;
        let benefit_min_s = if is_last { 0.0 } else { (claimed.here_s - there_max_s).max(0.0) };
        Some(Question { node, claimed, benefit_min_s })
    }

    /// Records that a node refused, with the estimate at its actual load. No node is asked more than twice.
    pub fn refused(&mut self, question: Question<T>, truth: Estimate) {
        let is_better_than_home = truth.there_s <= placement::cost_max(truth.here_s, 0.0);
        if question.benefit_min_s > 0.0 && is_better_than_home {
            let place = self.rest.partition_point(|better| better.estimate.there_s < truth.there_s);
            self.rest.insert(place, Candidate { node: question.node, estimate: truth, is_true: true });
        }
    }
}

/// A node whose cost is at most this multiple of the next candidate's is accepted without another request.
const GOOD_ENOUGH: f64 = 1.05;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balance::placement::estimate;

    /// Searches until a node accepts, and returns it and the number of requests. `actual_costs` has each node's cost;
    /// home's is 4 s per CPU-second.
    fn taken(known: &[(usize, f64)], truth: &[f64], tries: usize) -> (Option<usize>, usize) {
        let nodes = known.iter().map(|(node, there_s)| (*node, estimate(4.0, *there_s)));
        let (mut search, mut asked) = (Search::new(nodes, tries), 0);
        while let Some(question) = search.ask() {
            asked += 1;
            let there_s = truth[question.node];
            if there_s <= placement::cost_max(4.0, question.benefit_min_s) {
                return (Some(question.node), asked);
            }
            search.refused(question, estimate(4.0, there_s));
        }
        (None, asked)
    }

    #[test]
    fn a_node_that_is_as_good_as_home_believed_takes_it_at_once() {
        assert_eq!(taken(&[(0, 1.0), (1, 2.0)], &[1.04, 1.0], 16), (Some(0), 1));
        assert_eq!(
            taken(&[(0, 1.0), (1, 2.0)], &[1.9, 1.0], 16),
            (Some(0), 1),
            "the first node must accept if the next looks no better"
        );
    }

    #[test]
    fn old_news_leads_to_the_best_node_all_the_same() {
        assert_eq!(taken(&[(0, 1.0), (1, 1.1), (2, 1.2)], &[3.0, 2.0, 1.2], 16), (Some(2), 3));
        let all_are_busier = taken(&[(0, 1.0), (1, 1.1), (2, 1.2)], &[3.0, 2.0, 2.5], 16);
        assert_eq!(all_are_busier, (Some(1), 4), "each node must be asked once, and the best one again");
    }

    #[test]
    fn the_last_question_is_for_the_best_that_has_answered() {
        let known = [(0, 1.0), (1, 1.1), (2, 1.2), (3, 1.3)];
        assert_eq!(taken(&known, &[3.0, 2.0, 5.0, 1.3], 3), (Some(1), 3));
        assert_eq!(taken(&known, &[3.0, 2.0, 5.0, 1.3], 1), (Some(0), 1), "with one attempt, the first candidate must be used");
    }

    #[test]
    fn who_is_no_better_than_home_is_not_asked_again() {
        assert_eq!(taken(&[(0, 1.0), (1, 1.1)], &[5.0, 3.95], 16), (None, 2));
        assert_eq!(taken(&[], &[], 16), (None, 0));
    }
}
