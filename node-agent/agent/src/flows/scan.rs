//! Lists the pipes and sockets that this home's processes have open.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use itertools::Itertools;
use machine::procfs;
use machine::sockets::{self, FdTarget};
use protocol::peer::{EndId, OpenEnd};
use protocol::rates::{AwayProcess, OpenDescriptor};

use super::OPEN_ENDS_MAX;
use super::both_ends::{self, DoubleEnd};
use super::shares::Shares;

/// The result of one scan of `/proc`.
#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) ends: Vec<OpenEnd>,
    /// The pipes and sockets that the home wardens have open, which include those offloaded to direct channels.
    pub(super) offloaded_inodes: Vec<u64>,
    pub(super) away: Vec<AwayProcess>,
}

/// Scans the processes in `pids` and all their descendants. `guests` has the node of each process that is away.
pub(super) fn scan(mut pids: BTreeSet<u32>, guests: &HashMap<u32, String>, home_wardens: &[u32]) -> Scan {
    let targets = home_wardens.iter().copied().flat_map(sockets::fd_targets);
    let offloaded_inodes = targets.filter_map(|(_, target)| target.inode()).take(OPEN_ENDS_MAX).collect();
    let mut scan = Scan { offloaded_inodes, ..Scan::default() };
    if pids.is_empty() {
        return scan;
    }
    let (sockets, mut processes) = (connected_sockets(), procfs::processes());
    // A process that is away takes one entry, and one more for each descriptor.
    let mut away_entries_by_user: BTreeMap<u32, usize> = BTreeMap::new();
    let mut away: Vec<(u32, AwayProcess)> = Vec::new();
    let mut ends_by_user: BTreeMap<u32, Vec<OpenEnd>> = BTreeMap::new();
    let (mut double_ends, mut double_ends_by_user) = (Vec::new(), BTreeMap::<u32, usize>::new());
    let mut budgets: BTreeMap<u32, usize> = BTreeMap::new();
    // Sort by start time, so that parents come before their children.
    processes.sort_by_key(|process| (process.start_ticks, process.pid));
    for process in processes {
        if !pids.contains(&process.pid) && !pids.contains(&process.parent) {
            continue;
        }
        pids.insert(process.pid);
        let user_ends = ends_by_user.entry(process.uids[0]).or_default();
        let budget = budgets.entry(process.uids[0]).or_insert(INSPECTED_FDS_PER_USER_MAX);
        if user_ends.len() >= OPEN_ENDS_MAX || *budget == 0 {
            continue;
        }
        let targets = fd_targets_within(process.pid, budget);
        let open = targets.take(OPEN_ENDS_MAX).filter_map(|(fd, target)| match target {
            FdTarget::Epoll => None,
            FdTarget::Pipe(inode, writes) => Some((fd, EndId::Pipe { inode, writes }, inode, None)),
            FdTarget::Socket(inode) => sockets.get(&inode).map(|(end, bytes)| (fd, *end, inode, *bytes)),
        });
        let open: Vec<_> = open.collect();
        let away_entries = away_entries_by_user.entry(process.uids[0]).or_default();
        if let Some(at) = guests.get(&process.pid).filter(|_| *away_entries + open.len() < OPEN_ENDS_MAX) {
            *away_entries += open.len() + 1;
            let descriptors = open.iter().map(|&(fd, end, inode, _)| {
                let peer_inode =
                    if let EndId::Unix { remote, .. } = end { Some(remote.into()) } else { None };
                let is_write_end = if let EndId::Pipe { writes, .. } = end { Some(writes) } else { None };
                OpenDescriptor { fd, inode, peer_inode, is_write_end }
            });
            let entry = AwayProcess { pid: process.pid, at: at.clone(), descriptors: descriptors.collect() };
            away.push((process.uids[0], entry));
        }
        let ends: BTreeMap<EndId, _> =
            open.into_iter().map(|(_, end, inode, bytes)| (end, (inode, bytes))).collect();
        let (uid, is_away) = (process.uids[0], guests.contains_key(&process.pid));
        let double_count = double_ends_by_user.entry(uid).or_default();
        for (&end, &(inode, received_bytes)) in &ends {
            let open =
                OpenEnd { pid: process.pid, command: process.comm.clone(), end, inode, received_bytes };
            if !ends.contains_key(&end.opposite()) {
                user_ends.push(open);
            } else if *double_count < OPEN_ENDS_MAX {
                *double_count += 1;
                double_ends.push(DoubleEnd { uid, is_away, open });
            }
        }
    }
    let single_ends = ends_by_user.values().flatten().map(|open| open.end).collect();
    for DoubleEnd { uid, open, .. } in both_ends::select(double_ends, &single_ends) {
        ends_by_user.entry(uid).or_default().push(open);
    }
    let mut shares = Shares::new(away_entries_by_user, OPEN_ENDS_MAX);
    for (uid, process) in away {
        let entries = process.descriptors.len() + 1;
        if shares.take(&uid, entries) == entries {
            scan.away.push(process);
        }
    }
    scan.ends = take_in_turns(ends_by_user.into_values(), OPEN_ENDS_MAX);
    scan
}

/// Returns the pipes and sockets among the first `budget` descriptors of a process, and subtracts the number inspected.
fn fd_targets_within(pid: u32, budget: &mut usize) -> impl Iterator<Item = (i32, FdTarget)> {
    sockets::inspect_fds(pid).take(*budget).inspect(move |_| *budget -= 1).flatten()
}

/// Takes up to `limit` items from the lists in turn, so that one user's many descriptors do not hide another's.
fn take_in_turns<T>(lists: impl IntoIterator<Item = Vec<T>>, limit: usize) -> Vec<T> {
    let ranked = lists.into_iter().flat_map(|list| list.into_iter().enumerate());
    ranked.sorted_by_key(|(rank, _)| *rank).take(limit).map(|(_, item)| item).collect()
}

/// Returns the connected sockets by inode, each with the bytes that it has received if the kernel counts them.
fn connected_sockets() -> HashMap<u64, (EndId, Option<u64>)> {
    let unix = sockets::unix_sockets().into_iter().filter_map(|socket| {
        Some((socket.inode.into(), (EndId::Unix { local: socket.inode, remote: socket.peer_inode? }, None)))
    });
    let tcp = sockets::established_tcp().into_iter().map(|socket| {
        let end = EndId::Tcp { local: socket.local_addr, remote: socket.remote_addr };
        (socket.inode.into(), (end, Some(socket.received_bytes)))
    });
    unix.chain(tcp).collect()
}

/// Number of descriptors of any kind that a scan inspects for one user. All users wait for the same scan.
const INSPECTED_FDS_PER_USER_MAX: usize = 50_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_that_are_not_listed_use_up_the_budget() {
        let files: Vec<_> = (0..20).map(|_| std::fs::File::open("/dev/null").unwrap()).collect();
        let (_pipe, pid) = (std::io::pipe().unwrap(), std::process::id());
        let (mut small, mut large) = (files.len(), INSPECTED_FDS_PER_USER_MAX);
        assert!(fd_targets_within(pid, &mut small).count() < fd_targets_within(pid, &mut large).count());
        assert_eq!(small, 0);
        assert!(large < INSPECTED_FDS_PER_USER_MAX - files.len());
    }

    #[test]
    fn a_long_list_does_not_displace_a_short_one() {
        assert_eq!(take_in_turns([vec![1, 2, 3, 4, 5, 6], vec![10, 20]], 5), [1, 10, 2, 20, 3]);
    }
}
