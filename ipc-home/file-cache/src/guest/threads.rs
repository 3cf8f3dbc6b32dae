//! Tracks which threads share a descriptor table, and which of their calls overlap in time.
//!
//! Snapshots and copies of the table belong to one thread. Another thread's call takes away what it can affect. Home
//! describes a descriptor as of the end of a call, so the description is useless if such a call has overlapped with it.

use std::collections::BTreeMap;

use foldhash::HashMap;
use machine::pid::HomePid;

use crate::reach::Reach;

#[derive(Debug, Default)]
pub(super) struct Threads {
    /// The leaders of the threads that are not leaders themselves.
    leaders: HashMap<HomePid, HomePid>,
    /// The threads of each process.
    processes: HashMap<HomePid, BTreeMap<HomePid, Thread>>,
}

#[derive(Debug, Default)]
struct Thread {
    /// The reach of the call to which home has not replied yet.
    in_flight: Option<Reach>,
    /// The reach of the other threads' calls that have overlapped with its last one.
    overlap: Reach,
    /// Whether it may have snapshots or a copy of the table.
    is_holder: bool,
}

impl Threads {
    pub(super) fn add(&mut self, pid: HomePid, tid: HomePid) {
        if tid != pid {
            self.leaders.insert(tid, pid);
        }
    }

    pub(super) fn remove(&mut self, tid: HomePid) {
        let pid = self.leaders.remove(&tid).unwrap_or(tid);
        if let Some(threads) = self.processes.get_mut(&pid) {
            threads.remove(&tid);
            if threads.is_empty() {
                self.processes.remove(&pid);
            }
        }
    }

    pub(super) fn leader(&self, tid: HomePid) -> HomePid {
        self.leaders.get(&tid).copied().unwrap_or(tid)
    }

    pub(super) fn has_others(&self, pid: HomePid) -> bool {
        self.leaders.values().any(|leader| *leader == pid)
    }

    /// Returns the threads that have made a call.
    pub(super) fn callers(&self) -> Vec<HomePid> {
        self.processes.values().flat_map(BTreeMap::keys).copied().collect()
    }

    fn process(&self, tid: HomePid) -> impl Iterator<Item = (&HomePid, &Thread)> {
        self.processes.get(&self.leader(tid)).into_iter().flatten()
    }

    fn process_mut(&mut self, tid: HomePid) -> &mut BTreeMap<HomePid, Thread> {
        self.processes.entry(self.leader(tid)).or_default()
    }

    /// Returns the threads of this thread's process that may have snapshots or a copy of the table.
    pub(super) fn holders(&self, tid: HomePid) -> impl Iterator<Item = HomePid> {
        self.process(tid).filter(|(_, thread)| thread.is_holder).map(|(holder, _)| *holder)
    }

    pub(super) fn set_holder(&mut self, tid: HomePid, is_holder: bool) {
        self.process_mut(tid).entry(tid).or_default().is_holder = is_holder;
    }

    /// Records that a thread makes a call, whether it is answered here or at home.
    pub(super) fn on_call(&mut self, tid: HomePid, reach: Reach) {
        let others = self.process_mut(tid).iter_mut().filter(|(other, _)| **other != tid);
        others.for_each(|(_, other)| other.overlap = other.overlap | reach);
    }

    pub(super) fn on_call_sent(&mut self, tid: HomePid, reach: Reach) {
        let others = self.process(tid).filter(|(other, _)| **other != tid);
        let in_flight =
            others.filter_map(|(_, other)| other.in_flight).fold(Reach::default(), |all, one| all | one);
        let thread = self.process_mut(tid).entry(tid).or_default();
        // After a cancelled migration a call is sent again, and home may have executed it the first time.
        let is_repeated = thread.in_flight.replace(reach).is_some();
        thread.overlap = if is_repeated { thread.overlap | in_flight } else { in_flight };
    }

    pub(super) fn on_reply(&mut self, tid: HomePid) {
        self.process_mut(tid).entry(tid).or_default().in_flight = None;
    }

    /// Returns whether no other thread can have affected `subject` since this thread's last call was sent.
    pub(super) fn was_undisturbed(&self, tid: HomePid, subject: Reach) -> bool {
        let thread = self.processes.get(&self.leader(tid)).and_then(|threads| threads.get(&tid));
        thread.is_some_and(|thread| !thread.overlap.overlaps(subject))
    }
}
