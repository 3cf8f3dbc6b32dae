//! Feeds the dashboard with the flows between programs and between nodes.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tui::Event;

use super::Feed;
use super::subscription::Topic;
use crate::flows::FlowMeter;

/// Samples the flows while they are subscribed. Returns when the dashboard has exited.
///
/// Each sample makes the homes read their programs' descriptors. So a sample is never abandoned, and switching between
/// views does not make samples more frequent.
pub(super) async fn follow(feed: &Feed, mut topic: Topic<()>) {
    let mut meter = FlowMeter::default();
    let mut last_sample: Option<Instant> = None;
    while topic.wait_for(Option::is_some).await.is_ok() {
        let has_baseline = last_sample.is_some_and(|time| time.elapsed() < BASELINE_AGE_MAX);
        if !has_baseline {
            meter = FlowMeter::default();
        }
        let away = feed.away.borrow().clone();
        feed.send(match meter.sample(&feed.common, away).await {
            Ok(snapshot) => Event::Flows(snapshot),
            Err(failure) => Event::FlowsFailed(failure.to_string()),
        });
        let now = Instant::now();
        last_sample = Some(now);
        sleep_until(now + if has_baseline { SAMPLE_INTERVAL } else { SECOND_SAMPLE_DELAY }).await;
    }
}

const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);

/// Time from the first sample, which has no rates, to the second.
const SECOND_SAMPLE_DELAY: Duration = Duration::from_secs(1);

/// Age beyond which a sample is not used to compute current rates.
const BASELINE_AGE_MAX: Duration = Duration::from_secs(10);
