//! Extra connections, which spread the QUIC work of a large pre-copy round over several cores.
//!
//! An extra connection has its own thread and UDP port at each end, and carries nothing but the contents of page
//! batches. Every batch's header stays on the main page stream and names the connection that has its content. The pages
//! thread still applies all messages in the order of that stream, so no page can overtake another, and the digests are
//! the same as with one connection. Content that does not arrive counts as a corrupted batch, which is sent again on
//! the main connection.
//!
//! ```text
//! sender                                          receiver
//! OpenExtraConnection(index, UDP port)  ───────▶  ignores it if it has no idle core or no free UDP port
//!                                       ◀═══════  connects
//! PageBatch(index)                      ───────▶  takes the next content from that connection
//! the batch's content                   ═══════▶
//! ```

mod receiving;
mod scaling;
mod sending;

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::LocalSet;
use transport::endpoint::{Options, TrafficProfile, WardenEndpoint};
use transport::identity::WardenKey;

pub(super) use receiving::ExtraReceiver;
pub(super) use sending::ExtraSender;

use super::TransferError;
use crate::describe;
use crate::endpoints::{call_connection_options, ports_without_quota};

/// The digest of a batch and its content, as they cross an extra connection.
type BatchContent = (u64, Bytes);

/// Starts the threads of one warden's extra connections, and limits their number. Clones share the limit.
#[derive(Clone)]
pub(super) struct ExtraThreads {
    key: Arc<WardenKey>,
    ip: IpAddr,
    ports: RangeInclusive<u16>,
    permits: Arc<Semaphore>,
}

/// Closes an extra connection and ends its thread when dropped, without waiting for either.
struct ThreadGuard {
    _stop: oneshot::Sender<()>,
}

impl ExtraThreads {
    /// `ports` is the whole UDP port range of the wardens.
    pub(super) fn new(key: Arc<WardenKey>, ip: IpAddr, ports: &RangeInclusive<u16>) -> ExtraThreads {
        let permits = Arc::new(Semaphore::new(EXTRA_CONNECTIONS_MAX));
        ExtraThreads { key, ip, ports: ports_without_quota(ports), permits }
    }

    /// Runs `work` on a new thread with a new endpoint. If either is unavailable, `work` is dropped without running.
    fn spawn<F: Future<Output = Result<(), TransferError>> + 'static>(
        &self,
        work: impl FnOnce(Rc<WardenEndpoint>) -> F + Send + 'static,
    ) -> Option<ThreadGuard> {
        let ExtraThreads { key, ip, ports, permits } = self.clone();
        let permit = permits.try_acquire_owned().ok()?;
        let (stop, stopped) = oneshot::channel::<()>();
        let run = move || {
            let _permit = permit;
            // The thread is meant for an idle core, so it must not inherit the pages thread's advantage over programs.
            machine::priority::reset();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let Ok(runtime) = runtime else { return };
            let ended = LocalSet::new().block_on(&runtime, async move {
                let options =
                    Options { profile: TrafficProfile::Bulk, ..call_connection_options(IDLE_TIMEOUT) };
                let endpoint = match WardenEndpoint::bind(&key, ip, ports, options) {
                    Ok(endpoint) => Rc::new(endpoint),
                    Err(error) => return Err(TransferError::Connect(error)),
                };
                let ended = tokio::select! {
                    ended = work(Rc::clone(&endpoint)) => ended,
                    _ = stopped => Ok(()),
                };
                endpoint.close().await;
                ended
            });
            if let Err(error) = ended {
                tracing::debug!(reason = describe(error), "an extra connection has ended");
            }
        };
        std::thread::Builder::new().name("extra pages".to_owned()).spawn(run).ok()?;
        Some(ThreadGuard { _stop: stop })
    }
}

/// Maximum number of extra connections of one warden, in both directions together.
pub(crate) const EXTRA_CONNECTIONS_MAX: usize = 4;

/// Number of idle cores that each end needs for another connection: one for its thread, and one that is left for calls.
const IDLE_CORES_MIN: usize = 2;

/// Number of batches that may wait between the pages thread and the thread of one extra connection.
const QUEUED_BATCHES_MAX: usize = 8;

/// How long the pages thread waits for an extra connection to take or deliver one batch, before it closes them all. It
/// is well below the timeouts of the main connection, which then carries the rest.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Idle timeout of an extra connection, which ends its thread if the peer's close is lost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
