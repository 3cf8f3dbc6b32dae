//! Keeps two wardens from migrating the same process, which happens when two members of a family are named at once.
//!
//! Both would track its writes through the same page table bits, and each would miss the writes that the other has
//! seen. A claim is a lock on `/proc/PID/mem`: it is released when its warden exits, and no other user can take it.

use std::fs::{File, TryLockError};

use machine::pid::LocalPid;

/// Locks that keep other wardens from migrating a set of processes, held until this is dropped.
#[derive(Debug, Default)]
pub(super) struct MigrationLocks {
    _locks: Vec<File>,
}

/// Another warden is migrating this process.
#[derive(Debug, thiserror::Error)]
#[error("busy: another move is already migrating process {0} and the processes that share memory with it")]
pub(super) struct AlreadyMigrating(LocalPid);

/// Locks all of these processes against migration by another warden, or none of them.
pub(super) fn lock_all(pids: &[LocalPid]) -> Result<MigrationLocks, AlreadyMigrating> {
    // Lock in PID order, so that one of two competing wardens gets all the locks.
    let mut pids = pids.to_vec();
    pids.sort_unstable();
    let locks = pids.into_iter().filter_map(|pid| lock_proc_mem(pid, File::try_lock).transpose());
    Ok(MigrationLocks { _locks: locks.collect::<Result<_, _>>()? })
}

/// Checks that no other warden is migrating any of these processes.
pub(super) fn check_unlocked(pids: &[LocalPid]) -> Result<(), AlreadyMigrating> {
    pids.iter().try_for_each(|pid| lock_proc_mem(*pid, File::try_lock_shared).map(drop))
}

/// Locks one process's `/proc/PID/mem`. Returns `None` if it has exited.
fn lock_proc_mem(
    pid: LocalPid,
    try_lock: fn(&File) -> Result<(), TryLockError>,
) -> Result<Option<File>, AlreadyMigrating> {
    let Ok(file) = File::open(format!("/proc/{pid}/mem")) else { return Ok(None) };
    match try_lock(&file) {
        Ok(()) => Ok(Some(file)),
        Err(_) => Err(AlreadyMigrating(pid)),
    }
}
