//! The view of the cluster in pages, for the dashboard.
//!
//! The processes of a large cluster do not fit in one message, and building them all at once would delay the agent's
//! other events. The first page is a complete view except that it has only the processes of some homes, and each further
//! page has only processes. Load histories are sent once; later pages have only the new samples.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::view::{LOAD_HISTORY_MAX, View};

/// Selects a page of the view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ViewQuery {
    /// The [`next_home`](ViewPage::next_home) of the previous page, or `None` for the first page.
    pub from_home: Option<String>,
    /// The [`load_sample_counts`](ViewPage::load_sample_counts) of the last first page on this connection.
    pub known_load_samples: BTreeMap<String, u64>,
}

/// One page of the view. It has all processes of a home or none, so no process appears on two pages.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ViewPage {
    /// This page's part of the view.
    pub view: View,
    /// For each node, how many load samples the agent has ever recorded. Only the first page has these.
    pub load_sample_counts: BTreeMap<String, u64>,
    /// The first home of the next page, or `None` on the last page.
    pub next_home: Option<String>,
}

impl ViewPage {
    /// Removes the load samples that the client has received before.
    pub fn omit_known_load_samples(&mut self, query: &ViewQuery) {
        for node in &mut self.view.nodes {
            if let Some(new) =
                count_new_samples(&node.name, &query.known_load_samples, &self.load_sample_counts)
            {
                let known = node.load_history.len().saturating_sub(new);
                node.load_history.drain(..known);
            }
        }
    }
}

/// The load histories that a client has received on one connection. A restarted agent counts its samples anew, so they
/// do not apply to another connection.
#[derive(Debug, Default)]
pub struct LoadHistories {
    counts: BTreeMap<String, u64>,
    samples: BTreeMap<String, Vec<f32>>,
}

impl LoadHistories {
    /// Returns the query for the first page of the next view.
    #[must_use]
    pub fn first_query(&self) -> ViewQuery {
        ViewQuery { from_home: None, known_load_samples: self.counts.clone() }
    }

    /// Restores the samples that the agent has omitted from a first page, and remembers the result.
    pub fn complete(&mut self, page: &mut ViewPage) {
        let mut earlier = std::mem::take(&mut self.samples);
        for node in &mut page.view.nodes {
            let new = count_new_samples(&node.name, &self.counts, &page.load_sample_counts);
            if new == Some(node.load_history.len())
                && let Some(mut history) = earlier.remove(&node.name)
            {
                history.append(&mut node.load_history);
                let excess = history.len().saturating_sub(LOAD_HISTORY_MAX);
                history.drain(..excess);
                node.load_history = history;
            }
            self.samples.insert(node.name.clone(), node.load_history.clone());
        }
        self.counts.clone_from(&page.load_sample_counts);
    }
}

/// Returns how many samples a node has gained, or `None` if it is new or its count has restarted.
fn count_new_samples(
    node: &str,
    known: &BTreeMap<String, u64>,
    current: &BTreeMap<String, u64>,
) -> Option<usize> {
    usize::try_from(current.get(node)?.checked_sub(*known.get(node)?)?).ok()
}

/// Returns how many homes go on one page, given the number of processes of each remaining home. A page has at least one.
#[must_use]
pub fn count_homes_on_page(process_counts: impl IntoIterator<Item = usize>) -> usize {
    let mut rows = 0;
    let fits = |(index, count): &(usize, usize)| {
        rows += *count;
        *index == 0 || rows <= PAGE_PROCESSES_MAX
    };
    process_counts.into_iter().enumerate().take_while(fits).count()
}

/// Maximum number of processes on a page that has several homes.
const PAGE_PROCESSES_MAX: usize = 1500;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::Node;

    /// Returns the first page of an agent whose samples of node `a` were the numbers below `count`.
    fn page(count: u16) -> ViewPage {
        let kept = (0..count).skip(usize::from(count).saturating_sub(LOAD_HISTORY_MAX));
        let node = Node { name: "a".into(), load_history: kept.map(f32::from).collect(), ..Node::default() };
        ViewPage {
            view: View { nodes: vec![node], ..View::default() },
            load_sample_counts: BTreeMap::from([("a".into(), u64::from(count))]),
            next_home: None,
        }
    }

    #[test]
    fn only_new_load_samples_are_sent_and_the_client_restores_the_rest() {
        let mut histories = LoadHistories::default();
        for (count, sent) in
            [(5, 5), (5, 0), (7, 2), (299, 292), (302, 3), (1000, 300), (1001, 1), (4, 4), (5, 1)]
        {
            let mut received = page(count);
            received.omit_known_load_samples(&histories.first_query());
            assert_eq!(received.view.nodes[0].load_history.len(), sent, "at {count} samples");
            histories.complete(&mut received);
            assert_eq!(received, page(count));
        }
    }

    #[test]
    fn a_page_has_whole_homes_and_at_least_one() {
        assert_eq!(count_homes_on_page([700, 0, 800, 1]), 3);
        assert_eq!(count_homes_on_page([2000, 1]), 1);
        assert_eq!(count_homes_on_page([0_usize; 0]), 0);
    }
}
