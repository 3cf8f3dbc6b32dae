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
use machine::procfs;
use machine::sys::Errno;
use machine::user_files::Credentials;
use migration::process::remote::Injector;
use migration::process::scratch;

use super::SaveError;

/// The semaphore sets on which a user's process can have operated.
#[derive(Debug)]
pub(super) struct SemaphoreSets {
    /// The sets that the user has created.
    own: Vec<Set>,
    /// Any user can create thousands of sets that all may change. So these are probed only within a budget, those of the
    /// creators with the fewest semaphores first.
    foreign: Vec<Set>,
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
        let (own, mut foreign): (Vec<Set>, Vec<Set>) =
            table.lines().filter_map(parse).partition(|set| set.creator == user.uid);
        let totals = foreign.iter().map(|set| (set.creator, usize::from(set.size))).into_grouping_map().sum();
        foreign.sort_by_key(|set| totals[&set.creator]);
        let limits = procfs::read_text("/proc/sys/kernel/sem").unwrap_or_default();
        let operations_max: u16 =
            limits.split_whitespace().nth(2).and_then(|max| max.parse().ok()).unwrap_or(OPERATIONS_MAX);
        SemaphoreSets {
            own,
            foreign,
            batch: (operations_max.min(OPERATIONS_MAX).saturating_sub(2) / 4).max(1),
        }
    }

    /// Returns the ID of a set in which the process would have a semaphore adjusted at its exit.
    pub(super) fn find_held(
        &self,
        remote: &mut Injector<'_>,
        memory: &File,
    ) -> Result<Option<u64>, SaveError> {
        if self.own.is_empty() && self.foreign.is_empty() {
            return Ok(None);
        }
        let at = scratch::map(remote, memory)?;
        let mut probe = Probe { remote, memory, at, calls_left: usize::MAX };
        let mut held = probe.find_held(&self.own, self.batch)?;
        if held.is_none() {
            probe.calls_left = FOREIGN_CALLS_MAX;
            held = probe.find_held(&self.foreign, self.batch)?;
        }
        scratch::unmap(remote, at)?;
        Ok(held)
    }
}

struct Probe<'a, 'w> {
    remote: &'a mut Injector<'w>,
    memory: &'a File,
    /// The address of the scratch page.
    at: u64,
    calls_left: usize,
}

impl Probe<'_, '_> {
    fn find_held(&mut self, sets: &[Set], batch: u16) -> Result<Option<u64>, SaveError> {
        for &Set { id, size, .. } in sets {
            for first in (0..size).step_by(batch.into()) {
                if self.calls_left == 0 {
                    return Ok(None);
                }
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
            self.calls_left = self.calls_left.saturating_sub(1);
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

/// The number of calls after which a process stops probing the sets of other users. It suffices for 64 small sets.
const FOREIGN_CALLS_MAX: usize = 128;
