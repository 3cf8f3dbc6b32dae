//! Counts the system calls that the family's guests have refused, across migrations.

use std::collections::BTreeMap;

use handoff::Incarnation;

/// Counts of the system calls that the family's guests have refused as unsupported, by call name.
#[derive(Debug, Default)]
pub(in crate::home) struct RefusedCalls {
    /// The counts of refused system calls from the family's earlier guest wardens.
    earlier_guests_counts: BTreeMap<String, u64>,
    /// The current guest warden, and its counts of refused system calls.
    current_guest_counts: (Option<Incarnation>, Vec<(String, u64)>),
}

impl RefusedCalls {
    /// Replaces the counts of a guest warden with its latest report.
    pub(crate) fn update(&mut self, guest: Incarnation, mut counts: Vec<(String, u64)>) {
        counts.retain(|(name, _)| name.len() <= CALL_NAME_BYTES_MAX);
        counts.truncate(CALL_NAMES_MAX);
        if self.current_guest_counts.0 != Some(guest) {
            for (name, count) in std::mem::take(&mut self.current_guest_counts.1) {
                add_count(&mut self.earlier_guests_counts, name, count);
            }
        }
        self.current_guest_counts = (Some(guest), counts);
    }

    /// Returns the total counts, by call name.
    pub(crate) fn total(&self) -> Vec<(String, u64)> {
        let mut total = self.earlier_guests_counts.clone();
        for (name, count) in &self.current_guest_counts.1 {
            add_count(&mut total, name.clone(), *count);
        }
        total.into_iter().collect()
    }
}

/// Adds to a system call's count of refusals. Names and counts come from guests, so both are bounded.
fn add_count(counts: &mut BTreeMap<String, u64>, name: String, count: u64) {
    if counts.len() >= CALL_NAMES_MAX && !counts.contains_key(&name) {
        return;
    }
    let sum = counts.entry(name).or_default();
    *sum = sum.saturating_add(count);
}

/// Maximum number of distinct names of refused system calls that are counted, more than any kernel has system calls.
const CALL_NAMES_MAX: usize = 1024;

/// Maximum length of a system call name that a guest reports, longer than any real one.
const CALL_NAME_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_of_call_names_is_bounded() {
        let mut refused = RefusedCalls::default();
        for peer in 0..5 {
            let names = (0..2 * CALL_NAMES_MAX).map(|number| (format!("{peer}-{number}"), 1));
            refused
                .update(Incarnation(peer), names.chain([("x".repeat(CALL_NAME_BYTES_MAX + 1), 1)]).collect());
        }
        assert_eq!(refused.total().len(), CALL_NAMES_MAX);
    }

    #[test]
    fn counts_of_one_guest_replace_each_other_and_those_of_several_add_up() {
        let mut refused = RefusedCalls::default();
        refused.update(Incarnation(1), vec![("shmget".into(), 1)]);
        refused.update(Incarnation(1), vec![("ptrace".into(), 1), ("shmget".into(), 3)]);
        refused.update(Incarnation(2), vec![("shmget".into(), 2)]);
        assert_eq!(refused.total(), [("ptrace".into(), 1), ("shmget".into(), 5)]);
        refused.update(Incarnation(3), vec![("shmget".into(), u64::MAX)]);
        assert_eq!(refused.total()[1].1, u64::MAX);
    }
}
