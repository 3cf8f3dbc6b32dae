//! Keeps two wardens from migrating the same process, which happens when two members of a family are named at once.
//!
//! Both would track its writes through the same page table bits, and each would miss the writes that the other has
//! seen. A claim is a lock on `/proc/PID/mem`: it is released when its warden exits, and no other user can take it.
//!
//! A process that leaves together with its sharers claims all of them, and one that leaves alone claims only itself.
//! The two kinds of move therefore exclude each other, while any number of sharers can leave alone at once. A second
//! lock, on `/proc/PID/pagemap`, lets other wardens see that a process is leaving alone or is away alone.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::{File, TryLockError};

use machine::pid::LocalPid;
use machine::procfs;

/// Locks that keep other wardens from migrating a set of processes, held until this is dropped.
#[derive(Debug, Default)]
pub(in crate::home) struct MigrationLocks(HashMap<LocalPid, File>);

/// Another warden is migrating this process.
#[derive(Debug, thiserror::Error)]
#[error("busy: another move is already migrating process {0} and the processes that share memory with it")]
pub(in crate::home) struct AlreadyMigrating(LocalPid);

impl MigrationLocks {
    /// Locks those of the processes that are not locked yet against migration by another warden.
    pub(crate) fn lock(&mut self, pids: &[LocalPid]) -> Result<(), AlreadyMigrating> {
        // Lock in PID order, so that one of two competing wardens gets all the locks.
        let mut pids = pids.to_vec();
        pids.sort_unstable();
        for pid in pids {
            if let Entry::Vacant(entry) = self.0.entry(pid)
                && let Some(lock) = lock_proc_file(pid, CLAIM_FILE, File::try_lock)?
            {
                entry.insert(lock);
            }
        }
        Ok(())
    }
}

/// Shows other wardens that a process's shared memory stays at home, until this is dropped.
#[derive(Debug)]
pub(in crate::home) struct AloneMark {
    _lock: Option<File>,
}

impl AloneMark {
    /// Marks a process that is leaving home alone.
    pub(crate) fn for_process(pid: LocalPid) -> Result<AloneMark, AlreadyMigrating> {
        Ok(AloneMark { _lock: lock_proc_file(pid, ALONE_FILE, File::try_lock)? })
    }

    /// Marks every process that this warden traces, including the children of `pid` that are born away.
    pub(crate) fn for_tracees(pid: LocalPid) -> Result<AloneMark, AlreadyMigrating> {
        AloneMark::for_process(LocalPid::own()).map_err(|_| AlreadyMigrating(pid))
    }
}

/// Returns whether a process is leaving home alone, or belongs to a family that has left alone.
pub(in crate::home) fn is_alone(pid: LocalPid) -> bool {
    let is_marked = |pid| lock_proc_file(pid, ALONE_FILE, File::try_lock_shared).is_err();
    // A process loses its own mark only after it has become a deputy, so this order leaves no gap.
    is_marked(pid) || procfs::tracer(pid).is_some_and(is_marked)
}

/// Checks that no other warden is migrating any of these processes.
pub(super) fn check_unlocked(pids: &[LocalPid]) -> Result<(), AlreadyMigrating> {
    pids.iter().try_for_each(|pid| lock_proc_file(*pid, CLAIM_FILE, File::try_lock_shared).map(drop))
}

/// Locks a file in `/proc/PID`. Returns `None` if the process has exited.
fn lock_proc_file(
    pid: LocalPid,
    name: &str,
    try_lock: fn(&File) -> Result<(), TryLockError>,
) -> Result<Option<File>, AlreadyMigrating> {
    let Ok(file) = File::open(format!("/proc/{pid}/{name}")) else { return Ok(None) };
    match try_lock(&file) {
        Ok(()) => Ok(Some(file)),
        Err(_) => Err(AlreadyMigrating(pid)),
    }
}

const CLAIM_FILE: &str = "mem";
const ALONE_FILE: &str = "pagemap";

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn sharers_leave_alone_at_once_but_not_while_they_leave_together() {
        let mut children = [(); 2].map(|()| Command::new("cat").stdin(Stdio::piped()).spawn().unwrap());
        let [first, second] = children.each_ref().map(|child| LocalPid::new(child.id()));
        let claim = |pids: &[LocalPid]| {
            let mut locks = MigrationLocks::default();
            locks.lock(pids).ok().map(|()| locks)
        };
        let alone = (AloneMark::for_process(first).unwrap(), claim(&[first]).unwrap());
        assert!(is_alone(first) && !is_alone(second));
        assert!(claim(&[second]).is_some() && claim(&[first, second]).is_none());
        drop(alone);

        let mut together = claim(&[first]).unwrap();
        together.lock(&[first, second]).unwrap();
        assert!(!is_alone(first) && claim(&[second]).is_none() && check_unlocked(&[first]).is_err());
        for child in &mut children {
            child.wait().unwrap();
        }
    }
}
