//! What clients and faults share, and how a client's order is recorded.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_tests::lab::{Finished, Lab, LabNode, User, kill};
use cluster_tests::support::{Chance, wait_for};

use super::names::Wish;

/// The cluster and the time for which it is troubled.
pub(super) struct Stage<'a> {
    pub(super) lab: &'a Lab,
    began: Instant,
    length: Duration,
    places: Vec<Place>,
    /// Jobs that were, or may have been, submitted.
    jobs: AtomicU64,
    pub(super) killed: AtomicU64,
    pub(super) stopped: AtomicU64,
    pub(super) cut: AtomicU64,
    pub(super) replaced: AtomicU64,
}

/// A server's node.
struct Place {
    /// Whoever does something to its agent has it.
    hand: Mutex<()>,
    /// Grows before and after each death of an agent.
    deaths: AtomicU64,
}

/// What a client can ask for.
#[derive(Clone, Debug)]
pub(super) enum Order {
    /// A job that runs; so many of its attempts fail.
    Work { tag: String, fails: u32 },
    /// Something about a name.
    Name { name: String, wish: Wish },
}

/// What a client has asked for, and what it knows of it.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) order: Order,
    /// In microseconds of this scenario, as the next one.
    pub(super) begun: u64,
    pub(super) ended: u64,
    /// The agent that was asked; a number of its own if there was more than one.
    pub(super) server: u64,
    pub(super) answer: Answer,
}

/// What a client was told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// It is done; what was printed.
    Done(String),
    /// It is not done, for this reason.
    Refused(String),
    /// It may be done, now or later.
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

    /// True until all is to be well again.
    pub(super) fn goes_on(&self) -> bool {
        self.began.elapsed() < self.length
    }

    /// Microseconds since the start.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap()
    }

    /// In whole minutes.
    pub(super) fn minute(&self) -> u64 {
        self.began.elapsed().as_secs() / 60
    }

    /// Whether one more job may be submitted now: they are spread over the time, for a server shows so many and no more.
    pub(super) fn has_room(&self) -> bool {
        let (now, length) = (self.began.elapsed().as_millis(), self.length.as_millis());
        u128::from(self.jobs.load(Ordering::Relaxed)) * length < JOBS_MAX * now
    }

    /// Has some server do something for a client.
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

    /// Takes the agent of a node in hand, unless somebody else has it.
    pub(super) fn take(&self, number: usize) -> Option<MutexGuard<'_, ()>> {
        self.places[number - 1].hand.try_lock().ok()
    }

    /// Kills the agent of a node that was taken in hand.
    pub(super) fn kill_agent(&self, number: usize) {
        let (node, deaths) = (self.lab.node(number), &self.places[number - 1].deaths);
        deaths.fetch_add(1, Ordering::SeqCst);
        node.agent_pid().into_iter().for_each(kill);
        wait_for("the end of the agent", || node.agent_pid().is_none());
        deaths.fetch_add(1, Ordering::SeqCst);
    }
}

/// Runs `homing` at a node as root; none if it does not end in time.
pub(super) fn ask(node: &LabNode, args: &[&str]) -> Option<Finished> {
    ask_as(User::Root, node, args)
}

fn ask_as(user: User, node: &LabNode, args: &[&str]) -> Option<Finished> {
    node.start_homing_as(user, args).and_then(|order| order.finish(ORDER_MAX)).ok()
}

/// Exit codes that say that nothing was done: failed, senseless, not found, not allowed, refused.
const SURE: [i32; 5] = [1, 2, 3, 4, 6];

/// A server needs six seconds to say that it finds no majority.
const ORDER_MAX: Duration = Duration::from_secs(12);

/// Fewer than a server shows at once.
const JOBS_MAX: u128 = 600;
