//! Detects an input that hangs the target, and identifies it for the report.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// A watchdog for the thread that runs the inputs.
#[derive(Debug)]
pub(crate) struct Watch {
    present: Arc<Mutex<Present>>,
    over: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Present {
    input: Vec<u8>,
    runs: bool,
    /// Number of polls that saw this input running. Counting polls, not time, ignores a suspension of the machine or
    /// process.
    looks: u32,
}

impl Watch {
    /// Starts the watchdog thread, which calls `on_stuck` once with the first input that runs longer than `limit`.
    pub(crate) fn start(limit: Duration, on_stuck: impl FnOnce(&[u8]) + Send + 'static) -> Watch {
        let (present, over) = (Arc::new(Mutex::new(Present::default())), Arc::new(AtomicBool::new(false)));
        let (seen, ends) = (Arc::clone(&present), Arc::clone(&over));
        let thread = thread::spawn(move || {
            while !ends.load(Ordering::Relaxed) {
                thread::park_timeout(limit / LOOKS);
                let mut present = lock(&seen);
                if !present.runs {
                    continue;
                }
                present.looks += 1;
                if present.looks > LOOKS {
                    let input = present.input.clone();
                    drop(present);
                    return on_stuck(&input);
                }
            }
        });
        Watch { present, over, thread: Some(thread) }
    }

    /// Records that `input` has started to run.
    pub(crate) fn begin(&self, input: &[u8]) {
        let mut present = lock(&self.present);
        present.input.clear();
        present.input.extend_from_slice(input);
        present.runs = true;
        present.looks = 0;
    }

    /// Records that the current input has finished.
    pub(crate) fn end(&self) {
        lock(&self.present).runs = false;
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            // The thread can only panic in `on_stuck`, and that panic has already been printed.
            let _ = thread.join();
        }
    }
}

/// Number of polls within the time limit.
const LOOKS: u32 = 4;

fn lock(present: &Mutex<Present>) -> MutexGuard<'_, Present> {
    present.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn only_an_input_that_does_not_end_is_told() {
        let (told, stuck) = mpsc::channel();
        let watch = Watch::start(Duration::from_millis(20), move |input| told.send(input.to_vec()).unwrap());
        watch.begin(b"short");
        watch.end();
        assert!(stuck.recv_timeout(Duration::from_millis(100)).is_err());
        watch.begin(b"endless");
        assert_eq!(stuck.recv_timeout(Duration::from_secs(10)).unwrap(), b"endless");
    }
}
