//! Finds the ancestors of the processes that events name.

use std::collections::{HashMap, HashSet};
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::procfs;

/// A PID with its start time.
pub(crate) type ProcessKey = (u32, u64);

/// A process and its ancestors.
#[derive(Debug)]
pub(super) struct Lineage {
    process: ProcessKey,
    parent: Option<Arc<Lineage>>,
}

impl Lineage {
    /// Iterates over the process and then its ancestors.
    pub(super) fn iter(&self) -> impl Iterator<Item = ProcessKey> {
        iter::successors(Some(self), |child| child.parent.as_deref()).map(|lineage| lineage.process)
    }
}

/// What is known about the process that has caused an event.
#[derive(Debug)]
pub(super) enum Actor {
    /// The agent or a helper, whose accesses are no use by a program.
    Homing,
    Known(Arc<Lineage>),
    /// It has been reaped, or is outside the agent's PID namespace.
    Unknown,
}

/// Reads lineages from `/proc`, and caches them too briefly for a PID to be reused.
#[derive(Debug)]
pub(super) struct Lineages {
    cached: HashMap<u32, Arc<Lineage>>,
    cached_since: Instant,
    helpers: HashSet<ProcessKey>,
}

impl Lineages {
    pub(super) fn new() -> Lineages {
        Lineages { cached: HashMap::new(), cached_since: Instant::now(), helpers: HashSet::new() }
    }

    /// Makes a helper count as homing, although it descends from a job's parent.
    pub(super) fn add_helper(&mut self, helper: ProcessKey) {
        self.helpers.retain(|(pid, start_ticks)| procfs::is_alive(*pid, *start_ticks));
        self.helpers.insert(helper);
    }

    pub(super) fn identify(&mut self, pid: u32) -> Actor {
        if pid == std::process::id() {
            return Actor::Homing;
        }
        if self.cached_since.elapsed() > CACHE_TIME {
            self.cached.clear();
            self.cached_since = Instant::now();
        }
        match self.find(pid, DEPTH_MAX) {
            Some(lineage) if self.helpers.contains(&lineage.process) => Actor::Homing,
            Some(lineage) => Actor::Known(lineage),
            None => Actor::Unknown,
        }
    }

    fn find(&mut self, pid: u32, depth_left: usize) -> Option<Arc<Lineage>> {
        if let Some(lineage) = self.cached.get(&pid) {
            return Some(Arc::clone(lineage));
        }
        // A process that is being reaped shows the parent 0, as init does.
        let (parent, start_ticks) = procfs::parent_and_start(pid)?;
        let parent = match parent {
            0 => procfs::is_alive(pid, start_ticks).then_some(None)?,
            _ => Some(self.find(parent, depth_left.checked_sub(1)?)?),
        };
        let lineage = Arc::new(Lineage { process: (pid, start_ticks), parent });
        // The cache must not let a chain grow beyond the limit, because dropping it recurses.
        (lineage.iter().count() <= DEPTH_MAX).then_some(())?;
        self.cached.insert(pid, Arc::clone(&lineage));
        Some(lineage)
    }
}

const CACHE_TIME: Duration = Duration::from_millis(100);

/// A process with more ancestors counts as unknown.
const DEPTH_MAX: usize = 128;
