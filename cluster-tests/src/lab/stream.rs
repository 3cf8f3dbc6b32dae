//! Reads a pipe in the background, so that a test can wait for its contents.

use std::io::Read;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// The data read from a pipe so far, collected by a thread that exits at end of file.
#[derive(Debug)]
pub(super) struct Stream {
    shared: Arc<(Mutex<Content>, Condvar)>,
}

#[derive(Debug, Default)]
struct Content {
    bytes: Vec<u8>,
    at_eof: bool,
}

impl Stream {
    pub(super) fn read(mut pipe: impl Read + Send + 'static) -> Stream {
        let shared = Arc::new((Mutex::new(Content::default()), Condvar::new()));
        let writer = Arc::clone(&shared);
        thread::spawn(move || {
            let mut buffer = vec![0; 64 * 1024];
            loop {
                let count = pipe.read(&mut buffer).unwrap_or(0);
                let mut content = writer.0.lock().expect("the mutex is not poisoned");
                content.bytes.extend_from_slice(&buffer[..count]);
                content.at_eof = count == 0;
                writer.1.notify_all();
                if content.at_eof {
                    return;
                }
            }
        });
        Stream { shared }
    }

    pub(super) fn wait(&self, timeout: Duration, condition: impl Fn(&[u8]) -> bool) -> bool {
        self.wait_until(Instant::now() + timeout, |content| condition(&content.bytes) || content.at_eof);
        condition(&self.shared.0.lock().expect("the mutex is not poisoned").bytes)
    }

    pub(super) fn wait_for_eof(&self, deadline: Instant) -> bool {
        self.wait_until(deadline, |content| content.at_eof)
    }

    fn wait_until(&self, deadline: Instant, condition: impl Fn(&Content) -> bool) -> bool {
        let timeout = deadline.saturating_duration_since(Instant::now());
        let content = self.shared.0.lock().expect("the mutex is not poisoned");
        let waited = self.shared.1.wait_timeout_while(content, timeout, |content| !condition(content));
        !waited.expect("the mutex is not poisoned").1.timed_out()
    }

    pub(super) fn contents(&self) -> Vec<u8> {
        self.shared.0.lock().expect("the mutex is not poisoned").bytes.clone()
    }

    pub(super) fn take(&self) -> Vec<u8> {
        std::mem::take(&mut self.shared.0.lock().expect("the mutex is not poisoned").bytes)
    }
}
