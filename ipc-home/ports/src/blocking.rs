//! Runs system calls that a user could block indefinitely on separate threads, with a per-user limit on those threads.

use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use machine::accounts::user_name;
use machine::shares::Quotas;
use machine::sys::untrusted::{BACKLOG_THREADS_MIN, close_backlog_since};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;

/// Starts `work` on a blocking thread, as soon as the user `uid` is below the per-user limit on such threads.
/// Cancel-safe.
pub(crate) async fn spawn_for_user<T: Send + 'static>(
    uid: u32,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    static BLOCKING_THREAD_QUOTA: LazyLock<Quotas> =
        LazyLock::new(|| Quotas::new(BLOCKING_THREADS_MAX as u64, THREADS_PER_USER_MAX));
    let claim = BLOCKING_THREAD_QUOTA.wait(uid).await;
    spawn_blocking(move || {
        let _claim = claim;
        work()
    })
}

/// Runs `work` on a blocking thread that is charged to the user `uid`, and waits for the result. If this is cancelled,
/// `work` may still run.
pub(crate) async fn run_for_user<T: Send + 'static>(
    uid: u32,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_for_user(uid, work).await.await?
}

/// Waits until the relay may receive more descriptors from the user `uid`. Closing a received descriptor can block and
/// occupies a thread, so only a limited number of closes may be pending. Fails after a timeout.
pub(crate) async fn wait_for_pending_closes(uid: u32) -> io::Result<()> {
    while let Some(since) = close_backlog_since(uid) {
        if since.elapsed() >= PENDING_CLOSES_TIMEOUT {
            let why =
                format!("{} has sent {BACKLOG_THREADS_MIN} or more files whose close blocks", user_name(uid));
            return Err(io::Error::other(why));
        }
        sleep(PENDING_CLOSES_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Maximum number of threads in blocking system calls, for all users together. Tokio's blocking pool must be larger.
pub(crate) const BLOCKING_THREADS_MAX: usize = 512;
const THREADS_PER_USER_MAX: u64 = 64;

const PENDING_CLOSES_TIMEOUT: Duration = Duration::from_secs(5);
const PENDING_CLOSES_POLL_INTERVAL: Duration = Duration::from_millis(5);
