//! The verb `events`.

use std::time::Duration;

use machine::exit::Failure;
use protocol::api::Request;
use protocol::view::LoggedEvent;
use serde::Serialize;
use serde_json::Value;
use time::UtcOffset;
use transport::escape;

use super::args::CommonArgs;
use super::table::{cell, format_date_and_time};
use super::{print, print_json, request_agent, run_or_repeat_verb};

pub(super) fn print_events(common: &CommonArgs, follow: bool, json: bool) -> Result<(), Failure> {
    let mut after = 0;
    // Fall back to UTC if the local offset cannot be determined.
    let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    run_or_repeat_verb(common, follow.then_some(EVENT_POLL_INTERVAL), async || {
        let (events, next): (Vec<LoggedEvent>, u64) =
            request_agent(common, &Request::Events { after }).await?.content()?;
        after = next;
        for event in &events {
            if json { print_json(&EventJson::new(event))? } else { print(&dated_line(event, offset))? }
        }
        Ok(())
    })
}

fn dated_line(event: &LoggedEvent, offset: UtcOffset) -> String {
    let (time, user) = (format_date_and_time(event.at_unix_ms, offset), cell(event.user.as_ref()));
    escape::line(&format!("{time}  {user:8}  {}", event.text)) + "\n"
}

/// Printed by `homing events`.
#[derive(Serialize)]
struct EventJson<'a> {
    #[serde(flatten)]
    event: &'a LoggedEvent,
    /// The kind of event, such as `job_ended`.
    r#type: &'static str,
    /// The owner of the job or process that the event concerns, if known.
    user: Option<&'a str>,
    /// The fields of the event's kind, or null if it has none.
    data: Value,
}

impl<'a> EventJson<'a> {
    fn new(event: &'a LoggedEvent) -> EventJson<'a> {
        // A variant with fields is serialised as an object whose only key is its name.
        let data = match serde_json::to_value(&event.kind) {
            Ok(Value::Object(tagged)) => tagged.into_iter().next().map_or(Value::Null, |(_, fields)| fields),
            _ => Value::Null,
        };
        EventJson { event, r#type: (&event.kind).into(), user: event.user.as_deref(), data }
    }
}

/// Poll interval of `homing events -f`.
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use machine::reason::ReasonCode;
    use protocol::view::{EventKind, EventLevel};

    use super::*;

    #[test]
    fn an_event_has_a_date_a_user_and_a_type_beside_the_released_fields() {
        let event = LoggedEvent {
            at_unix_ms: 86_461_000,
            level: EventLevel::Info,
            process: None,
            node: None,
            text: "ended".into(),
            kind: EventKind::JobEnded { job: 7, code: 0, tasks: 2, failed: 0 },
            user: Some("ana".into()),
            reason_code: None,
        };
        assert_eq!(dated_line(&event, UtcOffset::UTC), "1970-01-02 00:01:01  ana       ended\n");
        let expected = serde_json::json!({
            "at_unix_ms": 86_461_000, "level": "info", "process": null, "node": null, "text": "ended",
            "type": "job_ended", "user": "ana", "data": { "job": 7, "code": 0, "tasks": 2, "failed": 0 },
        });
        assert_eq!(serde_json::to_value(EventJson::new(&event)).unwrap(), expected);
        let event = LoggedEvent { reason_code: Some(ReasonCode::CallCost), ..event };
        assert_eq!(serde_json::to_value(EventJson::new(&event)).unwrap()["reason_code"], "call_cost");
    }
}
