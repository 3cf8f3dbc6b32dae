//! Runs slow or blocking measurements off the agent's thread, limited to a fraction of one core.

use std::time::{Duration, Instant};

use machine::clock::thread_cpu_time;
use tokio::sync::oneshot::{self, error::TryRecvError};

/// Runs one measurement at a time. The owner polls for the result.
///
/// Reading a process's mappings waits for a lock that the process can hold, so callers keep one instance per user.
#[derive(Debug)]
pub(super) struct BackgroundMeasurement<T> {
    running: Option<oneshot::Receiver<(T, Duration)>>,
    last_started: Instant,
    last_cpu_time: Duration,
}

impl<T> Default for BackgroundMeasurement<T> {
    fn default() -> BackgroundMeasurement<T> {
        BackgroundMeasurement { running: None, last_started: Instant::now(), last_cpu_time: Duration::ZERO }
    }
}

impl<T: Send + 'static> BackgroundMeasurement<T> {
    /// Returns the result of the running measurement once it is complete.
    pub(super) fn take_result(&mut self) -> Option<T> {
        let received = self.running.as_mut()?.try_recv();
        if matches!(received, Err(TryRecvError::Empty)) {
            return None;
        }
        self.running = None;
        let (result, cost) = received.ok()?;
        self.last_cpu_time = cost;
        Some(result)
    }

    /// Returns whether another measurement keeps the total within `1/cpu_budget_divisor` of a core.
    pub(super) fn is_ready(&self, cpu_budget_divisor: u32) -> bool {
        self.running.is_none() && self.last_started.elapsed() >= self.last_cpu_time * cpu_budget_divisor
    }

    pub(super) fn start(&mut self, measure: impl FnOnce() -> T + Send + 'static) {
        let (sender, receiver) = oneshot::channel();
        (self.running, self.last_started) = (Some(receiver), Instant::now());
        tokio::task::spawn_blocking(move || {
            let before = thread_cpu_time();
            let result = measure();
            // The receiver may have been dropped.
            let _ = sender.send((result, thread_cpu_time().saturating_sub(before)));
        });
    }
}
