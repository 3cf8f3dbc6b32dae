//! Waits beside the frozen processes of a suspended attempt, and lets them continue.
//!
//! The parent gives up the record's lock meanwhile, so the agent treats the attempt like any suspended one. If the
//! processes die, a new parent restores the checkpoint, and an attempt without one is lost.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use checkpoint::save::kept::KeptTree;
use cluster::queue::{AttemptEnd, KeptTask};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::renewal::{Occasion, Renewals};
use super::signals::{ParentSignals, lost_in_shutdown};
use super::suspend::patience;
use super::time_limit::TimeLimit;
use crate::launch::Launch;
use crate::record::{Mark, RecordLock, StartedProcess, TaskRecord};
use crate::shutdown::ShutdownMark;
use crate::tree;

/// The frozen processes of an attempt.
#[derive(Debug)]
pub(super) struct KeptProcesses {
    pub(super) tree: KeptTree,
    /// Its lock tells others that the processes exist.
    pub(super) checkpoint: File,
    pub(super) state: KeptTask,
    pub(super) renewals: Renewals,
}

/// Why a parent stops waiting.
pub(super) enum Wakeup {
    Resume(RecordLock),
    /// The checkpoint is to be [renewed](Keeper::renew). For a shutdown, the processes must go afterwards.
    Renew(Occasion),
    /// The processes must go. The attempt has this result unless it is saved.
    Discard(AttemptEnd),
    /// The attempt has this result, unless the agent has recorded one.
    End(AttemptEnd),
}

/// Why kept processes do not run.
pub(super) enum ThawError {
    /// They are still kept, and a later try can work.
    Failed(Box<KeptProcesses>, String),
    /// They have not run, and cannot any more.
    Died(File),
    /// A part of them may have run.
    Lost(String),
}

/// The context in which a parent waits.
pub(super) struct Keeper<'a> {
    pub(super) record: &'a TaskRecord,
    pub(super) program: &'a StartedProcess,
    pub(super) launch: &'a Launch,
}

impl Keeper<'_> {
    /// Waits until a suspension ends. The caller must not hold the record's lock.
    pub(super) async fn wait(
        &self,
        kept: &mut KeptProcesses,
        time_limit: &mut TimeLimit,
        signals: &mut ParentSignals,
    ) -> Wakeup {
        let mut wake = signal(SignalKind::from_raw(super::WAKE_SIGNAL)).ok();
        loop {
            let began = Instant::now();
            if let Some(wakeup) = self.check(kept, time_limit, signals).await {
                return wakeup;
            }
            tokio::select! {
                signal = signals.recv() => if let Some(signal) = signal {
                    tree::signal_as_root(self.program, signal).await;
                },
                Some(()) = async { wake.as_mut()?.recv().await } => {}
                () = sleep(POLL_INTERVAL) => {}
            }
            if !self.record.counts_suspended_time() {
                time_limit.discount(began.elapsed());
            }
        }
    }

    async fn check(
        &self,
        kept: &mut KeptProcesses,
        time_limit: &mut TimeLimit,
        signals: &mut ParentSignals,
    ) -> Option<Wakeup> {
        // This comes first, because the program also dies with the helper.
        let is_killed = self.program.process().is_none();
        let (record, is_alive) = (self.record, kept.tree.poll().is_ok());
        self.note_disturbance(kept.tree.is_disturbed);
        kept.renewals.record(&kept.tree);
        time_limit.update(record);
        if record.is_stop_requested() || self.has_ended() {
            Some(Wakeup::End(record.requested_attempt_end().unwrap_or(AttemptEnd::Signal(libc::SIGKILL))))
        } else if signals.shutdown_end().await.is_some() {
            Some(Wakeup::Discard(lost_in_shutdown()))
        } else if kept.renewals.note_shutdown(ShutdownMark::beside(&self.launch.wardens).exists()) {
            if is_alive && kept.state.unsaved_reason.is_none() {
                kept.renewals.is_due_at_shutdown().then_some(Wakeup::Renew(Occasion::Shutdown))
            } else {
                Some(Wakeup::Discard(lost_in_shutdown()))
            }
        } else if !is_alive {
            Some(Wakeup::Discard(lost_with_helper()))
        } else if is_killed {
            Some(Wakeup::End(AttemptEnd::Signal(libc::SIGKILL)))
        } else if record.counts_suspended_time() && time_limit.has_expired() {
            Some(Wakeup::End(AttemptEnd::TimeLimit))
        } else if record.is_resumption_requested() {
            let lock = self.lock().await.filter(|_| !self.has_ended());
            Some(lock.map_or(Wakeup::End(AttemptEnd::Signal(libc::SIGKILL)), Wakeup::Resume))
        } else {
            kept.renewals.is_due(&kept.tree).then_some(Wakeup::Renew(Occasion::Drain))
        }
    }

    /// Tries to write a new checkpoint. Also returns whether the processes can still continue.
    pub(super) async fn renew(
        &self,
        mut kept: KeptProcesses,
        occasion: Occasion,
        signals: &mut ParentSignals,
    ) -> (KeptProcesses, bool) {
        let renewal = kept.renewals.prepare(occasion);
        let is_abandoned = Arc::clone(&renewal.is_abandoned);
        let mut work = spawn_blocking(move || (renewal.run(&mut kept.tree, &mut kept.checkpoint), kept));
        let joined = loop {
            tokio::select! {
                joined = &mut work => break joined,
                signal = signals.recv() => if let Some(signal) = signal {
                    tree::signal_as_root(self.program, signal).await;
                } else {
                    // Init signals the processes too, and a restore must not deliver that.
                    is_abandoned.store(true, Ordering::Relaxed);
                    break work.await;
                },
            }
        };
        let (outcome, mut kept) =
            joined.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
        let is_alive = outcome.is_ok();
        let refusal = outcome.unwrap_or_else(|error| Err(error.to_string())).err();
        if let Some(reason) = &refusal {
            tracing::warn!(
                "cannot renew the checkpoint of a suspended job: {}",
                transport::escape::line(reason)
            );
        }
        kept.renewals.on_tried(refusal);
        (kept, is_alive)
    }

    /// Returns whether the agent has recorded a result, or has removed the record.
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.record.status(), Ok(Some(_))) || matches!(self.record.suspended(), Ok(None))
    }

    /// Takes the record's lock, which the agent holds only briefly. Returns `None` if the record has been removed.
    pub(super) async fn lock(&self) -> Option<RecordLock> {
        loop {
            match self.record.lock() {
                Ok(Some(lock)) => return Some(lock),
                Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
                Ok(None) | Err(_) => sleep(LOCK_RETRY_INTERVAL).await,
            }
        }
    }

    /// Gives the processes their memory back, withdraws the suspension, and lets them run.
    pub(super) async fn thaw(&self, lock: &RecordLock, kept: KeptProcesses) -> Result<(), ThawError> {
        let KeptProcesses { mut tree, checkpoint, state, renewals } = kept;
        let lost = |error: io::Error| ThawError::Lost(format!("it was lost while it was resumed: {error}"));
        let [for_refill, for_thaw] = [(); 2].map(|()| patience(self.record, self.launch));
        let refill = spawn_blocking(move || (tree.refill(&for_refill), tree));
        let tree = match refill.await.map_err(|error| lost(error.into()))? {
            (Ok(Ok(())), tree) => tree,
            (Ok(Err(reason)), tree) => {
                let kept = KeptProcesses { tree, checkpoint, state, renewals };
                return Err(ThawError::Failed(Box::new(kept), reason));
            }
            (Err(_), tree) => {
                self.note_disturbance(tree.is_disturbed);
                return Err(ThawError::Died(checkpoint));
            }
        };
        self.record.clear_suspended(lock).map_err(lost)?;
        spawn_blocking(move || tree.thaw(&for_thaw))
            .await
            .map_err(io::Error::from)
            .flatten()
            .map_err(lost)?;
        self.record.remove_checkpoint();
        // Closing the last descriptor frees the file's blocks, which takes a while.
        spawn_blocking(move || drop(checkpoint));
        Ok(())
    }

    /// Kills the processes, and returns the checkpoint, which is still locked.
    pub(super) async fn kill(&self, kept: KeptProcesses) -> File {
        let KeptProcesses { tree, checkpoint, .. } = kept;
        self.note_disturbance(spawn_blocking(move || tree.kill()).await.unwrap_or(true));
        tree::kill_after(self.program, Duration::ZERO).await;
        checkpoint
    }

    fn note_disturbance(&self, is_disturbed: bool) {
        if is_disturbed
            && let Err(error) = self.record.set_mark_durably(Mark::Disturbed, true)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot record that the checkpoint lacks a signal or other input");
        }
    }
}

/// Returns the result of an unsaved attempt whose helper has died.
pub(super) fn lost_with_helper() -> AttemptEnd {
    AttemptEnd::Lost { reason: "it was not saved, and the process that kept it suspended has died".into() }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(2);
