//! Keeps two wardens from migrating the same process, which happens when two members of a family are named at once.
//!
//! Both would track its writes through the same page table bits, and each would miss the writes that the other has
//! seen. A claim is a lock on `/proc/PID/mem`: it is released when its warden exits, and no other user can take it.

use std::fs::{File, TryLockError};

use machine::pid::LocalPid;

/// Claims on a set of processes, held until this is dropped.
#[derive(Debug, Default)]
pub(super) struct Claims {
    _locks: Vec<File>,
}

/// Another warden has claimed this process.
#[derive(Debug, thiserror::Error)]
#[error("busy: another move is already migrating process {0} and the processes that share memory with it")]
pub(super) struct Busy(LocalPid);

/// Claims all of these processes or none.
pub(super) fn take(pids: &[LocalPid]) -> Result<Claims, Busy> {
    // Lock in PID order, so that one of two competing wardens gets all the locks.
    let mut pids = pids.to_vec();
    pids.sort_unstable();
    let locks = pids.into_iter().filter_map(|pid| lock(pid, File::try_lock).transpose());
    Ok(Claims { _locks: locks.collect::<Result<_, _>>()? })
}

/// Checks that none of these processes is claimed.
pub(super) fn check(pids: &[LocalPid]) -> Result<(), Busy> {
    pids.iter().try_for_each(|pid| lock(*pid, File::try_lock_shared).map(drop))
}

/// Locks one process. Returns `None` if it has exited.
fn lock(pid: LocalPid, try_lock: fn(&File) -> Result<(), TryLockError>) -> Result<Option<File>, Busy> {
    let Ok(file) = File::open(format!("/proc/{pid}/mem")) else { return Ok(None) };
    match try_lock(&file) {
        Ok(()) => Ok(Some(file)),
        Err(_) => Err(Busy(pid)),
    }
}
