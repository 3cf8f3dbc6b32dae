//! Feeds the dashboard with today's usage by user.

use std::time::Duration;

use protocol::api::usage::{UsageQuery, UsageRow};
use protocol::api::{Request, Response};
use time::{OffsetDateTime, Time};
use tokio::time::sleep;
use tui::{Event, UserUsage};

use super::Feed;
use crate::request_agent;

pub(super) async fn follow(feed: &Feed) {
    loop {
        let midnight = OffsetDateTime::now_utc().to_offset(feed.offset).replace_time(Time::MIDNIGHT);
        let query = UsageQuery {
            since_unix_ms: u64::try_from(midnight.unix_timestamp()).unwrap_or(0) * 1000,
            until_unix_ms: u64::MAX,
            uid: None,
            node: None,
            by_user: true,
            by_node: false,
        };
        // An older cluster records no usage, and the dashboard then shows none.
        if let Ok(Response::UsageReport(rows)) =
            request_agent(&feed.common, &Request::UsageReport(query)).await
        {
            feed.send(Event::Usage(rows.into_iter().filter_map(user_usage).collect()));
        }
        sleep(USAGE_INTERVAL).await;
    }
}

fn user_usage(row: UsageRow) -> Option<UserUsage> {
    let core_hours = Duration::from_millis(row.totals.cpu_ms).as_secs_f64() / 3600.0;
    row.user.map(|(_, user)| UserUsage { user, core_hours })
}

const USAGE_INTERVAL: Duration = Duration::from_secs(15);
