//! Lists this home's processes whose shared memory stays here while they are away, each with a sharer at home.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::PathBuf;

use futures::future::join_all;
use ipc_home::traffic::Reading;
use machine::procfs::{self, Process};
use migration::leave::sharers::shared_memory_ids;
use protocol::control::HomeSharedUsage;
use protocol::rates::SharedMemoryRate;
use tokio::task::spawn_blocking;

use super::LISTED_SHARERS_MAX;
use super::shares::Shares;
use crate::warden_client::fetch_status;

/// A family of this home that has home-shared memory.
#[derive(Debug)]
pub(super) struct SharingFamily {
    /// The socket of its home warden, or `None` if the family is idle and must not be woken.
    pub(super) socket: Option<PathBuf>,
    /// The counters in the warden's last status.
    pub(super) usage: Vec<HomeSharedUsage>,
}

/// The sum of one process's counters, with its entry for the sample, which has no rate yet.
pub(super) type SharedMemoryReading = (SharedMemoryRate, Reading);

/// Reads the families' counters. Only the processes in `managed_at_home` are named as sharers, because every user may
/// see those.
pub(super) async fn read(families: &[SharingFamily], managed_at_home: Vec<u32>) -> Vec<SharedMemoryReading> {
    if families.is_empty() {
        return Vec::new();
    }
    let usage = join_all(families.iter().map(current_usage)).await.concat();
    spawn_blocking(move || describe(sum_by_process(&usage), &managed_at_home)).await.unwrap_or_default()
}

async fn current_usage(family: &SharingFamily) -> Vec<HomeSharedUsage> {
    match &family.socket {
        Some(socket) if let Ok(status) = fetch_status(socket).await => status.home_shared,
        _ => family.usage.clone(),
    }
}

/// Returns the objects and the summed counters of each process, by PID.
fn sum_by_process(usage: &[HomeSharedUsage]) -> BTreeMap<u32, (BTreeSet<u64>, Reading)> {
    let mut sums: BTreeMap<u32, (BTreeSet<u64>, Reading)> = BTreeMap::new();
    for HomeSharedUsage { pid, memory, accesses, bytes } in usage {
        let (objects, sum) = sums.entry(*pid).or_default();
        objects.insert(*memory);
        sum.messages = sum.messages.saturating_add(*accesses);
        sum.bytes = sum.bytes.saturating_add(*bytes);
    }
    sums
}

fn describe(
    sums: BTreeMap<u32, (BTreeSet<u64>, Reading)>,
    managed_at_home: &[u32],
) -> Vec<SharedMemoryReading> {
    let away: Vec<_> = sums.into_iter().filter_map(|(pid, sum)| Some((procfs::process(pid)?, sum))).collect();
    let mut shares = Shares::new(away.iter().map(|(process, _)| (process.uids[0], 1)), LISTED_SHARERS_MAX);
    let users: HashSet<u32> = away.iter().map(|(process, _)| process.uids[0]).collect();
    // Reading mappings is slow, so it is done only for processes that have touched shared memory.
    let may_share = |process: &Process| {
        process.shmem_bytes > 0 && users.contains(&process.uids[0]) && process.belongs_to(process.uids[0])
    };
    let mut at_home: Vec<Process> =
        managed_at_home.iter().copied().filter_map(procfs::process).filter(may_share).collect();
    at_home.sort_by_key(|process| (process.start_ticks, process.pid));
    // The position in `at_home` of each user's oldest process that maps an object.
    let mut oldest: HashMap<(u32, u64), usize> = HashMap::new();
    for (position, process) in at_home.iter().enumerate() {
        for id in shared_memory_ids(process.pid).unwrap_or_default() {
            oldest.entry((process.uids[0], id)).or_insert(position);
        }
    }
    let mut readings = Vec::new();
    for (process, (objects, reading)) in away {
        if shares.take(&process.uids[0], 1) == 0 {
            continue;
        }
        let position = objects.iter().filter_map(|id| oldest.get(&(process.uids[0], *id))).min();
        let sharer = position.map(|position| &at_home[*position]);
        let [sharer, process] = [sharer.unwrap_or(&process), &process].map(|one| (one.pid, one.comm.clone()));
        let objects = u32::try_from(objects.len()).unwrap_or(u32::MAX);
        readings.push((SharedMemoryRate { process, sharer, objects, rate: None }, reading));
    }
    readings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_one_entry_for_all_its_objects() {
        let (own, gone) = (std::process::id(), u32::MAX);
        let usage = [(own, 1), (own, 2), (gone, 1)].map(|(pid, memory)| HomeSharedUsage {
            pid,
            memory,
            accesses: 10 * memory,
            bytes: 100,
        });
        let readings = describe(sum_by_process(&usage), &[]);
        let [(entry, reading)] = readings.as_slice() else { panic!("{readings:?}") };
        assert_eq!((entry.process.0, entry.sharer.0, entry.objects), (own, own, 2));
        assert_eq!((reading.messages, reading.bytes), (30, 200));
    }
}
