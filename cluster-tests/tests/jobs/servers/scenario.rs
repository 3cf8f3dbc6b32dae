//! State shared by the client and fault threads, and the recording of client requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use cluster_tests::lab::{Lab, LabNode, ProgramOutput, User, kill};
use cluster_tests::support::{Rng, wait_for};

use super::names::NameRequest;

/// The cluster, the duration of fault injection, and the fault counters.
pub(super) struct FaultScenario<'a> {
    pub(super) lab: &'a Lab,
    started: Instant,
    duration: Duration,
    nodes: Vec<NodeFaultState>,
    /// Number of jobs that were, or may have been, submitted.
    jobs: AtomicU64,
    pub(super) killed: AtomicU64,
    pub(super) stopped: AtomicU64,
    pub(super) partitions: AtomicU64,
    pub(super) replaced: AtomicU64,
}

/// Fault state of one server's node.
#[derive(Default)]
struct NodeFaultState {
    /// Lock held by the thread that is disrupting this node's agent.
    lock: Mutex<()>,
    /// Counter that is incremented before and after each kill of the agent.
    deaths: AtomicU64,
    /// Counter that is incremented before and after each replacement of the node.
    replacements: AtomicU64,
}

/// A request that a client can send.
#[derive(Clone, Debug)]
pub(super) enum ClientRequest {
    /// Submits a job that runs and whose first `fails` attempts fail.
    Work { tag: String, fails: u32 },
    /// A request about a job name.
    Name { name: String, request: NameRequest },
}

/// A client's request with its timing and reply.
#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) request: ClientRequest,
    /// Start time in microseconds since the scenario began; `ended` uses the same unit.
    pub(super) begun: u64,
    pub(super) ended: u64,
    /// Identifies the agent incarnation that handled the request. The value is unique if the agent was killed during
    /// the request.
    pub(super) server: u64,
    pub(super) reply: ClientReply,
}

/// The reply that a client received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ClientReply {
    /// The request succeeded, with this output.
    Done(String),
    /// The request had no effect, for this reason.
    Refused(String),
    /// The outcome is unknown: the request may take effect now, later or never.
    Unknown,
}

impl<'a> FaultScenario<'a> {
    pub(super) fn new(lab: &'a Lab, duration: Duration) -> FaultScenario<'a> {
        FaultScenario {
            lab,
            started: Instant::now(),
            duration,
            nodes: lab.nodes().iter().map(|_| NodeFaultState::default()).collect(),
            jobs: AtomicU64::new(0),
            killed: AtomicU64::new(0),
            stopped: AtomicU64::new(0),
            partitions: AtomicU64::new(0),
            replaced: AtomicU64::new(0),
        }
    }

    /// Returns whether the fault injection phase is still running.
    pub(super) fn is_running(&self) -> bool {
        self.started.elapsed() < self.duration
    }

    /// Returns the microseconds since the start.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap()
    }

    /// Returns the whole minutes since the start.
    pub(super) fn minute(&self) -> u64 {
        self.started.elapsed().as_secs() / 60
    }

    /// Returns whether another job may be submitted now. Submissions are spread over the run, because a server lists
    /// only a limited number of jobs.
    pub(super) fn may_submit(&self) -> bool {
        let (now, duration) = (self.started.elapsed().as_millis(), self.duration.as_millis());
        u128::from(self.jobs.load(Ordering::Relaxed)) * duration < JOBS_MAX * now
    }

    /// Sends a client's request to a random server and records the result.
    pub(super) fn send_request(
        &self,
        user: User,
        request: ClientRequest,
        args: &[&str],
        rng: &mut Rng,
    ) -> Record {
        let index = rng.below(self.nodes.len());
        let deaths = || self.nodes[index].deaths.load(Ordering::SeqCst);
        let replacements = || self.nodes[index].replacements.load(Ordering::SeqCst);
        let (before, replacements_before, begun) = (deaths(), replacements(), self.now());
        let reply = match run_homing_as(user, &self.lab.nodes()[index], args) {
            Some(ProgramOutput { code: 0, output, .. }) => {
                ClientReply::Done(String::from_utf8_lossy(&output).trim().to_owned())
            }
            Some(ProgramOutput { code, stderr, .. }) if NO_EFFECT_CODES.contains(&code) => {
                ClientReply::Refused(String::from_utf8_lossy(&stderr).into_owned())
            }
            _ => ClientReply::Unknown,
        };
        if matches!(&reply, ClientReply::Refused(reason) if reason.contains(REMOVED_REASON)) {
            let was_replaced = replacements_before % 2 == 1 || replacements() != replacements_before;
            assert!(was_replaced, "a member claims to be removed: {reply:?}");
        }
        if args[0] == "submit" && !matches!(reply, ClientReply::Refused(_)) {
            self.jobs.fetch_add(1, Ordering::Relaxed);
        }
        let (ended, index) = (self.now(), u64::try_from(index).unwrap());
        let server = if before == deaths() { before << 8 | index } else { (begun + 1) << 32 | index };
        Record { request, begun, ended, server, reply }
    }

    /// Locks a node for fault injection, unless another thread has locked it.
    pub(super) fn try_lock_node(&self, number: usize) -> Option<MutexGuard<'_, ()>> {
        self.nodes[number - 1].lock.try_lock().ok()
    }

    /// Calls `replace`, which removes a node that the caller has locked, and joins it again.
    pub(super) fn record_replacement(&self, number: usize, replace: impl FnOnce()) {
        let replacements = &self.nodes[number - 1].replacements;
        replacements.fetch_add(1, Ordering::SeqCst);
        replace();
        replacements.fetch_add(1, Ordering::SeqCst);
        self.replaced.fetch_add(1, Ordering::Relaxed);
    }

    /// Kills the agent of a node that the caller has locked.
    pub(super) fn kill_agent(&self, number: usize) {
        let (node, deaths) = (self.lab.node(number), &self.nodes[number - 1].deaths);
        deaths.fetch_add(1, Ordering::SeqCst);
        node.agent_pid().into_iter().for_each(kill);
        wait_for("the agent to exit", || node.agent_pid().is_none());
        deaths.fetch_add(1, Ordering::SeqCst);
    }
}

/// Runs `homing` at a node as root. Returns `None` if it does not exit in time.
pub(super) fn run_homing(node: &LabNode, args: &[&str]) -> Option<ProgramOutput> {
    run_homing_as(User::Root, node, args)
}

fn run_homing_as(user: User, node: &LabNode, args: &[&str]) -> Option<ProgramOutput> {
    node.start_homing_as(user, args).and_then(|request| request.finish(COMMAND_TIMEOUT)).ok()
}

/// Part of the reason with which a revoked node refuses a submission.
pub(super) const REMOVED_REASON: &str = "was removed from the cluster";

/// Exit codes that guarantee that the request had no effect: failed, usage error, not found, not permitted, refused.
const NO_EFFECT_CODES: [i32; 5] = [1, 2, 3, 4, 6];

/// Timeout for one command. A server needs six seconds to report that it has no quorum.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(12);

/// Total number of jobs to submit; fewer than a server lists at once.
const JOBS_MAX: u128 = 600;
