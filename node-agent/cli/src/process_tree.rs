//! Orders the rows of `homing ps` as a tree.

use std::collections::{HashMap, HashSet};

use protocol::view::{Process, ProcessRef, View};

/// Returns every process once, with its depth in the process tree and followed by its descendants. Siblings keep their
/// order.
pub(super) fn in_tree_order(view: &View) -> Vec<(&Process, usize)> {
    let listed: HashSet<ProcessRef> = view.processes.iter().map(Process::id).collect();
    let mut children: HashMap<Option<ProcessRef>, Vec<&Process>> = HashMap::new();
    for process in &view.processes {
        let parent = process.lineage.as_ref().and_then(|lineage| lineage.parent);
        let parent = parent.map(|pid| ProcessRef { home: process.home.clone(), pid });
        children.entry(parent.filter(|parent| listed.contains(parent))).or_default().push(process);
    }
    // Append all processes after the roots, to include those whose reported parents form a cycle.
    let roots = children.remove(&None).unwrap_or_default().into_iter().chain(&view.processes);
    let mut stack: Vec<(&Process, usize)> = roots.rev().map(|process| (process, 0)).collect();
    let (mut rows, mut shown) = (Vec::new(), HashSet::new());
    while let Some((process, depth)) = stack.pop() {
        if shown.insert(process.id()) {
            rows.push((process, depth));
            let below = children.remove(&Some(process.id())).unwrap_or_default();
            stack.extend(below.into_iter().rev().map(|child| (child, depth + 1)));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use protocol::view::{ProcessDetails, ProcessState};

    use super::*;

    #[test]
    fn children_follow_their_parents_and_cycles_hide_no_process() {
        let parents =
            [(2, Some(9)), (3, None), (5, Some(2)), (6, Some(7)), (7, Some(6)), (8, Some(99)), (9, None)];
        let mut view = View::default();
        for (pid, parent) in parents {
            let process = Process {
                pid,
                command: String::new(),
                user: String::new(),
                home: "alpha".into(),
                at: "alpha".into(),
                state: ProcessState::Home,
                cpu_percent: None,
                threads: 1,
                rss_bytes: None,
                calls_per_s: 0.0,
                call_bytes_per_s: 0.0,
                effects: 0,
                epoch: 0,
                last_pause_us: None,
                moves: 0,
                lineage: Some(ProcessDetails { parent, ..ProcessDetails::default() }),
                confinement: None,
                call_wait_percent: None,
                is_in_contact: false,
                guest_silence: None,
                coverage: None,
                cached_calls: 0,
            };
            view.processes.push(process);
        }
        let shown: Vec<_> =
            in_tree_order(&view).iter().map(|(process, depth)| (process.pid, *depth)).collect();
        assert_eq!(shown, [(3, 0), (8, 0), (9, 0), (2, 1), (5, 2), (6, 0), (7, 1)]);
    }
}
