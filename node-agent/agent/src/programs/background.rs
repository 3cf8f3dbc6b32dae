//! Runs slow or blocking measurements off the agent's thread, limited to a fraction of one core.

use std::time::{Duration, Instant};

use machine::clock::thread_cpu_time;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

/// Runs a slow measurement on another thread, for one batch of items at a time. Each item yields a `T`, and the caller
/// polls for the results.
///
/// Reading a process's mappings waits for a lock that the process can hold, so callers keep one instance per user.
#[derive(Debug)]
pub(crate) struct BackgroundMeasurement<T> {
    pending_results: Option<oneshot::Receiver<(Vec<T>, Duration)>>,
    last_started: Instant,
    last_cpu_time: Duration,
}

impl<T> Default for BackgroundMeasurement<T> {
    fn default() -> Self {
        Self { pending_results: None, last_started: Instant::now(), last_cpu_time: Duration::ZERO }
    }
}

impl<T: Send + 'static> BackgroundMeasurement<T> {
    /// Returns the results of the running batch once it is complete, and nothing until then.
    pub(crate) fn take_results(&mut self) -> Vec<T> {
        let received = self.pending_results.as_mut().map(oneshot::Receiver::try_recv);
        if !matches!(received, Some(Err(TryRecvError::Empty))) {
            self.pending_results = None;
        }
        let Some(Ok((results, cpu_time))) = received else { return Vec::new() };
        self.last_cpu_time = cpu_time;
        results
    }

    /// Returns whether the next batch may start: none is running, and enough time has passed to keep the measurements
    /// within `1/cpu_budget_divisor` of a core.
    pub(crate) fn may_start(&self, cpu_budget_divisor: u32) -> bool {
        self.pending_results.is_none()
            && self.last_started.elapsed() >= self.last_cpu_time * cpu_budget_divisor
    }

    /// Starts applying `measure` to each item of `batch`, on another thread.
    pub(crate) fn start<I: Send + 'static>(&mut self, batch: Vec<I>, measure: fn(I) -> T) {
        let (sender, receiver) = oneshot::channel();
        (self.pending_results, self.last_started) = (Some(receiver), Instant::now());
        tokio::task::spawn_blocking(move || {
            let before = thread_cpu_time();
            let result = batch.into_iter().map(measure).collect();
            // The receiver may have been dropped.
            let _ = sender.send((result, thread_cpu_time().saturating_sub(before)));
        });
    }
}
