//! Keeps the signals that a program catches pending until its replay has caught up, by adding them to the threads' masks.
//!
//! A rehearsal instead keeps those pending that the program blocks at its guest, where it may still wait for them.

use std::collections::HashMap;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::signal::bit;
use migration::process::tracee::{Stopped, TraceError};

use crate::deputy::TraceResult;

/// The changes to the signal masks of a replay's threads.
#[derive(Debug, Default)]
pub(super) struct DeferredSignals {
    /// The signals that are blocked only for the replay.
    added: HashMap<LocalPid, u64>,
    /// The program's own mask when it was last revealed.
    revealed: HashMap<LocalPid, u64>,
    /// The masks that the threads of a rehearsal have at their guest.
    guest_masks: HashMap<LocalPid, u64>,
}

impl DeferredSignals {
    pub(super) fn of_rehearsal(guest_masks: HashMap<LocalPid, u64>) -> DeferredSignals {
        DeferredSignals { guest_masks, ..DeferredSignals::default() }
    }

    /// Blocks those signals in a thread that is outside any system call.
    pub(super) fn defer(&mut self, task: &Stopped) -> TraceResult {
        let tid = task.tid();
        if self.added.contains_key(&tid) {
            return Ok(());
        }
        let (sets, mask) = (procfs::signals(tid).map_err(|_| TraceError::Died(tid))?, task.signal_mask()?);
        // A program that unblocks a pending signal may rely on its handler having run.
        let awaited = sets.pending() & self.revealed.remove(&tid).unwrap_or(0);
        let deferred = self.guest_masks.get(&tid).copied().unwrap_or(sets.caught & !awaited);
        let added = deferred & !(mask | FAULT_SIGNALS);
        self.added.insert(tid, added);
        task.set_signal_mask(mask | added)
    }

    /// Gives a thread the program's own mask, which it is about to see or to keep.
    pub(super) fn reveal(&mut self, task: &Stopped) -> TraceResult {
        let Some(added) = self.added.remove(&task.tid()) else { return Ok(()) };
        let mask = task.signal_mask()? & !added;
        self.revealed.insert(task.tid(), mask);
        task.set_signal_mask(mask)
    }
}

/// The kernel kills a thread that causes one of these while it is blocked.
const FAULT_SIGNALS: u64 = bit(libc::SIGSEGV)
    | bit(libc::SIGBUS)
    | bit(libc::SIGFPE)
    | bit(libc::SIGILL)
    | bit(libc::SIGTRAP)
    | bit(libc::SIGSYS);
