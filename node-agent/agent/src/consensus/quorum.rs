//! Tests whether Raft still has a quorum while some servers do not respond. Counting the others cannot decide that,
//! because only the servers know which of them vote.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::sleep;

/// Runs at most one test at a time, and only while it is polled.
#[derive(Debug, Default)]
pub(super) struct QuorumProbe {
    has_failed: Arc<AtomicBool>,
    /// The current test and the pause that follows it.
    task: Option<JoinHandle<()>>,
}

impl QuorumProbe {
    /// Returns false if the last test has failed, and starts `test` if the next one is due.
    pub(super) fn poll(&mut self, test: impl Future<Output = bool> + Send + 'static) -> bool {
        if self.task.as_ref().is_none_or(JoinHandle::is_finished) {
            let has_failed = Arc::clone(&self.has_failed);
            self.task = Some(tokio::spawn(async move {
                has_failed.store(!test.await, Ordering::Relaxed);
                sleep(PROBE_PAUSE).await;
            }));
        }
        !self.has_failed.load(Ordering::Relaxed)
    }
}

/// Pause after a test. It limits the Raft entries that open dashboards cause.
const PROBE_PAUSE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::future::ready;

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_failed_test_counts_until_the_next_one_is_due() {
        let (mut probe, (sender, tested)) = (QuorumProbe::default(), oneshot::channel());
        assert!(probe.poll(async move { sender.send(()).is_err() }));
        tested.await.unwrap();
        assert!(!probe.poll(ready(true)));
        tokio::task::yield_now().await;
        assert!(!probe.poll(ready(true)));
    }
}
