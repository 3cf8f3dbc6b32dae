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
    /// The agent, a helper, or a process outside the agent's PID namespace. None of them is part of a tree.
    Outsider,
    /// The process, or its nearest living ancestor if it has been reaped.
    Known(Arc<Lineage>),
    /// The process with this PID has been reaped, and its fork is unknown.
    Gone(u32),
}

/// Reads lineages from `/proc`, and caches them too briefly for a PID to be reused.
#[derive(Debug)]
pub(super) struct Lineages {
    cached: HashMap<u32, Option<Arc<Lineage>>>,
    cached_since: Instant,
    helpers: HashSet<ProcessKey>,
    forks: Arc<Mutex<Forks>>,
    /// How many more processes may be read for the current event.
    lookups_left: usize,
}

impl Lineages {
    pub(super) fn new(forks: Arc<Mutex<Forks>>) -> Lineages {
        Lineages {
            cached: HashMap::new(),
            cached_since: Instant::now(),
            helpers: HashSet::new(),
            forks,
            lookups_left: 0,
        }
    }

    /// Makes a helper count as an outsider, although it descends from a job's parent.
    pub(super) fn add_helper(&mut self, helper: ProcessKey) {
        self.helpers.retain(|(pid, start_ticks)| procfs::is_alive(*pid, *start_ticks));
        self.helpers.insert(helper);
        // Once reaped, it would count as its job.
        self.forks.lock().forget(helper.0);
    }

    pub(super) fn identify(&mut self, pid: u32) -> Actor {
        if [0, std::process::id()].contains(&pid) {
            return Actor::Outsider;
        }
        if self.cached_since.elapsed() > CACHE_TIME {
            self.cached.clear();
            self.cached_since = Instant::now();
        }
        self.lookups_left = PROCESSES_MAX;
        match self.find(pid) {
            Some(lineage) if self.helpers.contains(&lineage.process) => Actor::Outsider,
            Some(lineage) => Actor::Known(lineage),
            None => {
                // A failure is not cached for its ancestors, which other processes may reach within the limit.
                self.cached.insert(pid, None);
                Actor::Gone(pid)
            }
        }
    }

    fn find(&mut self, pid: u32) -> Option<Arc<Lineage>> {
        if let Some(known) = self.cached.get(&pid) {
            return known.clone();
        }
        self.lookups_left = self.lookups_left.checked_sub(1)?;
        // A process that is being reaped shows no parent.
        let found = procfs::process(pid).filter(|it| it.parent != 0 || procfs::is_alive(pid, it.start_ticks));
        let forker = self.forks.lock().parent_of(pid);
        let lineage = match found {
            Some(found) => self.describe(pid, &found, forker),
            None => forker.and_then(|forker| self.find(forker)),
        };
        self.cached.insert(pid, Some(Arc::clone(lineage.as_ref()?)));
        lineage
    }

    fn describe(&mut self, pid: u32, found: &procfs::Process, forker: Option<u32>) -> Option<Arc<Lineage>> {
        let parent = match found.parent {
            0 => None,
            parent => Some(self.find(parent)?),
        };
        let forker = forker.filter(|forker| *forker != found.parent).and_then(|forker| self.find(forker));
        let mut ancestors: HashSet<u32> =
            parent.iter().flat_map(|it| it.iter()).map(|(pid, _)| pid).collect();
        let leader = Some(found.pgid).filter(|leader| *leader != pid && !ancestors.contains(leader));
        let leader = leader.and_then(|leader| Some((leader, procfs::start_ticks(leader).ok()?)));
        let former = leader.into_iter().chain(forker.iter().flat_map(|it| it.iter()));
        let former_ancestors = former.filter(|(pid, _)| ancestors.insert(*pid)).collect();
        // The cache must not let a chain grow beyond the limit, because dropping it recurses.
        (ancestors.len() < PROCESSES_MAX && self.lookups_left > 0).then(|| {
            Arc::new(Lineage {
                process: (pid, found.start_ticks),
                uid: found.uids[0],
                former_ancestors,
                parent,
            })
        })
    }
}

const CACHE_TIME: Duration = Duration::from_millis(100);

/// A process counts as unknown if its lineage has more. The events of all users wait for each lookup.
const PROCESSES_MAX: usize = 128;
