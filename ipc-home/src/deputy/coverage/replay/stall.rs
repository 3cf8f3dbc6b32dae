//! Measures for how long a replay has repeated no byte.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;

/// The time since the last repeated byte. A wait for a core hardly counts, because home can be short of them after a loss.
#[derive(Debug)]
pub(super) struct Stall {
    duration: Duration,
    polled_at: Instant,
    /// The number of bytes that were still to be repeated then.
    remaining_bytes: u64,
    /// Each thread's CPU time then.
    cpu_times: HashMap<LocalPid, Duration>,
}

impl Stall {
    pub(super) fn new(remaining_bytes: u64) -> Stall {
        Stall {
            duration: Duration::ZERO,
            polled_at: Instant::now(),
            remaining_bytes,
            cpu_times: HashMap::new(),
        }
    }

    /// Returns the length of the stall. If a thread `is_held`, the others probably compute in vain.
    pub(super) fn update(&mut self, remaining_bytes: u64, tids: &[LocalPid], is_held: bool) -> Duration {
        let elapsed = std::mem::replace(&mut self.polled_at, Instant::now()).elapsed();
        let computed = tids.iter().filter_map(|tid| {
            let now = cpu_time(*tid)?;
            Some(now.saturating_sub(self.cpu_times.insert(*tid, now)?))
        });
        let computed = computed.max().unwrap_or_default() / if is_held { 1 } else { SLOWER_CPU_FACTOR };
        let is_busy = |tid: &LocalPid| matches!(procfs::state_letter(&tid.to_string()), Ok('R' | 'D'));
        if std::mem::replace(&mut self.remaining_bytes, remaining_bytes) != remaining_bytes {
            self.duration = Duration::ZERO;
        } else if tids.iter().any(is_busy) {
            self.duration += computed.max(elapsed / SLOWDOWN_MAX);
        } else {
            self.duration += elapsed;
        }
        self.duration
    }
}

fn cpu_time(tid: LocalPid) -> Option<Duration> {
    let text = procfs::read_small_file(&format!("/proc/{tid}/schedstat"))?;
    text.split(' ').next()?.parse().ok().map(Duration::from_nanos)
}

/// How many times more CPU time the same work may take at home.
const SLOWER_CPU_FACTOR: u32 = 4;

/// How many times longer it may take while its threads wait for a core or a disk.
const SLOWDOWN_MAX: u32 = 50;
