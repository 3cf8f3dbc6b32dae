//! Sends progress reports so that home can show them, and does not time out a step that is still transferring memory.
//! Home cannot observe a transfer between two guests.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::Event;
use super::family::Family;
use crate::bulk::TransferError;

impl Family {
    /// Waits in the background for a memory transfer, and raises the event that `to_event` makes of its result. Until
    /// then it raises [`Event::TransferProgress`] for each interval in which the transfer has advanced.
    pub(super) fn watch_transfer<T: 'static>(
        &self,
        transfer: impl Future<Output = Result<T, TransferError>> + 'static,
        to_event: impl FnOnce(Result<T, TransferError>) -> Event + 'static,
    ) {
        let (progress, events) = (Arc::clone(&self.transfer_progress), self.events.clone());
        tokio::task::spawn_local(async move {
            let mut transfer = pin!(transfer);
            loop {
                let before = progress.snapshot();
                match timeout(PROGRESS_REPORT_INTERVAL, &mut transfer).await {
                    Ok(result) => return drop(events.send(to_event(result))),
                    Err(_) if progress.snapshot() != before => {
                        drop(events.send(Event::TransferProgress(progress.snapshot())))
                    }
                    Err(_) => {}
                }
            }
        });
    }
}

/// Shorter than the interval of home's reports to its agent, so that each of those has new counters.
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_millis(100);
