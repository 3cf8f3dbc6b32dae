//! Reaps the process tree of an attempt, and terminates it when the attempt must end.

use std::sync::Arc;
use std::time::Duration;

use cluster::queue::{AttemptEnd, EarlySignal, SuspendCause};

use machine::losses::LossReportFile;
use machine::sys::Errno;
use machine::sys::wait::{Event, reap_with_usage};
use rustix::process::Signal;
use tokio::signal::unix;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};

use super::kept::KeptProcesses;
use super::periodic::{Occasion, Periodic};
use super::signals::ParentSignals;
use super::suspend::{SuspendError, Suspender, Suspension};
use super::time_limit::TimeLimit;
use crate::record::{StartedProcess, TaskRecord};
use crate::tree::{self, SIGTERM_GRACE_PERIOD};
use crate::usage::{HomeUsage, ReapedUsage};

/// Watches a job's program and all its descendants, from the job's parent process.
pub(super) struct Supervisor {
    program: StartedProcess,
    record: TaskRecord,
    program_end: oneshot::Receiver<AttemptEnd>,
    /// The reaper task, which finishes when the parent has no children left.
    reaper: JoinHandle<()>,
    usage: watch::Receiver<ReapedUsage>,
    /// It exists until the attempt ends.
    losses: Option<Arc<LossReportFile>>,
    pub(super) periodic: Option<Periodic>,
}

/// Why an attempt has stopped running.
pub(super) enum Outcome {
    Ended(AttemptEnd),
    /// Its checkpoint is complete, and its processes are gone.
    Saved(SuspendCause),
    Frozen(SuspendCause, Box<KeptProcesses>),
}

/// The reason why the whole process tree must be terminated.
enum StopReason {
    /// The time limit has passed, a migrated process was lost, or the machine is shutting down.
    FoundByParent(AttemptEnd),
    /// The agent has requested the stop. It terminates the processes itself, but may die before it finishes.
    RequestedByAgent,
}

impl Supervisor {
    /// Creates the supervisor and starts reaping the children of the job's parent. `exits` receives SIGCHLD.
    pub(super) fn new(
        started: StartedProcess,
        record: TaskRecord,
        losses: LossReportFile,
        exits: unix::Signal,
    ) -> Supervisor {
        let (sender, program_end) = oneshot::channel();
        let (usage_sender, usage) = watch::channel(ReapedUsage::default());
        let reaper = tokio::spawn(reap_children(started.pid, sender, usage_sender, exits));
        Supervisor {
            program: started,
            record,
            program_end,
            reaper,
            usage,
            losses: Some(Arc::new(losses)),
            periodic: None,
        }
    }

    /// Waits for the attempt to end or to be suspended. Unless the program has exited by itself or is frozen, its whole
    /// tree is gone by then. `on_refusal` is called when a suspension or a periodic checkpoint has been refused.
    pub(super) async fn wait_for_program(
        &mut self,
        time_limit: &mut TimeLimit,
        signals: &mut ParentSignals,
        suspender: impl Fn() -> Suspender,
        usage_with: impl Fn(ReapedUsage) -> HomeUsage,
        on_refusal: impl AsyncFn(),
    ) -> Outcome {
        let mut exit = None;
        let mut wake = signal(SignalKind::from_raw(super::WAKE_SIGNAL)).ok();
        time_limit.update(&self.record);
        let stop = loop {
            let checkpoint_at = self.periodic.as_ref().map(|periodic| Instant::from_std(periodic.due_at()));
            let poll_at = Instant::now() + STOP_POLL_INTERVAL;
            let poll_at = checkpoint_at.map_or(poll_at, |at| at.min(poll_at));
            tokio::select! {
                end = &mut self.program_end => exit = Some(end),
                signal = signals.recv() => if let Some(signal) = signal {
                    tree::signal_as_root(&self.program, signal).await;
                },
                Some(()) = async { wake.as_mut()?.recv().await } => {}
                () = sleep_until(time_limit.next_event().map_or(poll_at, |at| at.min(poll_at))) => {}
            }
            let shutdown = signals.shutdown_end().await.map(StopReason::FoundByParent);
            time_limit.update(&self.record);
            let stop = self.reason_to_stop(time_limit).or(shutdown);
            if stop.is_some() || exit.is_some() {
                break stop;
            }
            if let Some(early) = time_limit.take_due_signal() {
                self.announce_time_limit(early).await;
            }
            let Some(cause) = self.record.suspend_request() else {
                if checkpoint_at.is_some_and(|at| at <= Instant::now())
                    && self
                        .save_periodic(suspender(), usage_with(self.current_usage()), time_limit, signals)
                        .await
                {
                    on_refusal().await;
                }
                continue;
            };
            match (suspender().suspend(&self.program, cause).await, self.loss()) {
                (_, Some(lost)) => break Some(StopReason::FoundByParent(lost)),
                (Ok(Suspension { frozen_at, kept }), _) => {
                    time_limit.discount(frozen_at.elapsed());
                    if let Some(kept) = kept {
                        return Outcome::Frozen(cause, Box::new(kept));
                    }
                    // Only the helper, and the init of a PID namespace, are left.
                    tree::kill_after(&self.program, SIGTERM_GRACE_PERIOD).await;
                    let _ = timeout(STOP_POLL_INTERVAL, &mut self.reaper).await;
                    return Outcome::Saved(cause);
                }
                (Err(SuspendError::Interrupted), _) => {
                    let reason = "the process that was suspending it has died".into();
                    break Some(StopReason::FoundByParent(AttemptEnd::Lost { reason }));
                }
                // The attempt's end answers the request.
                (Err(SuspendError::Refused(_)), _) if self.program.process().is_none() => {}
                (Err(SuspendError::Refused(reason)), _) => {
                    if let Err(error) = self.record.refuse_suspension(&reason) {
                        tracing::warn!(%error, "cannot record that the job is not suspended: {reason}");
                    }
                    on_refusal().await;
                }
            }
        };
        Outcome::Ended(self.finish(stop, exit.and_then(Result::ok)).await)
    }

    /// Returns whether the checkpoint has failed.
    async fn save_periodic(
        &mut self,
        suspender: Suspender,
        usage: HomeUsage,
        time_limit: &TimeLimit,
        signals: &mut ParentSignals,
    ) -> bool {
        let Some(periodic) = &mut self.periodic else { return false };
        let (program, losses) = (self.program.clone(), self.losses.clone());
        let (deadline, (run_ms, _)) = (time_limit.next_event().map(Instant::into_std), time_limit.progress());
        periodic.save(Occasion { suspender, program, losses, deadline, run_ms, usage }, signals).await
    }

    /// Terminates the tree if there is a reason to stop, and returns the attempt's result.
    async fn finish(&mut self, stop: Option<StopReason>, exit: Option<AttemptEnd>) -> AttemptEnd {
        self.periodic = None;
        let grace = match stop {
            // A handler could delete the files that the program needs when it continues from its checkpoint.
            Some(StopReason::FoundByParent(AttemptEnd::Lost { .. }))
                if self.record.periodic_checkpoint().is_some() =>
            {
                tree::signal_as_root(&self.program, Signal::KILL).await;
                Duration::ZERO
            }
            Some(StopReason::FoundByParent(_)) => {
                tree::ask_to_terminate(&self.program).await;
                SIGTERM_GRACE_PERIOD
            }
            _ => SIGTERM_GRACE_PERIOD,
        };
        // A warden that has reported a loss holds the lost process until this file is gone.
        self.losses = None;
        match stop {
            Some(StopReason::FoundByParent(end)) => {
                tree::kill_after(&self.program, grace).await;
                return end;
            }
            Some(StopReason::RequestedByAgent) => {
                if let Some(end) = self.record.requested_attempt_end() {
                    tree::kill_after(&self.program, Duration::ZERO).await;
                    return end;
                }
                tree::kill_after(&self.program, grace).await;
                // A handler that saves its work may exit with 0, which the queue would count as a success.
                return AttemptEnd::Signal(libc::SIGTERM);
            }
            None => {}
        }
        exit.unwrap_or_else(|| AttemptEnd::Lost {
            reason: "the job's parent could not wait for the program".into(),
        })
    }

    pub(super) fn program(&self) -> &StartedProcess {
        &self.program
    }

    /// Returns the usage of the processes that have been reaped so far.
    pub(super) fn usage(&self) -> ReapedUsage {
        *self.usage.borrow()
    }

    /// Like [`Supervisor::usage`], with the CPU time of the processes that still exist.
    pub(super) fn current_usage(&self) -> ReapedUsage {
        self.usage().with_unreaped(&tree::task_processes(&self.program, Instant::now().into_std()))
    }

    /// Returns whether the kernel has confirmed that the job's parent has no children, and therefore no descendants.
    pub(super) fn has_reaped_all(&self) -> bool {
        self.reaper.is_finished()
    }

    /// Returns whether any descendant still exists.
    pub(super) fn has_processes(&self) -> bool {
        !self.has_reaped_all() && tree::has_processes(&self.program)
    }

    /// Waits for the processes that outlive the program, and kills them if the job is cancelled or its time is over.
    pub(super) async fn wait_for_descendants(mut self, mut time_limit: TimeLimit) {
        while timeout(STOP_POLL_INTERVAL, &mut self.reaper).await.is_err() {
            time_limit.update(&self.record);
            if self.record.is_stop_requested() {
                tree::kill_after(&self.program, SIGTERM_GRACE_PERIOD).await;
            } else if time_limit.has_expired() {
                tree::terminate(&self.program).await;
            }
        }
    }

    /// Sends the signal that the job has requested, with its owner's permissions.
    async fn announce_time_limit(&self, EarlySignal { signal, target, .. }: EarlySignal) {
        let (program, now) = (self.program.clone(), Instant::now().into_std());
        let Some((signal, uid)) = Signal::from_named_raw(signal).zip(program.owner) else { return };
        let sent = spawn_blocking(move || crate::signal::send_to(&program, target, signal, uid, now)).await;
        if let Ok(Err(error)) = sent {
            tracing::warn!(%error, "cannot send the signal before the time limit");
        }
    }

    fn loss(&self) -> Option<AttemptEnd> {
        self.losses.as_ref()?.first_reason().map(|reason| AttemptEnd::Lost { reason })
    }

    fn reason_to_stop(&self, time_limit: &TimeLimit) -> Option<StopReason> {
        if self.record.is_stop_requested() {
            return Some(StopReason::RequestedByAgent);
        }
        self.loss()
            .or(time_limit.has_expired().then_some(AttemptEnd::TimeLimit))
            .map(StopReason::FoundByParent)
    }
}

async fn reap_children(
    program: u32,
    program_end: oneshot::Sender<AttemptEnd>,
    usage: watch::Sender<ReapedUsage>,
    mut exits: unix::Signal,
) {
    let mut program_end = Some(program_end);
    loop {
        match reap_with_usage() {
            Ok(Some(child)) => {
                usage.send_modify(|usage| usage.include(&child));
                if let Some(sender) = program_end.take_if(|_| child.pid.get() == program) {
                    // The receiver lives as long as the supervisor.
                    let _ = sender.send(wait_event_to_attempt_end(child.event));
                }
                // Yield, so that a job that constantly creates orphans cannot starve the parent's other work.
                tokio::task::coop::consume_budget().await;
            }
            Ok(None) => {
                exits.recv().await;
            }
            Err(Errno(libc::EINTR)) => {}
            Err(_) => return,
        }
    }
}

fn wait_event_to_attempt_end(event: Event) -> AttemptEnd {
    match event {
        Event::Exited(code) => AttemptEnd::Exit(u8::try_from(code & 0xff).unwrap_or(u8::MAX)),
        Event::Killed(signal) => AttemptEnd::Signal(signal),
        _ => AttemptEnd::Lost { reason: format!("the program ended with the unknown wait status {event:?}") },
    }
}

/// Interval at which a job's parent checks for a stop request and for reports of lost processes.
const STOP_POLL_INTERVAL: Duration = Duration::from_secs(1);
