//! Detects the signals that a frozen process receives, which its checkpoint would lack.

use std::collections::HashMap;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::ptrace::{self, SigInfo, SignalQueue};
use machine::sys::signal::bit;
use migration::leave::capture::PENDING_SIGNALS_MAX;
use migration::leave::freeze::FrozenProcess;

/// The signals that wait for each thread of some frozen processes, without those that a checkpoint may miss.
#[derive(Debug, Default)]
pub(super) struct PendingSignals(HashMap<LocalPid, Pending>);

#[derive(Clone, Copy, Debug, Default)]
struct Pending {
    /// This also has the signals for which the kernel could not queue a `siginfo`.
    set: u64,
    /// A real-time signal can be queued several times.
    count: usize,
}

impl PendingSignals {
    pub(super) fn read<'a>(processes: impl Iterator<Item = &'a FrozenProcess>) -> PendingSignals {
        let mut threads = HashMap::new();
        for process in processes {
            // The sets come first, so that a timer which expires meanwhile has its entry in a queue.
            let tids = process.threads.iter().map(|thread| thread.task.tid());
            let sets: Vec<_> = tids.map(|tid| (tid, procfs::signals(tid).ok())).collect();
            let shared = read_queue(process.pid, SignalQueue::Process);
            for (tid, sets) in sets {
                let own = read_queue(tid, SignalQueue::Thread);
                let pending = match (sets, own, &shared) {
                    (Some(sets), Some(own), Some(shared)) if !procfs::has_exited(tid) => {
                        Pending::new(sets.pending(), own.iter().chain(shared))
                    }
                    _ => Pending::KILLED,
                };
                threads.insert(tid, pending);
            }
        }
        PendingSignals(threads)
    }

    pub(super) fn has_more_than(&self, earlier: &PendingSignals) -> bool {
        self.0.iter().any(|(tid, now)| {
            let before = earlier.0.get(tid).copied().unwrap_or_default();
            now.set & !before.set != 0 || now.count > before.count
        })
    }
}

impl Pending {
    const KILLED: Pending = Pending { set: u64::MAX, count: usize::MAX };

    fn new<'a>(set: u64, queued: impl Iterator<Item = &'a SigInfo>) -> Pending {
        let (of_timers, sent): (Vec<&SigInfo>, _) =
            queued.filter(|info| bit(info.signo()) & STATE_SIGNALS == 0).partition(|info| is_of_timer(info));
        let to_set = |infos: &[&SigInfo]| infos.iter().fold(0, |set, info| set | bit(info.signo()));
        Pending { set: set & !(STATE_SIGNALS | to_set(&of_timers)) | to_set(&sent), count: sent.len() }
    }
}

fn read_queue(tid: LocalPid, queue: SignalQueue) -> Option<Vec<SigInfo>> {
    ptrace::pending_signals(tid, queue, PENDING_SIGNALS_MAX + 1).ok()
}

/// Returns whether one of the process's timers has raised a signal. Those are saved, so they raise it again.
fn is_of_timer(info: &SigInfo) -> bool {
    info.code() == libc::SI_TIMER || (info.signo(), info.code()) == (libc::SIGALRM, libc::SI_KERNEL)
}

/// The signals that only report a state.
const STATE_SIGNALS: u64 = bit(libc::SIGCHLD) | bit(libc::SIGWINCH) | bit(libc::SIGCONT);
