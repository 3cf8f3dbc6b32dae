//! The invariant checker. It tracks each family's executed calls, the epochs granted and the end of each job.

use std::collections::BTreeMap;

use handoff::Location;
use transport::Epoch;

use super::body::{Body, Reply, Thread};
use super::messages::Call;
use super::random::mix;

/// State of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum JobState {
    Running,
    Exited,
    Killed,
    /// The family was lost; the program exits with status 75 and a reason.
    Lost,
}

#[derive(Clone, Debug, Default)]
struct Ledger {
    arguments: Vec<u64>,
    history: u64,
    has_exited: bool,
}

#[derive(Clone, Debug)]
struct Family {
    threads: Vec<Ledger>,
    granted: BTreeMap<Epoch, Location>,
    job: JobState,
}

#[derive(Clone, Debug, Default)]
pub(super) struct InvariantChecker {
    families: Vec<Family>,
    /// The first invariant violation, if any.
    pub(super) violation: Option<String>,
    /// Whether programs should exit after their next call.
    pub(super) is_stopping: bool,
    pub(super) calls: u64,
    pub(super) moves: u64,
    pub(super) recoveries: u64,
}

impl InvariantChecker {
    pub(super) fn add_family(&mut self, threads: usize) {
        let threads = vec![Ledger::default(); threads];
        self.families.push(Family { threads, granted: BTreeMap::new(), job: JobState::Running });
    }

    pub(super) fn report_violation(&mut self, violation: impl FnOnce() -> String) {
        self.violation.get_or_insert_with(violation);
    }

    pub(super) fn job_state(&self, family: usize) -> JobState {
        self.families[family].job
    }

    /// Records a call's execution at home, checking that it is the next in order and that the body's history matches
    /// the ledger.
    pub(super) fn execute(&mut self, family: usize, call: &Call) -> Reply {
        let Family { threads, job, .. } = &mut self.families[family];
        let ledger = &mut threads[call.thread];
        let done = ledger.arguments.len() as u64;
        if call.seq != done + 1 || call.history != ledger.history || *job != JobState::Running {
            let violation = format!(
                "unexpected call {call:?}: the ledger has {done} calls with history {:x}, and the job \
                 is {job:?}",
                ledger.history
            );
            self.report_violation(|| violation);
            return Reply::default();
        }
        ledger.arguments.push(call.argument);
        ledger.history = mix(ledger.history, call.argument);
        ledger.has_exited = self.is_stopping;
        self.calls += 1;
        Reply { value: mix(call.argument, 5), is_last: self.is_stopping }
    }

    /// Checks that the reply that a thread is about to receive belongs to its outstanding call.
    pub(super) fn check_reply(&mut self, family: usize, number: usize, thread: &Thread, reply: Reply) {
        let ledger = &self.families[family].threads[number];
        let executed =
            usize::try_from(thread.calls).ok().and_then(|calls| ledger.arguments.get(calls)).copied();
        if executed.is_none()
            || executed != thread.outstanding
            || executed.map(|argument| mix(argument, 5)) != Some(reply.value)
        {
            let violation = format!(
                "thread {number} received {reply:?} in state {thread:?}, but the executed call was \
                 {executed:?}"
            );
            self.report_violation(|| violation);
        }
    }

    /// Records that home granted `epoch` to a location, checking that it was not granted to another one.
    pub(super) fn record_grant(&mut self, family: usize, epoch: Epoch, location: Location) {
        let former = *self.families[family].granted.entry(epoch).or_insert(location);
        if former != location {
            self.report_violation(|| {
                format!("epoch {epoch} was granted to both {former:?} and {location:?}")
            });
        }
    }

    pub(super) fn was_granted(&self, family: usize, epoch: Epoch, location: Location) -> bool {
        self.families[family].granted.get(&epoch) == Some(&location)
    }

    /// Checks that the current body matches the ledger of executed calls.
    pub(super) fn check_body(&mut self, family: usize, body: &Body) {
        let Family { threads, job, .. } = &self.families[family];
        if *job != JobState::Running {
            return;
        }
        let matches_ledger = |(thread, ledger): (&Thread, &Ledger)| {
            let done = ledger.arguments.len() as u64;
            let ahead = thread.outstanding.map(|argument| mix(thread.history, argument));
            thread.calls == done && thread.history == ledger.history
                || thread.calls + 1 == done && ahead == Some(ledger.history)
        };
        if !body.threads.iter().zip(threads).all(matches_ledger) {
            let violation = format!("the current body {body:?} does not match its ledger {threads:?}");
            self.report_violation(|| violation);
        }
    }

    /// Checks that a recovery from this point would repeat no call.
    pub(super) fn check_point(&mut self, family: usize, point: &Body) {
        let ledgers = &self.families[family].threads;
        if !point.threads.iter().map(|thread| thread.history).eq(ledgers.iter().map(|ledger| ledger.history))
        {
            let violation = format!("the recovery point {point:?} does not match its ledger {ledgers:?}");
            self.report_violation(|| violation);
        }
    }

    pub(super) fn has_exited(&self, family: usize) -> bool {
        self.families[family].threads.iter().all(|ledger| ledger.has_exited)
    }

    /// Records the end of a job, checking that it ends only once.
    pub(super) fn record_end(&mut self, family: usize, job: JobState) {
        let before = std::mem::replace(&mut self.families[family].job, job);
        if before != JobState::Running {
            self.report_violation(|| format!("a job ended twice: first as {before:?}, then as {job:?}"));
        }
    }
}
