//! Drives one task through claims, crashes and delayed proposals, with the real queue, record and decision table.

use cluster::queue::{AttemptEnd, AttemptUsage, JobOwner, JobSpec, Submission, Task};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use tempfile::TempDir;

use super::*;
use crate::launch::Launch;
use crate::record::{FinalStatus, RecordLock, RecordState, TaskRecord};
use crate::step::{AttemptAction, DesiredState, next_action};

const NODE: NodeId = NodeId([1; 32]);
const TASK: TaskId = TaskId { job: 1, index: 0 };

/// Whether a proposal is committed at once, or times out and may be committed later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Commit {
    Now,
    Late,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Claim(Commit),
    Prefetch(Commit),
    /// The scheduler selects the prefetched task.
    Turn,
    /// The turn has not come in time, or the agent or the parent has died.
    ReleaseLock,
    Reconcile(Commit),
    /// Commits one of the delayed proposals.
    Deliver(usize),
    Cancel,
    /// Loses everything that was written to the record since its creation.
    PowerCut,
}

/// The home of [`TASK`], whose program exits at once.
struct HomeModel {
    dir: TempDir,
    queue: Queue,
    now_unix_ms: u64,
    delayed: Vec<Command>,
    /// The lock that the agent holds while the task is prefetched.
    lock: Option<RecordLock>,
    start_count: u32,
}

impl HomeModel {
    fn new() -> HomeModel {
        let owner = JobOwner { uid: 0, gid: 0, groups: Vec::new(), name: None };
        let spec = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
        let submission = Submission { owner, origin: NODE, spec, at_unix_ms: 0 };
        let mut queue = Queue::default();
        queue.apply(Command::Submit(Box::new(submission))).unwrap();
        let dir = tempfile::tempdir().unwrap();
        HomeModel { dir, queue, now_unix_ms: 0, delayed: Vec::new(), lock: None, start_count: 0 }
    }

    fn task(&self) -> Task {
        self.queue.job(TASK.job).unwrap().stored_task(TASK.index).cloned().unwrap_or_default()
    }

    fn record(&self) -> TaskRecord {
        TaskRecord::for_attempt(self.dir.path(), TASK, 0)
    }

    fn run(&mut self, steps: &[Step]) {
        for step in steps {
            self.perform(*step);
            assert!(self.start_count <= 1, "the task has started twice");
            assert!(self.start_count == 0 || self.task().state != TaskState::Waiting, "a started task waits");
        }
    }

    fn perform(&mut self, step: Step) {
        self.now_unix_ms += 1;
        match step {
            Step::Claim(commit) => self.claim(false, commit),
            Step::Prefetch(commit) => self.claim(true, commit),
            Step::Turn => {
                if let Some(lock) = self.lock.take().filter(|_| self.task().cancel.is_none()) {
                    self.start(&lock);
                }
            }
            Step::ReleaseLock => self.lock = None,
            Step::Reconcile(commit) => self.reconcile(commit),
            Step::Deliver(position) => {
                if let Some(position) = position.checked_rem(self.delayed.len()) {
                    let command = self.delayed.remove(position);
                    self.propose(command, Commit::Now);
                }
            }
            Step::Cancel => {
                let command = Command::Cancel { job: TASK.job, index: None, by: 0, at_unix_ms: 0 };
                self.propose(command, Commit::Now);
            }
            Step::PowerCut => {
                self.lock = None;
                let record = self.record();
                if let Ok(launch) = record.read_launch() {
                    record.remove().unwrap();
                    record.create(&Launch { boot_id: Some("earlier".into()), ..launch }).unwrap();
                }
            }
        }
    }

    /// Returns whether the queue is known to have accepted the command.
    fn propose(&mut self, command: Command, commit: Commit) -> bool {
        if commit == Commit::Late {
            self.delayed.push(command);
            return false;
        }
        self.queue.apply(command).is_ok()
    }

    fn claim(&mut self, is_prefetched: bool, commit: Commit) {
        if self.lock.is_some() || self.task().state != TaskState::Waiting {
            return;
        }
        let (job, path) = (self.queue.job(TASK.job).unwrap(), self.dir.path());
        let launch = Launch { is_prefetched, ..Launch::for_attempt(job, TASK.index, 0, "n1", path, path) };
        self.record().create(&launch).unwrap();
        let lock = match self.record().inspect().unwrap() {
            RecordState::Prefetched(lock) if is_prefetched => Some(lock),
            _ if is_prefetched => return,
            _ => None,
        };
        let claim = Command::Claim { task: TASK, attempt: 0, node: NODE, at_unix_ms: self.now_unix_ms };
        if self.propose(claim, commit) {
            self.lock = lock;
        }
    }

    fn start(&mut self, lock: &RecordLock) {
        self.start_count += 1;
        self.record().write_status(lock, &FinalStatus::from_end(AttemptEnd::Exit(0))).unwrap();
    }

    fn reconcile(&mut self, commit: Commit) {
        let task = self.task();
        if task.state.node().is_none() {
            return;
        }
        let state = self.record().inspect().unwrap();
        let action = next_action(DesiredState::from_task(&task), state.phase(0));
        drop(state);
        let command = match action {
            AttemptAction::Unclaim => unclaim_command(&self.queue, TASK, 0, NODE).unwrap(),
            AttemptAction::ReportEnd(end) => {
                let (at_unix_ms, usage) = (self.now_unix_ms, AttemptUsage::default());
                let claimed_unix_ms = task.state.claimed_unix_ms();
                Command::Ended { task: TASK, attempt: 0, node: NODE, end, at_unix_ms, usage, claimed_unix_ms }
            }
            AttemptAction::Start => {
                let lock = self.record().lock().unwrap().unwrap();
                self.start(&lock);
                return;
            }
            AttemptAction::RecordEnd(end) => {
                let lock = self.record().lock().unwrap().unwrap();
                self.record().write_status(&lock, &FinalStatus::from_end(end)).unwrap();
                return;
            }
            AttemptAction::ReportSuspension => unreachable!("nothing suspends the task"),
            AttemptAction::Wait | AttemptAction::ReportStart | AttemptAction::Stop => return,
        };
        self.propose(command, commit);
    }

    /// Lets the task end without further faults. Returns its result.
    fn finish(&mut self) -> AttemptEnd {
        self.run(&vec![Step::Deliver(0); self.delayed.len()]);
        let reconcile = Step::Reconcile(Commit::Now);
        self.run(&[Step::ReleaseLock, reconcile, Step::Claim(Commit::Now), reconcile, reconcile]);
        self.queue
            .job(TASK.job)
            .unwrap()
            .task_result(TASK.index)
            .cloned()
            .expect("the task should have ended")
    }
}

#[test]
fn a_delayed_unclaim_does_not_undo_a_later_claim() {
    let mut home = HomeModel::new();
    home.run(&[Step::Prefetch(Commit::Now), Step::ReleaseLock]);
    home.run(&[Step::Reconcile(Commit::Late), Step::Reconcile(Commit::Now)]);
    assert!(matches!(home.delayed[..], [Command::Unclaim { .. }]));
    home.run(&[Step::Prefetch(Commit::Now), Step::Turn, Step::Deliver(0)]);
    assert_eq!(home.start_count, 1);
    assert_eq!(home.finish(), AttemptEnd::Exit(0));
}

#[test]
fn a_loss_that_is_committed_late_does_not_end_a_later_claim() {
    let mut home = HomeModel::new();
    home.run(&[Step::Prefetch(Commit::Now), Step::ReleaseLock, Step::Reconcile(Commit::Late)]);
    home.run(&[Step::PowerCut, Step::Reconcile(Commit::Now), Step::Reconcile(Commit::Late)]);
    assert!(matches!(home.delayed[..], [Command::Unclaim { .. }, Command::Ended { .. }]));
    home.run(&[Step::Deliver(0), Step::Prefetch(Commit::Now), Step::Turn, Step::Deliver(0)]);
    assert_eq!(home.start_count, 1);
    assert_eq!(home.finish(), AttemptEnd::Exit(0));
}

#[test]
fn a_prefetched_task_is_lost_in_a_power_cut_only_until_it_is_given_back() {
    let (mut claimed, mut given_back) = (HomeModel::new(), HomeModel::new());
    claimed.run(&[Step::Prefetch(Commit::Now), Step::PowerCut]);
    assert!(matches!(claimed.finish(), AttemptEnd::Lost { .. }));
    given_back.run(&[Step::Prefetch(Commit::Now), Step::ReleaseLock, Step::Reconcile(Commit::Now)]);
    given_back.run(&[Step::PowerCut]);
    assert_eq!(given_back.finish(), AttemptEnd::Exit(0));
}

#[test]
fn a_cancelled_prefetched_task_ends_without_starting() {
    let mut home = HomeModel::new();
    home.run(&[Step::Prefetch(Commit::Now), Step::ReleaseLock, Step::Reconcile(Commit::Late), Step::Cancel]);
    assert!(matches!(home.finish(), AttemptEnd::Cancelled { .. }));
    assert_eq!(home.start_count, 0);
}

fn any_step() -> impl Strategy<Value = Step> {
    let commit = || prop::sample::select(vec![Commit::Now, Commit::Late]);
    prop_oneof![
        2 => commit().prop_map(Step::Claim),
        12 => commit().prop_map(Step::Prefetch),
        3 => Just(Step::Turn),
        8 => Just(Step::ReleaseLock),
        12 => commit().prop_map(Step::Reconcile),
        6 => (0..4_usize).prop_map(Step::Deliver),
        1 => Just(Step::Cancel),
        1 => Just(Step::PowerCut),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_task_starts_exactly_once_unless_it_is_cancelled_or_loses_power(
        steps in prop::collection::vec(any_step(), 0..40),
    ) {
        let mut home = HomeModel::new();
        home.run(&steps);
        let is_explained = match home.finish() {
            AttemptEnd::Exit(0) => home.start_count == 1,
            AttemptEnd::Cancelled { .. } => steps.iter().any(|step| matches!(step, Step::Cancel)),
            _ => steps.iter().any(|step| matches!(step, Step::PowerCut)),
        };
        prop_assert!(is_explained, "{:?}", home.task());
    }
}
