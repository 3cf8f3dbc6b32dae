//! Decides which ends to list of the processes that hold both ends of a pipe or connection. Such a process may talk to
//! itself, may have created the pipe for others, or may use one end and never have closed the other, as in a pool.

use std::collections::{BTreeMap, BTreeSet};

use protocol::peer::{EndId, OpenEnd};

/// An end of a process that also holds the opposite end.
#[derive(Debug)]
pub(super) struct DoubleEnd {
    pub(super) uid: u32,
    pub(super) is_away: bool,
    pub(super) open: OpenEnd,
}

/// Returns the candidates that may connect two processes. They must be ordered oldest process first. `single_ends` are
/// the ends of processes that do not hold the opposite one.
///
/// Counters show which end a process uses while it is away. At home there are none, so an end is attributed to the
/// processes that hold only it, or else to its oldest holder.
pub(super) fn select(mut candidates: Vec<DoubleEnd>, single_ends: &BTreeSet<EndId>) -> Vec<DoubleEnd> {
    let mut attributed = single_ends.clone();
    candidates.retain(|one| one.is_away || attributed.insert(one.open.end));
    let mut holders: BTreeMap<EndId, Vec<u32>> = BTreeMap::new();
    for DoubleEnd { open, .. } in &candidates {
        holders.entry(open.end).or_default().push(open.pid);
    }
    candidates.retain(|DoubleEnd { open, .. }| {
        let opposite = open.end.opposite();
        single_ends.contains(&opposite)
            || holders.get(&opposite).into_iter().flatten().any(|pid| *pid != open.pid)
    });
    candidates
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the PID and direction of the ends that are listed for these holders of both ends of one pipe.
    fn listed(holders: &[(u32, bool)], single_ends: &[bool]) -> Vec<(u32, bool)> {
        let end = |writes| EndId::Pipe { inode: 1, writes };
        let candidates = holders.iter().flat_map(|&(pid, is_away)| {
            [false, true].map(|writes| {
                let open =
                    OpenEnd { pid, command: "cat".into(), end: end(writes), inode: 1, received_bytes: None };
                DoubleEnd { uid: 1000, is_away, open }
            })
        });
        let selected = select(candidates.collect(), &single_ends.iter().copied().map(end).collect());
        selected.iter().map(|one| (one.open.pid, one.open.end == end(true))).collect()
    }

    #[test]
    fn a_parent_writes_to_the_workers_that_only_read() {
        assert_eq!(listed(&[(1, false)], &[false]), [(1, true)]);
    }

    #[test]
    fn a_pipe_to_oneself_or_between_others_is_left_out() {
        assert_eq!(listed(&[(1, true)], &[]), []);
        assert_eq!(listed(&[(1, false), (2, false)], &[]), []);
        assert_eq!(listed(&[(1, false)], &[false, true]), []);
    }

    #[test]
    fn a_worker_that_is_away_is_paired_with_the_oldest_holder_at_home() {
        let ends = [(1, false), (1, true), (3, false), (3, true)];
        assert_eq!(listed(&[(1, false), (2, false), (3, true)], &[]), ends);
    }
}
