//! State shared by the client and fault threads, and the recording of client requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_tests::lab::{Finished, Lab, LabNode, User, kill};
use cluster_tests::support::{Chance, wait_for};

use super::names::Wish;

/// The cluster, the duration of fault injection, and the fault counters.
pub(super) struct Stage<'a> {
    pub(super) lab: &'a Lab,
    began: Instant,
    length: Duration,
    places: Vec<Place>,
    /// Number of jobs that were, or may have been, submitted.
    jobs: AtomicU64,
    pub(super) killed: AtomicU64,
    pub(super) stopped: AtomicU64,
    pub(super) cut: AtomicU64,
    pub(super) replaced: AtomicU64,
}

/// Fault state of one server's node.
struct Place {
    /// Lock held by the thread that is disrupting this node's agent.
    hand: Mutex<()>,
    /// Counter that is incremented before and after each kill of the agent.
    deaths: AtomicU64,
}

/// A request that a client can send.
#[derive(Clone, Debug)]
pub(super) enum Order {
    /// Submits a job that runs and whose first `fails` attempts fail.
    Work { tag: String, fails: u32 },
    /// A request about a job name.
    Name { name: String, wish: Wish },
}

/// A client's request with its timing and reply.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) order: Order,
    /// Start time in microseconds since the scenario began; `ended` uses the same unit.
    pub(super) begun: u64,
    pub(super) ended: u64,
    /// Identifies the agent incarnation that handled the request. The value is unique if the agent was killed during
    /// the request.
    pub(super) server: u64,
    pub(super) answer: Answer,
}

/// The reply that a client received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The request succeeded, with this output.
    Done(String),
    /// The request had no effect, for this reason.
    Refused(String),
    /// The outcome is unknown: the request may take effect now, later or never.
    Unknown,
}

impl<'a> Stage<'a> {
    pub(super) fn new(lab: &'a Lab, length: Duration) -> Stage<'a> {
        let place = |_| Place { hand: Mutex::new(()), deaths: AtomicU64::new(0) };
        Stage {
            lab,
            began: Instant::now(),
            length,
            places: lab.nodes().iter().map(place).collect(),
            jobs: AtomicU64::new(0),
            killed: AtomicU64::new(0),
            stopped: AtomicU64::new(0),
            cut: AtomicU64::new(0),
            replaced: AtomicU64::new(0),
        }
    }

    /// Returns whether the fault injection phase is still running.
    pub(super) fn goes_on(&self) -> bool {
        self.began.elapsed() < self.length
    }

    /// Returns the microseconds since the start.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap()
    }

    /// Returns the whole minutes since the start.
    pub(super) fn minute(&self) -> u64 {
        self.began.elapsed().as_secs() / 60
    }

    /// Returns whether another job may be submitted now. Submissions are spread over the run, because a server lists
    /// only a limited number of jobs.
    pub(super) fn has_room(&self) -> bool {
        let (now, length) = (self.began.elapsed().as_millis(), self.length.as_millis());
        u128::from(self.jobs.load(Ordering::Relaxed)) * length < JOBS_MAX * now
    }

    /// Sends a client's request to a random server and records the result.
    pub(super) fn ask(&self, user: User, order: Order, args: &[&str], chance: &mut Chance) -> Record {
        let at = chance.below(self.places.len());
        let deaths = || self.places[at].deaths.load(Ordering::SeqCst);
        let (before, begun) = (deaths(), self.now());
        let answer = match ask_as(user, &self.lab.nodes()[at], args) {
            Some(Finished { code: 0, output, .. }) => {
                Answer::Done(String::from_utf8_lossy(&output).trim().to_owned())
            }
            Some(Finished { code, errors, .. }) if SURE.contains(&code) => {
                Answer::Refused(String::from_utf8_lossy(&errors).into_owned())
            }
            _ => Answer::Unknown,
        };
        if args[0] == "submit" && !matches!(answer, Answer::Refused(_)) {
            self.jobs.fetch_add(1, Ordering::Relaxed);
        }
        let (ended, at) = (self.now(), u64::try_from(at).unwrap());
        let server = if before == deaths() { before << 8 | at } else { (begun + 1) << 32 | at };
        Record { order, begun, ended, server, answer }
    }

    /// Locks a node for fault injection, unless another thread has locked it.
    pub(super) fn take(&self, number: usize) -> Option<MutexGuard<'_, ()>> {
        self.places[number - 1].hand.try_lock().ok()
    }

    /// Kills the agent of a node that the caller has locked.
    pub(super) fn kill_agent(&self, number: usize) {
        let (node, deaths) = (self.lab.node(number), &self.places[number - 1].deaths);
        deaths.fetch_add(1, Ordering::SeqCst);
        node.agent_pid().into_iter().for_each(kill);
        wait_for("the agent to exit", || node.agent_pid().is_none());
        deaths.fetch_add(1, Ordering::SeqCst);
    }
}

/// Runs `homing` at a node as root. Returns `None` if it does not exit in time.
pub(super) fn ask(node: &LabNode, args: &[&str]) -> Option<Finished> {
    ask_as(User::Root, node, args)
}

fn ask_as(user: User, node: &LabNode, args: &[&str]) -> Option<Finished> {
    node.start_homing_as(user, args).and_then(|order| order.finish(ORDER_MAX)).ok()
}

/// Exit codes that guarantee that the request had no effect: failed, usage error, not found, not permitted, refused.
const SURE: [i32; 5] = [1, 2, 3, 4, 6];

/// Timeout for one command. A server needs six seconds to report that it has no quorum.
const ORDER_MAX: Duration = Duration::from_secs(12);

/// Total number of jobs to submit; fewer than a server lists at once.
const JOBS_MAX: u128 = 600;
