//! Periodically removes old entries from the page store that this node's guest wardens fill.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use ipc_home::store::{PageStore, StoreError};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// Sweeps the store for as long as the agent runs, unless the node cannot have one.
pub(crate) async fn sweep_periodically(wardens_dir: PathBuf) {
    loop {
        let dir = wardens_dir.clone();
        let sweep =
            move || -> Result<(), StoreError> { Ok(PageStore::open(&dir)?.sweep(SystemTime::now())?) };
        match spawn_blocking(sweep).await {
            Ok(Ok(())) => {}
            Ok(Err(error @ StoreError::NotInMemory)) => {
                return tracing::info!("guest processes fetch their libraries each time, because {error}");
            }
            Ok(Err(error)) => tracing::debug!(%error, "cannot sweep the page store"),
            Err(error) => return tracing::debug!(%error, "the sweep of the page store was aborted"),
        }
        sleep(SWEEP_INTERVAL).await;
    }
}

/// Time between two sweeps. A user whose share is full cannot store more until the next one.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
