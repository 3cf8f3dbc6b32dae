//! Limits the share of the event loop that clients can take with large listings, as open dashboards do every second.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use protocol::api::Request;
use protocol::api::jobs::JobRequest;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until, timeout_at};

/// Lets listings reach the event loop one at a time, in the order of their arrival, with a pause after each. The loop's
/// other events then wait for at most one listing of each kind, however many clients there are.
#[derive(Debug, Default)]
pub(super) struct ListingPacer {
    views: Lane,
    /// Lists of jobs wait for Raft after a restart, which must not delay the views.
    jobs: Lane,
    /// The lane of each user for all other reports. These may wait for other nodes, which must not delay other users.
    reports: Mutex<HashMap<u32, Lane>>,
}

/// A queue of requests. It holds the time before which the next one is not started.
type Lane = Arc<Mutex<Option<Instant>>>;

/// The right to have one listing built. Dropping it starts the pause.
#[derive(Debug)]
pub(super) struct Turn {
    paused_until: OwnedMutexGuard<Option<Instant>>,
    started: Instant,
    may_wait_for_nodes: bool,
}

impl ListingPacer {
    /// Waits until `request` of user `uid` may be handled. Returns `None` at once if it is no listing.
    pub(super) async fn wait_for_turn(&self, uid: u32, request: &Request) -> Option<Turn> {
        let (lane, may_wait_for_nodes) = match request {
            Request::ViewPage(_) => (Arc::clone(&self.views), false),
            Request::Job(JobRequest::Select(_) | JobRequest::Details(_)) => (Arc::clone(&self.jobs), false),
            _ if is_report(request) => (self.report_lane(uid).await, true),
            _ => return None,
        };
        let paused_until = lane.lock_owned().await;
        let pause_end: Option<Instant> = *paused_until;
        if let Some(end) = pause_end.filter(|end| *end > Instant::now()) {
            sleep_until(end).await;
        }
        Some(Turn { paused_until, started: Instant::now(), may_wait_for_nodes })
    }

    async fn report_lane(&self, uid: u32) -> Lane {
        let (mut lanes, now) = (self.reports.lock().await, Instant::now());
        let is_paused = |lane: &Lane| lane.try_lock().is_ok_and(|end| end.is_some_and(|end| end > now));
        lanes.retain(|_, lane| Arc::strong_count(lane) > 1 || is_paused(lane));
        Arc::clone(lanes.entry(uid).or_default())
    }
}

impl Turn {
    /// Awaits the first response and ends the turn. The turn of a report that waits for other nodes ends early, so that
    /// a silent node delays a user's requests side by side, not one after another.
    pub(super) async fn end_with<T>(self, response: impl Future<Output = T>) -> T {
        let mut response = std::pin::pin!(response);
        if self.may_wait_for_nodes {
            if let Ok(response) = timeout_at(self.started + PAUSE_MAX, &mut response).await {
                return response;
            }
            drop(self);
        }
        response.await
    }
}

/// Returns whether the cost of a request grows with the number of processes, jobs or events.
fn is_report(request: &Request) -> bool {
    matches!(
        request,
        Request::View { .. }
            | Request::Why { .. }
            | Request::Outlook(_)
            | Request::Events { .. }
            | Request::Connections
            | Request::OffloadedEnds
            | Request::Rates
            | Request::PrivateDetails
            | Request::NodeWork { .. }
            | Request::UsageReport(_)
            | Request::Metrics
            | Request::Job(
                JobRequest::List { .. }
                    | JobRequest::Describe { .. }
                    | JobRequest::ResumptionStatus { .. }
                    | JobRequest::QueueStatus
                    | JobRequest::Capacity
            )
    ) || matches!(request, Request::AtNode { request, .. } if is_report(request))
}

impl Drop for Turn {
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
        let mut first = pacer.wait_for_turn(1000, &page).await.unwrap();
        assert!(pacer.wait_for_turn(1000, &page).now_or_never().is_none());
        let select = Request::Job(JobRequest::Select(JobFilter::default()));
        assert!(matches!(pacer.wait_for_turn(1000, &select).now_or_never(), Some(Some(_))));
        assert!(matches!(pacer.wait_for_turn(1000, &Request::Leave).now_or_never(), Some(None)));
        first.started -= PAUSE_MAX;
        let ended = Instant::now();
        drop(first);
        assert!(pacer.wait_for_turn(1000, &page).await.unwrap().started >= ended + PAUSE_MAX);
    }

    #[tokio::test]
    async fn a_report_delays_only_its_user_and_not_until_a_silent_node_replies() {
        let pacer = ListingPacer::default();
        let first = pacer.wait_for_turn(1000, &Request::Rates).await.unwrap();
        let view = Request::View { all: true };
        assert!(pacer.wait_for_turn(1000, &view).now_or_never().is_none());
        assert!(matches!(pacer.wait_for_turn(1001, &view).now_or_never(), Some(Some(_))));
        let started = first.started;
        let second = first.end_with(pacer.wait_for_turn(1000, &view)).await.unwrap();
        assert!(second.started >= started + 2 * PAUSE_MAX);
    }
}
