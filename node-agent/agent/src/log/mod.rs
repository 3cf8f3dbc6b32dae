//! The agent's log of recent events on this node and on others. It is saved once a second, so it survives restarts.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cluster::State;
use itertools::Itertools;
use machine::accounts::user_name;
use machine::clock::unix_ms;
use machine::reason::{Reason, ReasonCode};
use protocol::view::{EventKind, EventLevel, LoggedEvent, ProcessRef};
use serde::{Deserialize, Serialize};
use transport::NodeId;
use transport::text::Text;

use crate::access::Caller;
use crate::access::private::{Owner, Private};
use crate::bounds::{REPORTED_EVENTS_MAX, truncate_event};
use crate::saved::SavedFile;
use job_ends::JobEndWatcher;
use ring::EventRing;

mod job_ends;
mod ring;

/// The cluster's most recent events, as `homing events` shows them, each with the sequence number that this agent gave
/// it.
#[derive(Debug)]
pub(super) struct EventLog {
    history: History,
    file: SavedFile,
    node_name: String,
    own_events: EventRing,
    /// The private reasons of this node's events, by sequence number. They are neither saved nor sent to other nodes.
    reasons: BTreeMap<u64, Private<Reason>>,
    last_own_sequence: u64,
    /// Index of the Raft log entry up to which the ends of jobs have been logged.
    checked_index: u64,
}

/// The part of the log that is saved. It is written as a whole, so that no event is logged twice after a crash.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct History {
    /// The node that has saved it. A machine that joins another cluster gets a new ID.
    node: Option<NodeId>,
    events: EventRing,
    last_sequence: u64,
    /// For each node: its incarnation, and the sequence number of the last event merged from it.
    last_merged_by_node: BTreeMap<NodeId, (u64, u64)>,
    job_ends: JobEndWatcher,
}

impl EventLog {
    /// Opens the log that earlier agents of this node have saved in `path`.
    pub(super) fn open(path: PathBuf, node: NodeId, node_name: String) -> EventLog {
        let (file, saved) = SavedFile::open::<History>(path);
        let saved = saved.filter(|history| history.node == Some(node));
        let history = saved.unwrap_or_else(|| History { node: Some(node), ..History::default() });
        EventLog {
            history,
            file,
            node_name,
            own_events: EventRing::default(),
            reasons: BTreeMap::new(),
            last_own_sequence: 0,
            checked_index: 0,
        }
    }

    /// Starts saving the log, if it has changed.
    pub(super) fn save(&mut self) {
        self.file.save_if_changed(&self.history);
    }

    /// Saves the log before the agent exits.
    pub(super) async fn flush(&mut self) {
        self.file.flush(&self.history).await;
    }

    /// Records an event that happened on this node.
    pub(super) fn record(
        &mut self,
        at_unix_ms: u64,
        level: EventLevel,
        subject: EventSubject,
        text: impl Into<Text>,
    ) {
        let EventSubject { process, node, user, kind, reason_code, reason } = subject;
        let text = String::from(text.into());
        let event =
            truncate_event(LoggedEvent { at_unix_ms, level, process, node, text, kind, user, reason_code });
        tracing::info!(target: "event", "{}", with_reason(&event, reason.as_ref(), Caller::ROOT).text);
        self.last_own_sequence += 1;
        self.own_events.push(REPORTED_EVENTS_MAX, self.last_own_sequence, event.clone());
        self.append(event);
        if let Some(reason) = reason {
            let oldest_first = self.history.events.iter().map(|(sequence, _)| *sequence);
            self.reasons = oldest_first.filter_map(|sequence| self.reasons.remove_entry(&sequence)).collect();
            self.reasons.insert(self.history.last_sequence, reason);
        }
    }

    /// Records notices about this node.
    pub(super) fn record_notices(&mut self, notices: impl IntoIterator<Item = Notice>) {
        for (level, text) in notices {
            self.record(unix_ms(), level, EventSubject::node(&self.node_name), text);
        }
    }

    /// Records the ends of the jobs that have finished since the last call.
    pub(super) fn record_job_ends(&mut self, state: &State) {
        if std::mem::replace(&mut self.checked_index, state.applied()) != state.applied() {
            for event in self.history.job_ends.take_events(&state.queue) {
                self.append(truncate_event(event));
            }
        }
    }

    /// Merges another node's latest events, skipping those already merged.
    pub(super) fn merge(&mut self, from: NodeId, incarnation: u64, events: &[(u64, LoggedEvent)]) {
        let (known_incarnation, last) =
            self.history.last_merged_by_node.get(&from).copied().unwrap_or_default();
        let last = if incarnation == known_incarnation { last } else { 0 };
        for (_, event) in events.iter().filter(|(sequence, _)| *sequence > last).take(REPORTED_EVENTS_MAX) {
            self.append(truncate_event(event.clone()));
        }
        let newest = events.last().map_or(last, |(sequence, _)| (*sequence).max(last));
        self.history.last_merged_by_node.insert(from, (incarnation, newest));
    }

    /// Returns this node's latest events, for its report.
    #[must_use]
    pub(super) fn own_events(&self) -> Vec<(u64, LoggedEvent)> {
        self.own_events.iter().cloned().collect()
    }

    /// Returns the events after sequence number `after` in the order of their times, and the number to pass in the next
    /// call. The oldest are left out if they would not fit in one message.
    #[must_use]
    pub(super) fn events_after(&self, after: u64, caller: Caller) -> (Vec<LoggedEvent>, u64) {
        // A number from before a crash of the agent can be ahead of the log; return all events then.
        let after = if after > self.history.last_sequence { 0 } else { after };
        let mut bytes = 0;
        let fitting = self.newest_first(after, caller).take_while(|event| {
            // The kind can repeat most of the text.
            bytes += EVENT_OVERHEAD_BYTES + 2 * event.text.len();
            bytes <= REPLY_BYTES_MAX
        });
        (reversed(fitting), self.history.last_sequence)
    }

    #[must_use]
    pub(super) fn latest(&self, count: usize, caller: Caller) -> Vec<LoggedEvent> {
        reversed(self.newest_first(0, caller).take(count))
    }

    fn newest_first(&self, after: u64, caller: Caller) -> impl Iterator<Item = LoggedEvent> {
        let events = self.history.events.iter().filter(|(sequence, _)| *sequence > after);
        let oldest_first = events.sorted_by_key(|(_, event)| event.at_unix_ms);
        oldest_first
            .rev()
            .map(move |(sequence, event)| with_reason(event, self.reasons.get(sequence), caller))
    }

    fn append(&mut self, event: LoggedEvent) {
        self.history.last_sequence += 1;
        self.history.events.push(EVENTS_MAX, self.history.last_sequence, event);
        self.file.mark_changed();
    }
}

fn reversed(events: impl Iterator<Item = LoggedEvent>) -> Vec<LoggedEvent> {
    let mut events: Vec<LoggedEvent> = events.collect();
    events.reverse();
    events
}

/// Returns an event as the caller may see it.
fn with_reason(event: &LoggedEvent, reason: Option<&Private<Reason>>, caller: Caller) -> LoggedEvent {
    match reason.and_then(|reason| reason.reveal(caller)) {
        Some(reason) => {
            let text = format!("{}: {reason}", event.text);
            truncate_event(LoggedEvent { text, reason_code: Some(reason.code), ..event.clone() })
        }
        None => event.clone(),
    }
}

/// Severity and text of an entry for the event log that concerns this node.
pub(super) type Notice = (EventLevel, String);

/// An event that a component returns to be logged.
pub(super) type LogEntry = (EventLevel, EventSubject, String);

/// The process or node that an event concerns, and what has happened to it.
#[derive(Clone, Debug, Default)]
pub(super) struct EventSubject {
    pub(super) process: Option<ProcessRef>,
    pub(super) node: Option<String>,
    pub(super) user: Option<String>,
    /// The code of a reason that the event's text shows to everyone.
    pub(super) reason_code: Option<ReasonCode>,
    kind: EventKind,
    reason: Option<Private<Reason>>,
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

    /// Adds a reason that follows the event's text for user `uid` and root on this node, since it can name files.
    #[must_use]
    pub(super) fn with_private_reason(self, uid: u32, reason: Reason) -> EventSubject {
        let reason = reason.map(|text| Text::from(text).into());
        EventSubject { reason: Some(Private::new(Owner::Local(uid), reason)), ..self }
    }

    /// Names the user of a process, which cannot be looked up once it has exited.
    #[must_use]
    pub(super) fn with_user(self, uid: Option<u32>) -> EventSubject {
        EventSubject { user: uid.map(user_name), ..self }
    }
}

/// Maximum number of events that an agent keeps.
const EVENTS_MAX: usize = 1000;

/// Maximum size of the events in one reply, which leaves a margin below the size limit of a message.
const REPLY_BYTES_MAX: usize = 900 << 10;

/// Upper estimate of an event's encoded size without its text.
const EVENT_OVERHEAD_BYTES: usize = 500;

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_log() -> EventLog {
        EventLog::open(tempfile::tempdir().unwrap().path().join("events"), NodeId([7; 32]), "n1".into())
    }

    fn texts(log: &EventLog, after: u64) -> Vec<String> {
        log.events_after(after, Caller::ROOT).0.into_iter().map(|event| event.text).collect()
    }

    fn record(log: &mut EventLog, text: &str) {
        log.record(0, EventLevel::Info, EventSubject::default(), text);
    }

    #[test]
    fn each_event_is_returned_once() {
        let mut log = empty_log();
        record(&mut log, "a");
        let (_, next) = log.events_after(0, Caller::ROOT);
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
    fn a_reason_is_shown_only_to_its_owner_and_is_not_reported() {
        let mut log = empty_log();
        for reason in ["first", "second"] {
            log.record(
                0,
                EventLevel::Info,
                EventSubject::default().with_private_reason(1501, ReasonCode::Mapping.because(reason)),
                "no",
            );
        }
        let texts = |uid| log.latest(2, Caller { uid, ..Caller::ROOT }).into_iter().map(|event| event.text);
        assert!(texts(1501).eq(["no: first", "no: second"]) && texts(1502).eq(["no", "no"]));
        assert_eq!(log.own_events()[0].1.text, "no");
        let code = |uid| log.latest(1, Caller { uid, ..Caller::ROOT })[0].reason_code;
        assert_eq!(
            [code(1501), code(1502), log.own_events()[0].1.reason_code],
            [Some(ReasonCode::Mapping), None, None]
        );
    }

    #[test]
    fn repeated_reports_add_no_duplicates() {
        let (mut here, mut there) = (empty_log(), empty_log());
        let node = NodeId([1; 32]);
        record(&mut there, "x");
        here.merge(node, 1, &there.own_events());
        here.merge(node, 1, &there.own_events());
        record(&mut there, "y");
        here.merge(node, 1, &there.own_events());
        assert_eq!(texts(&here, 0), ["x", "y"]);
        let mut restarted = empty_log();
        record(&mut restarted, "z");
        here.merge(node, 2, &restarted.own_events());
        assert_eq!(texts(&here, 0), ["x", "y", "z"]);
    }

    #[test]
    fn the_log_forgets_the_oldest() {
        let mut log = empty_log();
        (0..EVENTS_MAX + 5).for_each(|sequence| record(&mut log, &sequence.to_string()));
        assert_eq!(log.latest(usize::MAX, Caller::ROOT).len(), EVENTS_MAX);
        assert_eq!(log.latest(1, Caller::ROOT)[0].text, (EVENTS_MAX + 4).to_string());
        assert_eq!(log.own_events().len(), REPORTED_EVENTS_MAX);
    }

    #[test]
    fn one_user_cannot_displace_the_events_of_others() {
        let mut log = empty_log();
        let of_user = |name: &str| EventSubject { user: Some(name.into()), ..EventSubject::default() };
        record(&mut log, "cluster");
        log.record(0, EventLevel::Info, of_user("ana"), "ana");
        (0..2 * EVENTS_MAX).for_each(|_| log.record(0, EventLevel::Info, of_user("eve"), "eve"));
        assert_eq!(texts(&log, 0)[..3], ["cluster", "ana", "eve"]);
        assert_eq!(log.own_events()[1].1.text, "ana");
    }

    #[tokio::test]
    async fn events_are_ordered_by_time_and_survive_a_restart_without_duplicates() {
        let dir = tempfile::tempdir().unwrap();
        let open = |byte| EventLog::open(dir.path().join("events"), NodeId([byte; 32]), "n1".into());
        let (mut here, mut there, peer) = (open(1), empty_log(), NodeId([2; 32]));
        let joined = EventSubject::node("n2").with_kind(EventKind::NodeJoined);
        here.record(20, EventLevel::Info, joined, "later");
        there.record(10, EventLevel::Info, EventSubject::default(), "earlier");
        here.merge(peer, 1, &there.own_events());
        here.flush().await;
        let mut restarted = open(1);
        restarted.merge(peer, 1, &there.own_events());
        assert_eq!(texts(&restarted, 0), ["earlier", "later"]);
        assert_eq!(restarted.events_after(0, Caller::ROOT), here.events_after(0, Caller::ROOT));
        assert!(open(3).latest(1, Caller::ROOT).is_empty(), "the log of a former cluster must be ignored");
    }
}
