//! Finds the ancestors of the processes that events name.

use std::collections::{HashMap, HashSet};
use std::iter;
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::procfs;
use parking_lot::Mutex;

use super::forks::Forks;

/// A PID with its start time.
pub(crate) type ProcessKey = (u32, u64);

/// A process and its ancestors.
#[derive(Debug)]
pub(super) struct Lineage {
    process: ProcessKey,
    /// Its real user.
    pub(super) uid: u32,
    /// The processes that connect an orphan to its program: the leader of its group, and those that it was forked from.
    former_ancestors: Vec<ProcessKey>,
    parent: Option<Arc<Lineage>>,
}

impl Lineage {
    /// Iterates over the process and its present and former ancestors.
    pub(super) fn iter(&self) -> impl Iterator<Item = ProcessKey> {
        self.generations()
            .flat_map(|lineage| iter::once(lineage.process).chain(lineage.former_ancestors.iter().copied()))
    }

    fn generations(&self) -> impl Iterator<Item = &Lineage> {
        iter::successors(Some(self), |child| child.parent.as_deref())
    }
}

/// The process that has caused an event.
#[derive(Debug)]
pub(super) enum Actor {
    /// The agent or a helper, whose accesses are no use by a program.
    Homing,
    /// The process, or its nearest living ancestor if it has been reaped.
    Known(Arc<Lineage>),
    /// The process with this PID has been reaped and its fork is unknown, or it is outside the agent's PID namespace.
    Gone(u32),
}

/// Reads lineages from `/proc`, and caches them too briefly for a PID to be reused.
#[derive(Debug)]
pub(super) struct Lineages {
    cached: HashMap<u32, Arc<Lineage>>,
    cached_since: Instant,
    helpers: HashSet<ProcessKey>,
    forks: Arc<Mutex<Forks>>,
}

impl Lineages {
    pub(super) fn new(forks: Arc<Mutex<Forks>>) -> Lineages {
        Lineages { cached: HashMap::new(), cached_since: Instant::now(), helpers: HashSet::new(), forks }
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
            // A helper that has been reaped would count as its job.
            Some(lineage) if lineage.process.0 != pid && self.helpers.iter().any(|(it, _)| *it == pid) => {
                Actor::Homing
            }
            Some(lineage) => Actor::Known(lineage),
            None => Actor::Gone(pid),
        }
    }

    fn find(&mut self, pid: u32, depth_left: usize) -> Option<Arc<Lineage>> {
        if let Some(lineage) = self.cached.get(&pid) {
            return Some(Arc::clone(lineage));
        }
        let depth_left = depth_left.checked_sub(1)?;
        // A process that is being reaped shows no parent.
        let lineage =
            match procfs::process(pid).filter(|it| it.parent != 0 || procfs::is_alive(pid, it.start_ticks)) {
                Some(found) => self.describe(pid, &found, depth_left)?,
                None => {
                    let parent = self.forks.lock().parent_of(pid)?;
                    self.find(parent, depth_left)?
                }
            };
        self.cached.insert(pid, Arc::clone(&lineage));
        Some(lineage)
    }

    fn describe(&mut self, pid: u32, found: &procfs::Process, depth_left: usize) -> Option<Arc<Lineage>> {
        let parent = match found.parent {
            0 => None,
            parent => Some(self.find(parent, depth_left)?),
        };
        let is_ancestor = |pid| parent.iter().flat_map(|it| it.iter()).any(|(other, _)| other == pid);
        let leader = Some(found.pgid).filter(|leader| *leader != pid && !is_ancestor(*leader));
        let leader = leader.and_then(|leader| Some((leader, procfs::start_ticks(leader).ok()?)));
        let forker = self.forks.lock().parent_of(pid).filter(|forker| *forker != found.parent);
        let forker = forker.and_then(|forker| self.find(forker, depth_left));
        let forked_from = forker.iter().flat_map(|it| it.iter()).filter(|(pid, _)| !is_ancestor(*pid));
        let former_ancestors = leader.into_iter().chain(forked_from).take(DEPTH_MAX).collect();
        let lineage = Arc::new(Lineage {
            process: (pid, found.start_ticks),
            uid: found.uids[0],
            former_ancestors,
            parent,
        });
        // The cache must not let a chain grow beyond the limit, because dropping it recurses.
        (lineage.generations().count() <= DEPTH_MAX).then_some(lineage)
    }
}

const CACHE_TIME: Duration = Duration::from_millis(100);

/// A process with more ancestors counts as unknown.
const DEPTH_MAX: usize = 128;
