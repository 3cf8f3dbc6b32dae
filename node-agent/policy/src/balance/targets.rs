//! Decides which of the targets in a request its home asks for capacity. The source ranks them by load, but only home knows
//! the family's job, wardens and run.

use std::time::Duration;

use super::adoption::Prospect;
use super::decision::{Cause, Estimate};
use super::load::{NodeLoad, NodeNumber};
use super::migration_history::MigrationHistory;
use super::tunables::Tunables;
use crate::gossip::LoadEntry;

/// The facts about one target of one family.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The node's number.
    pub node: NodeNumber,
    /// Whether the family's job and confinement allow the node.
    pub is_permitted: bool,
    /// Whether the node starts wardens of home's version, if that is known.
    pub is_current: Option<bool>,
    /// Whether the family's wardens have that version, if that is known.
    pub wardens_are_current: Option<bool>,
}

impl Target {
    /// Returns whether the family may migrate to this target. `prospect` is called only if it matters.
    pub fn is_usable(
        &self,
        cause: Cause,
        history: &MigrationHistory,
        prospect: impl FnOnce() -> Option<Prospect>,
        now: Duration,
        tunables: &Tunables,
    ) -> bool {
        self.is_permitted
            && may_be_same_version(self.wardens_are_current, self.is_current)
            && history.may_leave(cause, now, tunables)
            && history.may_go_to(self.node, cause, now, tunables)
            && !(matches!(cause, Cause::Start | Cause::Benefit)
                && prospect().is_some_and(Prospect::is_worth_waiting_for))
    }
}

/// Returns false if a family's wardens and a node are known to have different versions. Each argument is whether that
/// side has this build's version, if that is known.
#[must_use]
pub fn may_be_same_version(wardens_are_current: Option<bool>, node_is_current: Option<bool>) -> bool {
    wardens_are_current.zip(node_is_current).is_none_or(|(wardens, node)| wardens == node)
}

/// Removes the targets that are not allowed, and replaces each with one of the least loaded `spare_nodes` that is. A
/// guest proposes only a few targets, and does not know which of them the family can use.
///
/// Nodes that have recently refused the family come last. Otherwise their refusals could expire before a willing node is asked.
pub fn replace_unusable_targets(
    targets: &mut Vec<(LoadEntry, Estimate)>,
    spare_nodes: &[NodeLoad],
    refused_at: impl Fn(NodeNumber) -> Option<Duration>,
    is_allowed: impl Fn(NodeNumber) -> bool,
) {
    let count = targets.len();
    targets.retain(|(target, _)| is_allowed(NodeNumber(target.node)));
    let is_listed = |node: NodeNumber| targets.iter().any(|(target, _)| target.node == node.0);
    let usable = spare_nodes.iter().filter(|spare| !is_listed(spare.node) && is_allowed(spare.node));
    let replacements = eviction_targets(usable, None, usize::MAX);
    targets.extend(replacements);
    targets.sort_by_key(|(target, _)| refused_at(NodeNumber(target.node)));
    targets.truncate(count);
}

/// Returns up to `count` nodes to ask to take an evicted process: the preferred node `first`, and then, as fallbacks,
/// the nodes that accept guest processes, least loaded first.
pub fn eviction_targets<'a>(
    nodes: impl Iterator<Item = &'a NodeLoad>,
    first: Option<NodeNumber>,
    count: usize,
) -> Vec<(LoadEntry, Estimate)> {
    let is_first = |node: &NodeLoad| Some(node.node) == first;
    let mut order: Vec<&NodeLoad> = nodes.filter(|node| is_first(node) || node.admission.is_open()).collect();
    order.sort_by(|a, b| is_first(b).cmp(&is_first(a)).then(a.slowdown().total_cmp(&b.slowdown())));
    order.into_iter().take(count).map(|node| (LoadEntry::from_load(node), Estimate::default())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_version_mismatch_excludes_a_node() {
        for is_current in [false, true] {
            assert!(may_be_same_version(Some(is_current), Some(is_current)));
            assert!(!may_be_same_version(Some(is_current), Some(!is_current)));
            assert!(may_be_same_version(Some(is_current), None));
            assert!(may_be_same_version(None, Some(is_current)));
        }
    }

    #[test]
    fn eviction_asks_a_usable_node_that_the_guest_did_not_propose() {
        let node = |number| NodeLoad::new(NodeNumber(number), 1.0, 1.0, 1000.0).unwrap();
        let nodes: Vec<NodeLoad> = (1..=40).map(node).collect();
        let mut targets = eviction_targets(nodes.iter(), Some(NodeNumber(1)), 16);
        replace_unusable_targets(&mut targets, &nodes, |_| None, |node| [3, 40].contains(&node.0));
        assert_eq!(targets.iter().map(|(target, _)| target.node).collect::<Vec<_>>(), [3, 40]);
    }

    #[test]
    fn an_eviction_reaches_the_one_node_that_does_not_refuse() {
        let node = |number| NodeLoad::new(NodeNumber(number), 1.0, 1.0, 1000.0).unwrap();
        let (nodes, tunables): (Vec<NodeLoad>, _) = ((1..=40).map(node).collect(), Tunables::default());
        let mut history = MigrationHistory::default();
        let asked = (0..40).map(|attempt| {
            let now = Duration::from_secs(5 * attempt);
            let mut targets = eviction_targets(nodes.iter(), None, tunables.target_queries_max);
            let is_allowed = |node| history.may_go_to(node, Cause::Drain, now, &tunables);
            replace_unusable_targets(
                &mut targets,
                &nodes,
                |node| history.refused_at(node, now, &tunables),
                is_allowed,
            );
            history.record_refusal(NodeNumber(targets[0].0.node), now);
            targets[0].0.node
        });
        assert!(asked.eq(1..=40));
    }

    #[test]
    fn a_young_process_waits_for_adoption_unless_it_must_leave() {
        let target =
            Target { node: NodeNumber(2), is_permitted: true, is_current: None, wardens_are_current: None };
        let is_usable = |cause, age_s, has_room, coming_slots| {
            let prospect = Prospect { age: Duration::from_secs(age_s), has_room, coming_slots, cores: 8.0 };
            target.is_usable(
                cause,
                &MigrationHistory::default(),
                || Some(prospect),
                Duration::ZERO,
                &Tunables::default(),
            )
        };
        assert_eq!([9, 10].map(|age_s| is_usable(Cause::Benefit, age_s, true, 0)), [false, true]);
        assert_eq!([4, 8].map(|slots| is_usable(Cause::Start, 1, false, slots)), [true, false]);
        assert!(is_usable(Cause::Drain, 1, true, 8) && is_usable(Cause::Memory, 1, true, 8));
    }
}
