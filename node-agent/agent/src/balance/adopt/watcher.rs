//! Finds the new processes of one run within milliseconds.
//!
//! Each watcher is a thread, because a process can block those who read its `/proc` files. Until it knows that a process
//! belongs to its run's user, it reads none. What it reports is only a hint, which the agent and the warden check.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::{Duration, Instant};

use machine::clock::thread_cpu_time;
use machine::mark::RunMark;
use machine::procfs::LoadAvg;
use machine::shares::QuotaClaim;
use machine::sys::clock;
use tokio::sync::mpsc;
use transport::NodeId;

use super::member::Member;
use crate::balance::Context;
use crate::event::{AdoptionMessage, Computing, Event, Sighting};
use crate::programs::managed::PROCESSES_PER_USER_MAX;

/// The handle of a watcher thread, which ends after this is dropped.
#[derive(Debug)]
pub(super) struct Watcher {
    is_eager: Arc<AtomicBool>,
}

impl Watcher {
    pub(super) fn start(
        mark: RunMark,
        uid: u32,
        claim: QuotaClaim,
        context: &Context<'_>,
    ) -> Option<Watcher> {
        let known = context
            .programs
            .managed
            .iter()
            .filter(|(_, managed)| managed.run == Some(mark) && managed.uid == uid);
        let last_pid = LoadAvg::read()?.last_pid;
        let scan = Scan {
            mark,
            uid,
            home: context.me.id,
            homing: context.programs.supervisor.homing_exe.clone(),
            members: known.map(|(pid, _)| (pid, Member::default())).collect(),
            unconfirmed: new_pids(0, last_pid).collect(),
            last_pid,
            changed_at: Instant::now(),
            reported_at: Instant::now(),
        };
        let (is_eager, events) = (Arc::default(), context.peers.events.clone());
        let handle = Arc::downgrade(&is_eager);
        let watch = move || {
            // A thread that is blocked keeps counting against its user's limit.
            let _claim = claim;
            *watchers_by_user().entry(uid).or_default() += 1;
            scan.run(&handle, &events);
            watchers_by_user().retain(|user, count| {
                *count -= u32::from(*user == uid);
                *count > 0
            });
        };
        thread::Builder::new().name("run watcher".into()).spawn(watch).ok().map(|_| Watcher { is_eager })
    }

    /// Sets whether a slot is free, so that a new process is worth finding at once.
    pub(super) fn set_eager(&self, is_eager: bool) {
        self.is_eager.store(is_eager, Ordering::Relaxed);
    }
}

struct Scan {
    mark: RunMark,
    uid: u32,
    home: NodeId,
    homing: PathBuf,
    members: BTreeMap<u32, Member>,
    /// The PIDs that are examined once more, because the kernel allocates a PID before its process appears.
    unconfirmed: Vec<u32>,
    last_pid: u32,
    /// When a process last started or ended.
    changed_at: Instant,
    reported_at: Instant,
}

impl Scan {
    fn run(mut self, handle: &Weak<AtomicBool>, events: &mpsc::Sender<Event>) {
        // The time until which the CPU time so far is within this thread's budget.
        let (mut repaid_at, mut cpu_before) = (Instant::now(), Duration::ZERO);
        while let Some(is_eager) = handle.upgrade().map(|is_eager| is_eager.load(Ordering::Relaxed)) {
            if let Some(sighting) = self.poll()
                && events
                    .blocking_send(Event::Adoption(self.mark, AdoptionMessage::Sighted(sighting)))
                    .is_err()
            {
                return;
            }
            let interval = match self.changed_at.elapsed() {
                quiet if is_eager && quiet < EAGER_TIME => EAGER_INTERVAL,
                quiet if quiet < IDLE_AFTER => INTERVAL,
                _ => IDLE_INTERVAL,
            };
            let (now, cpu) = (Instant::now(), thread_cpu_time());
            let cost = cpu.saturating_sub(std::mem::replace(&mut cpu_before, cpu));
            repaid_at =
                repaid_at.max(now) + cost * CPU_BUDGET_DIVISOR * budget_parts(&watchers_by_user(), self.uid);
            thread::sleep(interval.max(repaid_at.saturating_duration_since(now + BUDGET_BURST)));
        }
    }

    /// Returns a sighting if one is due.
    fn poll(&mut self) -> Option<Sighting> {
        self.find_new_members();
        let (mut ended_programs, mut has_new_worker) = (Vec::new(), false);
        self.members.retain(|pid, member| {
            let Ok(cpu_ns) = clock::cpu_time_ns(*pid) else {
                self.changed_at = Instant::now();
                ended_programs.extend(member.take_program());
                return false;
            };
            member.cpu = Duration::from_nanos(cpu_ns.unsigned_abs());
            has_new_worker |=
                member.is_startup_check_due() && is_owned_by(*pid, self.uid) && member.check_startup(*pid);
            true
        });
        let has_run_ended = self.members.is_empty();
        if !has_new_worker
            && ended_programs.is_empty()
            && !has_run_ended
            && self.reported_at.elapsed() < SIGHTING_INTERVAL
        {
            return None;
        }
        self.reported_at = Instant::now();
        // A PID may have been reused between two polls.
        let members = self
            .members
            .iter_mut()
            .filter(|(pid, member)| member.may_compute() && is_owned_by(**pid, self.uid));
        let mut computing: Vec<Computing> =
            members.filter_map(|(pid, member)| member.inspect(*pid, self.home, &self.homing)).collect();
        self.members.values_mut().for_each(|member| member.inspected_cpu = member.cpu);
        computing.sort_by_key(|process| process.cpu);
        Some(Sighting { computing, ended_programs, has_run_ended })
    }

    fn find_new_members(&mut self) {
        let last_pid = LoadAvg::read().map_or(self.last_pid, |counts| counts.last_pid);
        let is_process = |pid: &u32| super::run::exists(*pid);
        let (new, missing): (Vec<u32>, Vec<u32>) =
            new_pids(std::mem::replace(&mut self.last_pid, last_pid), last_pid).partition(is_process);
        for pid in std::mem::replace(&mut self.unconfirmed, missing).into_iter().filter(is_process).chain(new)
        {
            if self.members.len() < PROCESSES_PER_USER_MAX
                && is_owned_by(pid, self.uid)
                && RunMark::read(pid) == Some(self.mark)
            {
                self.members.insert(pid, Member::default());
                self.changed_at = Instant::now();
            }
        }
    }
}

/// Returns the latest of the PIDs that the kernel has allocated after `previous`, up to `last`.
fn new_pids(previous: u32, last: u32) -> Range<u32> {
    let after = if last < previous { 0 } else { previous };
    after.max(last.saturating_sub(NEW_PIDS_PER_POLL_MAX)) + 1..last + 1
}

fn is_owned_by(pid: u32, uid: u32) -> bool {
    fs::metadata(format!("/proc/{pid}")).is_ok_and(|directory| directory.uid() == uid)
}

/// Locks the number of each user's watcher threads.
fn watchers_by_user() -> MutexGuard<'static, BTreeMap<u32, u32>> {
    static WATCHERS: Mutex<BTreeMap<u32, u32>> = Mutex::new(BTreeMap::new());
    WATCHERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns N if a watcher of this user gets 1/N of the budget. Users get equal parts.
fn budget_parts(watchers: &BTreeMap<u32, u32>, uid: u32) -> u32 {
    u32::try_from(watchers.len()).unwrap_or(1) * watchers.get(&uid).unwrap_or(&1)
}

/// All watchers together take at most one part in this many of a core, averaged over [`BUDGET_BURST`].
const CPU_BUDGET_DIVISOR: u32 = 10;
const BUDGET_BURST: Duration = Duration::from_millis(100);

/// The interval between polls while a slot is free, and for how long after the start or end of a process it applies.
const EAGER_INTERVAL: Duration = Duration::from_millis(5);
const EAGER_TIME: Duration = Duration::from_millis(100);

const INTERVAL: Duration = Duration::from_millis(20);
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_AFTER: Duration = Duration::from_secs(3);

/// The longest time between two sightings.
const SIGHTING_INTERVAL: Duration = Duration::from_millis(250);

const NEW_PIDS_PER_POLL_MAX: u32 = 256;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_runs_of_one_user_leave_another_half_of_the_budget() {
        let watchers = BTreeMap::from([(1, 16), (2, 1)]);
        assert_eq!([1, 2].map(|uid| budget_parts(&watchers, uid)), [32, 2]);
    }

    #[test]
    fn the_search_follows_wrapped_pids_and_is_bounded() {
        assert!(new_pids(500, 500).is_empty());
        assert_eq!(
            [new_pids(500, 502), new_pids(32_767, 301), new_pids(500, 9000)],
            [501..503, 46..302, 8745..9001]
        );
    }
}
