//! Reads the arguments of users' processes when they are asked for. The agent does not store them.
//!
//! Arguments are in the process's memory, and a thread that waits for a silent file server can hold the lock of that
//! memory. So another thread reads them, and the event loop waits only while that thread makes progress. Until a
//! blocked read returns, the processes of that user are shown without arguments.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use machine::procfs::{self, Process};
use parking_lot::Mutex;

use crate::access::Caller;
use crate::access::private::Owner;
use crate::bounds::truncate_command;
use crate::programs::managed::exec_lock;

/// Returns the command lines that the caller may read, by PID.
pub(crate) fn command_lines<'a>(
    processes: impl IntoIterator<Item = &'a Process>,
    caller: Caller,
) -> HashMap<u32, String> {
    let mut by_user: BTreeMap<u32, Vec<Process>> = BTreeMap::new();
    for process in processes.into_iter().filter(|process| Owner::of_process(process).trusts(caller)) {
        by_user.entry(process.uids[0]).or_default().push(process.clone());
    }
    let read = |process: Process| {
        // Such a process has no arguments yet, and waiting for it would hide those of its user's other processes.
        (!exec_lock::may_be_held(process.pid)).then_some(())?;
        let line = procfs::command_line(&process);
        // The PID may have been reused since the snapshot, by another user's process.
        procfs::is_alive(process.pid, process.start_ticks).then(|| (process.pid, truncate_command(&line)))
    };
    let lines = by_user.into_iter().filter_map(|(uid, processes)| {
        unless_blocked(uid, move || processes.into_iter().filter_map(read).collect::<Vec<_>>())
    });
    lines.flatten().collect()
}

/// Runs `read` on another thread. Returns `None` if it blocks, or if an earlier one for this user has blocked recently.
pub(crate) fn unless_blocked<T: Send + 'static>(
    uid: u32,
    read: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    static BLOCKED_USERS: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());
    // For each user, when the event loop will have made up for the time that it has waited for them.
    static REPAID_AT: Mutex<BTreeMap<u32, Instant>> = Mutex::new(BTreeMap::new());
    REPAID_AT.lock().retain(|_, at| *at > Instant::now());
    let is_over_budget =
        REPAID_AT.lock().get(&uid).is_some_and(|at| *at > Instant::now() + BLOCKED_USER_PAUSE);
    if is_over_budget || BLOCKED_USERS.lock().contains(&uid) {
        return None;
    }
    let (tid, (sender, receiver)) = (Arc::new(AtomicU32::new(0)), mpsc::sync_channel(0));
    let own_tid = Arc::clone(&tid);
    let reader = move || {
        own_tid.store(rustix::thread::gettid().as_raw_pid().cast_unsigned(), Ordering::Relaxed);
        // The channel has no buffer, so this fails exactly if the event loop has given up.
        if sender.send(read()).is_err() {
            thread::sleep(BLOCKED_USER_PAUSE);
            BLOCKED_USERS.lock().remove(&uid);
        }
    };
    thread::Builder::new().spawn(reader).ok()?;
    let (deadline, mut blocked_polls) = (Instant::now() + READ_TIMEOUT, 0);
    while blocked_polls < BLOCKED_POLLS_MAX && Instant::now() < deadline {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            result => return result.ok(),
        }
        // On an overloaded node the thread may only be waiting for a CPU.
        let tid = tid.load(Ordering::Relaxed);
        blocked_polls = if tid == 0 || procfs::is_runnable(tid) { 0 } else { blocked_polls + 1 };
        if blocked_polls > 0 {
            *REPAID_AT.lock().entry(uid).or_insert_with(Instant::now) += POLL_INTERVAL * WAIT_BUDGET_DIVISOR;
        }
    }
    BLOCKED_USERS.lock().insert(uid);
    None
}

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Number of consecutive polls in which a thread must be asleep to count as blocked.
const BLOCKED_POLLS_MAX: u32 = 10;

/// Limits the waits for one user's slow reads to 1/N of the event loop's time.
const WAIT_BUDGET_DIVISOR: u32 = 10;

const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a user is skipped after a blocked read has returned. It bounds their share of the event loop's time.
const BLOCKED_USER_PAUSE: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_slow_reads_are_skipped_like_a_blocked_one() {
        assert!((0..30).any(|_| unless_blocked(4_200_003, || thread::sleep(5 * POLL_INTERVAL)).is_none()));
    }

    #[test]
    fn a_blocked_read_affects_only_its_user_until_it_returns() {
        let (release, blocked) = mpsc::channel::<()>();
        assert_eq!(unless_blocked(4_200_001, move || blocked.recv().is_ok()), None);
        assert_eq!((unless_blocked(4_200_001, || 1), unless_blocked(4_200_002, || 2)), (None, Some(2)));
        drop(release);
        let deadline = Instant::now() + Duration::from_secs(60);
        while unless_blocked(4_200_001, || ()).is_none() {
            assert!(Instant::now() < deadline, "the user is still skipped");
            thread::sleep(POLL_INTERVAL);
        }
    }
}
