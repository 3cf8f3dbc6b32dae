//! Detects an input that hangs the target, and identifies it for the report.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A watchdog for the thread that runs the inputs.
#[derive(Debug)]
pub(crate) struct Watchdog {
    current: Arc<Mutex<CurrentInput>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct CurrentInput {
    input: Vec<u8>,
    running: bool,
    /// Number of polls that saw this input running. Counting polls, not time, ignores a suspension of the machine or
    /// process.
    polls: u32,
}

impl Watchdog {
    /// Starts the watchdog thread, which calls `on_stuck` once with the first input that runs longer than `limit`.
    pub(crate) fn start(limit: Duration, on_stuck: impl FnOnce(&[u8]) + Send + 'static) -> Watchdog {
        let (current, stop) =
            (Arc::new(Mutex::new(CurrentInput::default())), Arc::new(AtomicBool::new(false)));
        let (shared_current, shared_stop) = (Arc::clone(&current), Arc::clone(&stop));
        let thread = thread::spawn(move || {
            while !shared_stop.load(Ordering::Relaxed) {
                thread::park_timeout(limit / POLLS_PER_LIMIT);
                let mut current = lock(&shared_current);
                if !current.running {
                    continue;
                }
                current.polls += 1;
                if current.polls > POLLS_PER_LIMIT {
                    let input = current.input.clone();
                    drop(current);
                    return on_stuck(&input);
                }
            }
        });
        Watchdog { current, stop, thread: Some(thread) }
    }

    /// Records that `input` has started to run.
    pub(crate) fn input_started(&self, input: &[u8]) {
        let mut current = lock(&self.current);
        current.input.clear();
        current.input.extend_from_slice(input);
        current.running = true;
        current.polls = 0;
    }

    /// Records that the current input has finished.
    pub(crate) fn input_finished(&self) {
        lock(&self.current).running = false;
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // The thread can only panic in `on_stuck`, and that panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// Number of polls within the time limit.
const POLLS_PER_LIMIT: u32 = 4;

fn lock(current: &Mutex<CurrentInput>) -> MutexGuard<'_, CurrentInput> {
    current.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn only_a_hanging_input_is_reported() {
        let (sender, stuck) = mpsc::channel();
        let watchdog =
            Watchdog::start(Duration::from_millis(20), move |input| sender.send(input.to_vec()).unwrap());
        watchdog.input_started(b"short");
        watchdog.input_finished();
        assert!(stuck.recv_timeout(Duration::from_millis(100)).is_err());
        watchdog.input_started(b"endless");
        assert_eq!(stuck.recv_timeout(Duration::from_secs(10)).unwrap(), b"endless");
    }
}
