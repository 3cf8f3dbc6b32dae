//! The time limits and node labels that root sets for the cluster. They need storage format 3.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{JobSpec, SpecError};

/// Rules that apply to a job when it is submitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubmissionRules {
    /// The time limit of a job that requests none.
    pub default_time_limit_ms: Option<u64>,
    /// The longest time limit of any user but root.
    pub longest_time_limit_ms: Option<u64>,
    /// The names of the nodes that have each label.
    pub labels: BTreeMap<String, BTreeSet<String>>,
}

/// Why the [`SubmissionRules`] refuse a job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum RuleViolation {
    #[error("the longest time limit in this cluster is {} s", .0 / 1000)]
    TimeLimit(u64),
    #[error("no node has the label or partition `{0}`")]
    UnknownLabel(String),
    #[error("no node that the job may use has all its labels")]
    NoNode,
}

impl SubmissionRules {
    /// Gives a new job of user `uid` its time limit, and restricts it to the nodes that have its labels.
    ///
    /// # Errors
    /// Returns the rule that the job breaks.
    pub fn apply(&self, uid: u32, spec: &mut JobSpec) -> Result<(), RuleViolation> {
        let longest_ms = self.longest_time_limit_of(uid);
        let default_ms = self.default_time_limit_ms.into_iter().chain(longest_ms).min();
        spec.time_limit_ms = spec.time_limit_ms.or(default_ms);
        self.check_time_limit(uid, spec.time_limit_ms)?;
        let mut restrictions = vec![self.nodes_of_partition(spec.options.partition.as_deref())?];
        for label in &spec.options.labels {
            restrictions.push(Some(self.nodes_with(label)?.clone()));
        }
        for mut nodes in restrictions.into_iter().flatten() {
            nodes.retain(|node| spec.allows_node(node));
            if nodes.is_empty() {
                return Err(RuleViolation::NoNode);
            }
            spec.nodes = nodes.into_iter().collect();
        }
        Ok(())
    }

    pub(super) fn longest_time_limit_of(&self, uid: u32) -> Option<u64> {
        self.longest_time_limit_ms.filter(|_| uid != 0)
    }

    /// Checks that user `uid` may choose this time limit.
    ///
    /// # Errors
    /// [`RuleViolation::TimeLimit`].
    pub fn check_time_limit(&self, uid: u32, limit_ms: Option<u64>) -> Result<(), RuleViolation> {
        let is_exceeded = |longest_ms: &u64| limit_ms.is_none_or(|ms| ms > *longest_ms);
        self.longest_time_limit_of(uid)
            .filter(is_exceeded)
            .map_or(Ok(()), |ms| Err(RuleViolation::TimeLimit(ms)))
    }

    /// Returns the nodes of a list of partitions, or `None` for all nodes.
    fn nodes_of_partition(&self, list: Option<&str>) -> Result<Option<BTreeSet<String>>, RuleViolation> {
        let Some(list) = list.filter(|_| !self.labels.is_empty()) else { return Ok(None) };
        let mut nodes = BTreeSet::new();
        for label in list.split(',') {
            if label == WHOLE_CLUSTER_PARTITION {
                return Ok(None);
            }
            nodes.extend(self.nodes_with(label)?.iter().cloned());
        }
        Ok(Some(nodes))
    }

    fn nodes_with(&self, label: &str) -> Result<&BTreeSet<String>, RuleViolation> {
        self.labels.get(label).ok_or_else(|| RuleViolation::UnknownLabel(label.to_owned()))
    }
}

/// Validates the name of a node label.
///
/// # Errors
/// [`SpecError::InvalidLabel`].
pub fn check_label(label: &str) -> Result<(), SpecError> {
    let is_label_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let is_valid = (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.chars().all(is_label_char);
    if is_valid && label != WHOLE_CLUSTER_PARTITION {
        return Ok(());
    }
    Err(SpecError::InvalidLabel(label.chars().take(LABEL_BYTES_MAX).collect()))
}

/// The partition that has all nodes, and is the default.
pub const WHOLE_CLUSTER_PARTITION: &str = "main";

pub(super) const LABEL_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::queue::Home;

    fn spec() -> JobSpec {
        JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any)
    }

    #[test]
    fn only_root_may_exceed_the_longest_time_limit() {
        let rules = SubmissionRules { longest_time_limit_ms: Some(5000), ..SubmissionRules::default() };
        let limit = |uid, time_limit_ms| {
            let mut spec = JobSpec { time_limit_ms, ..spec() };
            rules.apply(uid, &mut spec).map(|()| spec.time_limit_ms)
        };
        assert_eq!(
            [limit(1, None), limit(1, Some(9)), limit(0, None)],
            [Ok(Some(5000)), Ok(Some(9)), Ok(None)]
        );
        assert_eq!(limit(1, Some(5001)), Err(RuleViolation::TimeLimit(5000)));
    }

    #[test]
    fn a_job_needs_one_of_its_partitions_and_all_of_its_labels() {
        let nodes = |rules: &SubmissionRules, partition: &str, labels: &[&str]| {
            let mut spec = spec();
            spec.options.partition = Some(partition.to_owned());
            spec.options.labels = labels.iter().map(ToString::to_string).collect();
            rules.apply(1, &mut spec).map(|()| spec.nodes.join(","))
        };
        let mut rules = SubmissionRules::default();
        assert_eq!(nodes(&rules, "long", &[]), Ok(String::new()));
        for (label, names) in [("big", ["a", "b"]), ("gpu", ["b", "c"]), ("old", ["d", "e"])] {
            rules.labels.insert(label.to_owned(), names.map(str::to_owned).into());
        }
        assert_eq!(nodes(&rules, "big,gpu", &[]), Ok("a,b,c".to_owned()));
        assert_eq!(nodes(&rules, "main", &["big", "gpu"]), Ok("b".to_owned()));
        assert_eq!(nodes(&rules, "big", &["old"]), Err(RuleViolation::NoNode));
        assert_eq!(nodes(&rules, "long", &[]), Err(RuleViolation::UnknownLabel("long".to_owned())));
    }
}
