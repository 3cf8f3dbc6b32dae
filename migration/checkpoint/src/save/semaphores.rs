//! Detects System V semaphores that a process holds with `SEM_UNDO`. Its death would release them, and so would the restored
//! program.
//!
//! No file shows the adjustments that the kernel would make. But semop(2) fails with ERANGE if one would leave the range of
//! a `short`. So the process tries to add the whole range, in a list of operations whose end cannot succeed, and which
//! therefore changes no semaphore.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{Errno, kcmp};
use machine::user_files::Credentials;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::remote::Injector;
use migration::process::scratch;
use migration::process::tracee::Waiter;

use super::SaveError;

/// The semaphore sets on which a user's process can have operated.
#[derive(Debug)]
pub(super) struct SemaphoreSets {
    sets: Vec<Set>,
    /// How many semaphores one call can probe.
    batch: u16,
}

#[derive(Clone, Copy, Debug)]
struct Set {
    id: u64,
    size: u16,
    creator: u32,
}

impl SemaphoreSets {
    pub(super) fn list(user: &Credentials) -> SemaphoreSets {
        let parse = |line: &str| {
            let [_, id, mode, size, uid, gid, creator, creators_group, operated_at, ..] =
                line.split_whitespace().collect::<Vec<_>>()[..]
            else {
                return None;
            };
            let is_own_group =
                |gid: &str| gid.parse().is_ok_and(|gid| gid == user.gid || user.groups.contains(&gid));
            let mode = u32::from_str_radix(mode, 8).ok()?;
            let may_alter = user.uid == 0
                || [uid, creator].contains(&&*user.uid.to_string())
                || mode & 0o020 != 0 && [gid, creators_group].into_iter().any(is_own_group)
                || mode & 0o002 != 0;
            Some(Set { id: id.parse().ok()?, size: size.parse().ok()?, creator: creator.parse().ok()? })
                .filter(|_| may_alter && operated_at != "0")
        };
        // A kernel without System V IPC has neither file.
        let table = procfs::read_text("/proc/sysvipc/sem").unwrap_or_default();
        let limits = procfs::read_text("/proc/sys/kernel/sem").unwrap_or_default();
        let operations_max: u16 =
            limits.split_whitespace().nth(2).and_then(|max| max.parse().ok()).unwrap_or(OPERATIONS_MAX);
        SemaphoreSets {
            sets: table.lines().filter_map(parse).collect(),
            batch: (operations_max.min(OPERATIONS_MAX).saturating_sub(2) / 4).max(1),
        }
    }

    /// Returns the obstacle if the process holds a semaphore, or may hold one among too many to probe.
    pub(super) fn find_obstacle(
        &self,
        frozen: &mut FrozenProcess,
        memory: &File,
        area: &RecoveryArea,
        waiter: &Waiter,
    ) -> Result<Option<String>, SaveError> {
        // A task gets its list of adjustments with its first `SEM_UNDO` or its first thread, so this helper has none.
        let mut probed = vec![LocalPid::own()];
        for index in 0..frozen.threads.len() {
            let tid = frozen.threads[index].task.tid();
            if self.sets.is_empty() || probed.iter().any(|other| kcmp::have_same_undo_list(tid, *other)) {
                continue;
            }
            if let Some(creator) = self.find_excessive_creator() {
                return Ok(Some(format!(
                    "it may hold a System V semaphore with SEM_UNDO, and UID {creator} has created too many to check; see ipcs(1)"
                )));
            }
            let held = frozen
                .inject_in_thread(index, area, waiter, |remote| Ok(self.find_held(remote, memory)))??;
            if let Some(id) = held {
                return Ok(Some(format!("it holds a System V semaphore of set {id} with SEM_UNDO")));
            }
            probed.push(tid);
        }
        Ok(None)
    }

    /// Returns the user whose sets take the most probes, if all sets take more than [`PROBES_MAX`].
    fn find_excessive_creator(&self) -> Option<u32> {
        let probes = self.sets.iter().map(|set| (set.creator, u64::from(set.size.div_ceil(self.batch))));
        let totals = probes.into_grouping_map().sum();
        let (creator, _) = totals.iter().max_by_key(|(_, probes)| **probes)?;
        (totals.values().sum::<u64>() > PROBES_MAX).then_some(*creator)
    }

    /// Returns the ID of a set in which the thread would have a semaphore adjusted at its exit.
    fn find_held(&self, remote: &mut Injector<'_>, memory: &File) -> Result<Option<u64>, SaveError> {
        let at = scratch::map(remote, memory)?;
        let held = Probe { remote, memory, at }.find_held(&self.sets, self.batch)?;
        scratch::unmap(remote, at)?;
        Ok(held)
    }
}

struct Probe<'a, 'w> {
    remote: &'a mut Injector<'w>,
    memory: &'a File,
    /// The address of the scratch page.
    at: u64,
}

impl Probe<'_, '_> {
    fn find_held(&mut self, sets: &[Set], batch: u16) -> Result<Option<u64>, SaveError> {
        for &Set { id, size, .. } in sets {
            for first in (0..size).step_by(batch.into()) {
                if self.is_any_held(id, first..size.min(first.saturating_add(batch)))? {
                    return Ok(Some(id));
                }
            }
        }
        Ok(None)
    }

    fn is_any_held(&mut self, id: u64, numbers: Range<u16>) -> Result<bool, SaveError> {
        if !self.overflows(id, numbers.clone(), false)? {
            return Ok(false);
        }
        // A high value overflows too, unless it is lowered first.
        for number in numbers {
            let value = self.remote.call(libc::SYS_semctl, [id, number.into(), libc::GETVAL as u64])?;
            if self.overflows(id, number..number + 1, value.is_ok_and(|value| value >= HALF_RANGE as u64))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the adjustment or the value of one of these semaphores overflows in either direction.
    fn overflows(&mut self, id: u64, numbers: Range<u16>, lowers_first: bool) -> Result<bool, SaveError> {
        // Each step raises and lowers the value, and only one of the two counts for the adjustment.
        for (steps, undone_sign) in [([HALF_RANGE, HALF_RANGE - 1], -1), ([HALF_RANGE; 2], 1)] {
            let signs: [i16; 2] = if lowers_first { [-1, 1] } else { [1, -1] };
            let probing = itertools::iproduct!(numbers.clone(), steps, signs)
                .map(|(number, step, sign)| encode(number, step * sign, sign == undone_sign));
            let impossible = [-i16::MAX, -1].map(|change| encode(0, change, false));
            let operations: Vec<[[u8; 2]; 3]> = probing.chain(impossible).collect();
            self.memory.write_all_at(operations.as_flattened().as_flattened(), self.at)?;
            if self.remote.call(libc::SYS_semop, [id, self.at, operations.len() as u64])?
                == Err(Errno(libc::ERANGE))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns a `struct sembuf` that does not wait.
fn encode(number: u16, change: i16, is_undone: bool) -> [[u8; 2]; 3] {
    let [low, high, ..] = (libc::IPC_NOWAIT | if is_undone { libc::SEM_UNDO } else { 0 }).to_le_bytes();
    [number.to_le_bytes(), change.to_le_bytes(), [low, high]]
}

const HALF_RANGE: i16 = 1 << 14;

/// The kernel's default limit on the operations of one call. They fit the scratch page.
const OPERATIONS_MAX: u16 = 500;

/// Limits how long other users' sets can keep a process frozen. With the kernel's default limits, it suffices for as many
/// small sets as can exist, or for four million semaphores in large ones.
const PROBES_MAX: u64 = 1 << 15;
