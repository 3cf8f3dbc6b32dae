//! Runs system calls that a user could block indefinitely on separate threads, with a per-user limit on those threads.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use machine::accounts::user_name;
use machine::shares::Shares;
use machine::sys::untrusted::{CONGESTED_THREADS, congested_since};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

/// Starts `work` as soon as the user's share has a free thread. Cancel-safe.
pub(crate) async fn start<T: Send + 'static>(
    uid: u32,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    static THREADS: LazyLock<Shares> =
        LazyLock::new(|| Shares::new(THREADS_MAX as u64, THREADS_PER_USER_MAX));
    let claim = THREADS.wait(uid).await;
    spawn_blocking(move || {
        let _claim = claim;
        work()
    })
}

/// Starts `work` like [`start`] and waits for the result. If this is cancelled, `work` may still run.
pub(crate) async fn run<T: Send + 'static>(
    uid: u32,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    start(uid, work).await.await?
}

/// Waits until more descriptors may be received from a user: each takes a thread until it is closed.
pub(crate) async fn wait_for_pending_closes(uid: u32) -> io::Result<()> {
    while let Some(since) = congested_since(uid) {
        if since.elapsed() >= PENDING_CLOSES_TIMEOUT {
            let why =
                format!("{} has sent {CONGESTED_THREADS} or more files whose close blocks", user_name(uid));
            return Err(io::Error::other(why));
        }
        sleep(PENDING_CLOSES_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Thread limit for all users together. The runtime's blocking pool must be larger.
pub(crate) const THREADS_MAX: usize = 512;
const THREADS_PER_USER_MAX: u64 = 64;

const PENDING_CLOSES_TIMEOUT: Duration = Duration::from_secs(5);
const PENDING_CLOSES_POLL_INTERVAL: Duration = Duration::from_millis(5);
