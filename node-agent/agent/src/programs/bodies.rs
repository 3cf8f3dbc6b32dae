//! Snapshots of a guest family's processes, which are not read again while the family is idle.

use std::time::{Duration, Instant};

use machine::procfs::{self, Process};
use machine::sys::clock;
use protocol::control::ProcessStatus;

/// The bodies of one guest family, as last read from `/proc`.
#[derive(Debug, Default)]
pub(crate) struct Bodies {
    /// Each body's PID at home, and its snapshot.
    pub(crate) snapshots: Vec<(u32, Process)>,
    /// The sum of the bodies' CPU clocks, which are far cheaper to read than `/proc`.
    cpu_ns: i64,
    read_at: Option<Instant>,
}

impl Bodies {
    /// Updates the snapshots. Returns whether a body has run since the last call, or waits for a core.
    pub(super) fn refresh(&mut self, bodies: &[ProcessStatus], is_idle: bool, now: Instant) -> bool {
        let clocks = bodies.iter().filter_map(|body| clock::cpu_time_ns(body.local_pid).ok());
        let cpu_ns = clocks.fold(0, i64::wrapping_add);
        let has_run = std::mem::replace(&mut self.cpu_ns, cpu_ns) != cpu_ns;
        let is_recent = self.read_at.is_some_and(|at| now.saturating_duration_since(at) < SNAPSHOT_AGE_MAX);
        if is_idle && !has_run && is_recent {
            return false;
        }
        let read = |body: &ProcessStatus| Some((body.pid, procfs::process(body.local_pid)?));
        (self.snapshots, self.read_at) = (bodies.iter().filter_map(read).collect(), Some(now));
        has_run || bodies.iter().any(|body| procfs::is_runnable(body.local_pid))
    }

    pub(super) fn resident_bytes(&self) -> u64 {
        self.snapshots.iter().map(|(_, body)| body.rss_bytes).sum()
    }
}

/// An idle body is read this often, because swapping changes its resident size.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(60);
