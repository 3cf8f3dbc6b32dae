//! Waits for operations of the pages thread.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;

use super::{PendingReply, TransferError};

/// Waits for a reply from the memory transfer thread.
///
/// # Errors
/// Returns the thread's error, or an error if the thread has exited.
pub(crate) async fn await_reply<T>(reply: PendingReply<T>) -> Result<T, TransferError> {
    reply.await.map_err(|_| TransferError::ThreadExited)?
}

/// Awaits `future` with a timeout that restarts whenever `progress` has grown by at least `progress_min`. Whether a
/// slow connection is acceptable is decided by the downtime estimate, not by a fixed timeout.
pub(crate) async fn timeout_unless_progressing<T>(
    limit: Duration,
    progress_min: u64,
    progress: impl Fn() -> u64,
    future: impl Future<Output = T>,
) -> Option<T> {
    let mut future = pin!(future);
    loop {
        let before = progress();
        match timeout(limit, &mut future).await {
            Ok(output) => return Some(output),
            Err(_) if progress().saturating_sub(before) >= progress_min => {}
            Err(_) => return None,
        }
    }
}
