//! Limits the share of the event loop that clients can take with large listings, as open dashboards do every second.

use std::time::Duration;

use protocol::api::Request;
use protocol::api::jobs::JobRequest;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

/// Lets listings reach the event loop one at a time, in the order of their arrival, with a pause after each. The loop's
/// other events then wait for at most one listing of each kind, however many clients there are.
#[derive(Debug, Default)]
pub(super) struct ListingPacer {
    /// The time before which no page of the view is started.
    views: Mutex<Option<Instant>>,
    /// The same for lists of jobs. These wait for Raft after a restart, which must not delay the views.
    jobs: Mutex<Option<Instant>>,
}

/// The right to have one listing built. Dropping it starts the pause.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    paused_until: MutexGuard<'a, Option<Instant>>,
    started: Instant,
}

impl ListingPacer {
    /// Waits until `request` may be handled. Returns `None` at once if it is no listing.
    pub(super) async fn wait_for_turn(&self, request: &Request) -> Option<Turn<'_>> {
        let paused_until = match request {
            Request::ViewPage(_) => self.views.lock().await,
            Request::Job(JobRequest::Select(_)) => self.jobs.lock().await,
            _ => return None,
        };
        let pause_end: Option<Instant> = *paused_until;
        if let Some(end) = pause_end.filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
        Some(Turn { paused_until, started: Instant::now() })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let pause = (self.started.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
        *self.paused_until = Some(Instant::now() + pause);
    }
}

/// Length of the pause after a listing, as a multiple of the time that the listing took.
const PAUSE_FACTOR: u32 = 3;

/// Longest pause. A listing that took longer has mostly waited, and not used the event loop.
const PAUSE_MAX: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use protocol::api::jobs::JobFilter;
    use protocol::api::pages::ViewQuery;

    use super::*;

    #[tokio::test]
    async fn a_listing_waits_for_the_previous_one_of_its_kind_and_for_its_pause() {
        let (pacer, page) = (ListingPacer::default(), Request::ViewPage(ViewQuery::default()));
        let mut first = pacer.wait_for_turn(&page).await.unwrap();
        assert!(pacer.wait_for_turn(&page).now_or_never().is_none());
        let select = Request::Job(JobRequest::Select(JobFilter::default()));
        assert!(matches!(pacer.wait_for_turn(&select).now_or_never(), Some(Some(_))));
        assert!(matches!(pacer.wait_for_turn(&Request::Leave).now_or_never(), Some(None)));
        first.started -= PAUSE_MAX;
        let ended = Instant::now();
        drop(first);
        assert!(pacer.wait_for_turn(&page).await.unwrap().started >= ended + PAUSE_MAX);
    }
}
