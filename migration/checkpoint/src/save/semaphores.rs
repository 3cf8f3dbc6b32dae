//! Detects System V semaphores that a process holds with `SEM_UNDO`. Its death would release them, and so would the restored
//! program.
//!
//! No file shows the adjustments that the kernel would make. But semop(2) fails with ERANGE if one would leave the range of
//! a `short`. So the process tries to add the whole range, in a list of operations whose end cannot succeed, and which
//! therefore changes no semaphore.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::HashMap;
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
    /// The most recently used come first, and within a second the smallest.
    sets: Vec<Set>,
    user: u32,
    /// How many semaphores one call can probe.
    batch: u16,
    /// The unused part of each creator's [`SPARE_CALLS`].
    spare_calls: RefCell<HashMap<u32, usize>>,
}

#[derive(Clone, Copy, Debug)]
struct Set {
    id: u64,
    size: u16,
    creator: u32,
    operated_unix_s: u64,
    /// Whether the user has created it and may no longer change it, so that no probe can succeed.
    is_sealed: bool,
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
            let (id, size, creator) = (id.parse().ok()?, size.parse().ok()?, creator.parse().ok()?);
            let is_sealed = creator == user.uid && user.uid != 0 && mode & 0o200 == 0;
            Some(Set { id, size, creator, operated_unix_s: operated_at.parse().ok()?, is_sealed })
                .filter(|set| may_alter && set.operated_unix_s != 0)
        };
        // A kernel without System V IPC has neither file.
        let table = procfs::read_text("/proc/sysvipc/sem").unwrap_or_default();
        let limits = procfs::read_text("/proc/sys/kernel/sem").unwrap_or_default();
        let operations_max: u16 =
            limits.split_whitespace().nth(2).and_then(|max| max.parse().ok()).unwrap_or(OPERATIONS_MAX);
        SemaphoreSets {
            sets: table
                .lines()
                .filter_map(parse)
                .sorted_by_key(|set| (Reverse(set.operated_unix_s), set.size))
                .collect(),
            user: user.uid,
            batch: (operations_max.min(OPERATIONS_MAX).saturating_sub(2) / 4).max(1),
            spare_calls: RefCell::default(),
        }
    }

    /// Returns the obstacle if the process holds a semaphore.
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
            if let Some(Set { id, .. }) = self.sets.iter().find(|set| set.is_sealed) {
                return Ok(Some(format!(
                    "it may hold a System V semaphore of the read-only set {id} with SEM_UNDO"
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

    /// Returns the ID of a set in which the thread would have a semaphore adjusted at its exit.
    fn find_held(&self, remote: &mut Injector<'_>, memory: &File) -> Result<Option<u64>, SaveError> {
        let at = scratch::map(remote, memory)?;
        let mut budgets = HashMap::from([(0, usize::MAX), (self.user, usize::MAX)]);
        let (mut spares, mut held) = (self.spare_calls.borrow_mut(), None);
        'sets: for &Set { id, size, creator, .. } in &self.sets {
            let calls_left = budgets.entry(creator).or_insert(FOREIGN_CALLS_MIN);
            let spare_calls = spares.entry(creator).or_insert(SPARE_CALLS);
            let mut probe = Probe { remote, memory, at, calls_left, spare_calls };
            for first in (0..size).step_by(self.batch.into()) {
                if probe.is_any_held(id, first..size.min(first.saturating_add(self.batch)))? {
                    held = Some(id);
                    break 'sets;
                }
            }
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
    /// The remaining budget of calls for the creator of the current set.
    calls_left: &'a mut usize,
    spare_calls: &'a mut usize,
}

/// The order of the operations of a probe.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    /// A high value overflows too.
    RaiseFirst,
    /// A low value ends the call before anything can overflow.
    LowerFirst,
    /// Only a high value overflows.
    WithoutUndo,
}

impl Probe<'_, '_> {
    fn is_any_held(&mut self, id: u64, numbers: Range<u16>) -> Result<bool, SaveError> {
        let is_exhausted = *self.calls_left == 0 && *self.spare_calls == 0;
        if is_exhausted || !self.overflows(id, numbers.clone(), Method::RaiseFirst)? {
            return Ok(false);
        }
        for number in numbers {
            if self.is_held(id, number..number + 1)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The value may be unreadable, and another process may change it between two calls.
    fn is_held(&mut self, id: u64, one: Range<u16>) -> Result<bool, SaveError> {
        for _ in 0..CONFIRMATIONS {
            if self.overflows(id, one.clone(), Method::LowerFirst)? {
                break;
            }
            if !self.overflows(id, one.clone(), Method::RaiseFirst)?
                || self.overflows(id, one.clone(), Method::WithoutUndo)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the adjustment or the value of one of these semaphores overflows in either direction.
    fn overflows(&mut self, id: u64, numbers: Range<u16>, method: Method) -> Result<bool, SaveError> {
        // Each step raises and lowers the value, and only one of the two counts for the adjustment.
        for (steps, undone_sign) in [([HALF_RANGE, HALF_RANGE - 1], -1), ([HALF_RANGE; 2], 1)] {
            let signs: [i16; 2] = if method == Method::LowerFirst { [-1, 1] } else { [1, -1] };
            let is_undone = |sign| sign == undone_sign && method != Method::WithoutUndo;
            let probing = itertools::iproduct!(numbers.clone(), steps, signs)
                .map(|(number, step, sign)| encode(number, step * sign, is_undone(sign)));
            match *self.calls_left {
                0 => *self.spare_calls = self.spare_calls.saturating_sub(1),
                _ => *self.calls_left -= 1,
            }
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

/// How often an overflow must recur, so that a changing value cannot feign it.
const CONFIRMATIONS: usize = 8;

/// The number of calls that each thread makes for the sets of each other user before it takes spare ones. It suffices for 512 small
/// ones. A refusal or a longer delay beyond that would let any user prevent all checkpoints, and a user who has more sets only
/// releases their own semaphores, as they can with semctl(2).
const FOREIGN_CALLS_MIN: usize = 1024;

/// The further calls of a whole tree for each other user's sets. The kernel searches a thread's adjustments linearly, so their time grows quadratically.
const SPARE_CALLS: usize = 8192;
