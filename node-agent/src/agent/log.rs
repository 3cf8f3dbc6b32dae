//! The agent's in-memory log of recent events on this node and on others.

use std::collections::{BTreeMap, VecDeque};

use protocol::view::{EventKind, EventLevel, LoggedEvent, ProcessRef};
use transport::NodeId;
use transport::text::Text;

use super::report::bounds::truncate_event;

/// The cluster's most recent events, as `homing events` shows them, each with the sequence number that this agent gave
/// it.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    all_events: VecDeque<(u64, LoggedEvent)>,
    own_events: VecDeque<(u64, LoggedEvent)>,
    last_sequence: u64,
    last_own_sequence: u64,
    /// For each node: its incarnation, and the sequence number of the last event merged from it.
    last_merged_by_node: BTreeMap<NodeId, (u64, u64)>,
}

impl EventLog {
    /// Records an event that happened on this node.
    pub(super) fn record(
        &mut self,
        at_unix_ms: u64,
        level: EventLevel,
        subject: EventSubject,
        text: impl Into<Text>,
    ) {
        let EventSubject { process, node, kind } = subject;
        let text = String::from(text.into());
        let event = truncate_event(LoggedEvent { at_unix_ms, level, process, node, text, kind });
        tracing::info!(target: "event", "{}", event.text);
        self.last_own_sequence += 1;
        push_bounded(&mut self.own_events, REPORTED_EVENTS_MAX, (self.last_own_sequence, event.clone()));
        self.append(event);
    }

    /// Merges another node's latest events, skipping those already merged.
    pub(super) fn merge(&mut self, from: NodeId, incarnation: u64, events: &[(u64, LoggedEvent)]) {
        let (known_incarnation, last) = self.last_merged_by_node.get(&from).copied().unwrap_or_default();
        let last = if incarnation == known_incarnation { last } else { 0 };
        for (_, event) in events.iter().filter(|(sequence, _)| *sequence > last).take(REPORTED_EVENTS_MAX) {
            self.append(truncate_event(event.clone()));
        }
        let newest = events.last().map_or(last, |(sequence, _)| (*sequence).max(last));
        self.last_merged_by_node.insert(from, (incarnation, newest));
    }

    /// Returns this node's latest events, for its report.
    #[must_use]
    pub(super) fn own_events(&self) -> Vec<(u64, LoggedEvent)> {
        self.own_events.iter().cloned().collect()
    }

    /// Returns the events after sequence number `after`, and the number to pass in the next call.
    #[must_use]
    pub(super) fn events_after(&self, after: u64) -> (Vec<LoggedEvent>, u64) {
        // A number from before an agent restart can be ahead of the log; return all events then.
        let after = if after > self.last_sequence { 0 } else { after };
        let newer = self.all_events.iter().filter(|(sequence, _)| *sequence > after);
        (newer.map(|(_, event)| event.clone()).collect(), self.last_sequence)
    }

    #[must_use]
    pub(super) fn latest(&self, count: usize) -> Vec<LoggedEvent> {
        let skipped = self.all_events.len().saturating_sub(count);
        self.all_events.iter().skip(skipped).map(|(_, event)| event.clone()).collect()
    }

    fn append(&mut self, event: LoggedEvent) {
        self.last_sequence += 1;
        push_bounded(&mut self.all_events, EVENTS_MAX, (self.last_sequence, event));
    }
}

/// Severity and text of an entry for the event log that concerns this node.
pub(super) type Notice = (EventLevel, String);

/// The process or node that an event concerns, and what has happened to it.
#[derive(Clone, Debug, Default)]
pub(super) struct EventSubject {
    pub(super) process: Option<ProcessRef>,
    pub(super) node: Option<String>,
    kind: EventKind,
}

impl EventSubject {
    #[must_use]
    pub(super) fn node(name: &str) -> EventSubject {
        EventSubject { node: Some(name.into()), ..EventSubject::default() }
    }

    /// Creates the subject for a process, identified by its home and its PID there.
    #[must_use]
    pub(super) fn process(home: &str, pid: u32) -> EventSubject {
        EventSubject { process: Some(ProcessRef { home: home.into(), pid }), ..EventSubject::default() }
    }

    #[must_use]
    pub(super) fn with_kind(self, kind: EventKind) -> EventSubject {
        EventSubject { kind, ..self }
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, limit: usize, item: T) {
    if queue.len() == limit {
        queue.pop_front();
    }
    queue.push_back(item);
}

/// Maximum number of events that an agent keeps.
const EVENTS_MAX: usize = 1000;

/// Maximum number of its own events that an agent repeats in each report.
pub(super) const REPORTED_EVENTS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(log: &EventLog, after: u64) -> Vec<String> {
        log.events_after(after).0.into_iter().map(|event| event.text).collect()
    }

    fn record(log: &mut EventLog, text: &str) {
        log.record(0, EventLevel::Info, EventSubject::default(), text);
    }

    #[test]
    fn each_event_is_returned_once() {
        let mut log = EventLog::default();
        record(&mut log, "a");
        let (_, next) = log.events_after(0);
        assert_eq!(texts(&log, next), [""; 0]);
        record(&mut log, "b");
        assert_eq!(texts(&log, next), ["b"]);
        assert_eq!(
            texts(&log, 99),
            ["a", "b"],
            "a sequence number from before a restart must return all events"
        );
    }

    #[test]
    fn repeated_reports_add_no_duplicates() {
        let (mut here, mut there) = (EventLog::default(), EventLog::default());
        let node = NodeId([1; 32]);
        record(&mut there, "x");
        here.merge(node, 1, &there.own_events());
        here.merge(node, 1, &there.own_events());
        record(&mut there, "y");
        here.merge(node, 1, &there.own_events());
        assert_eq!(texts(&here, 0), ["x", "y"]);
        let mut restarted = EventLog::default();
        record(&mut restarted, "z");
        here.merge(node, 2, &restarted.own_events());
        assert_eq!(texts(&here, 0), ["x", "y", "z"]);
    }

    #[test]
    fn the_log_forgets_the_oldest() {
        let mut log = EventLog::default();
        (0..EVENTS_MAX + 5).for_each(|sequence| record(&mut log, &sequence.to_string()));
        assert_eq!(log.latest(usize::MAX).len(), EVENTS_MAX);
        assert_eq!(log.latest(1)[0].text, (EVENTS_MAX + 4).to_string());
        assert_eq!(log.own_events().len(), REPORTED_EVENTS_MAX);
    }
}
