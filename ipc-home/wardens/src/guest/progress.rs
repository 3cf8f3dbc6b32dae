//! Sends progress reports so that home does not time out a step that is still transferring memory. Home cannot observe
//! a transfer between two guests.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::{Event, EventSender};
use crate::bulk::Progress;

/// Waits for a transfer, and raises [`Event::Progress`] for each interval in which it has advanced.
pub(super) async fn with_progress_reports<T>(
    transfer: impl Future<Output = T>,
    progress: Arc<Progress>,
    events: &EventSender,
) -> T {
    let mut transfer = pin!(transfer);
    loop {
        let before = progress.get();
        match timeout(INTERVAL, &mut transfer).await {
            Ok(result) => return result,
            Err(_) if progress.get() != before => drop(events.send(Event::Progress)),
            Err(_) => {}
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
