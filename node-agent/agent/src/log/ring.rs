//! A bounded list of events in which no user can displace those of the others.

use std::collections::{BTreeMap, VecDeque};

use protocol::view::LoggedEvent;
use serde::{Deserialize, Serialize};

/// Events with their sequence numbers, oldest first. A full ring drops the oldest event of the source that has most.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct EventRing {
    events: VecDeque<(u64, LoggedEvent)>,
    count_by_source: BTreeMap<Source, usize>,
}

/// The origin of an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Source {
    Cluster,
    /// A process whose owner is unknown, for example because it has exited.
    Process,
    User(String),
}

impl Source {
    fn of(event: &LoggedEvent) -> Source {
        match (&event.user, &event.process) {
            (Some(user), _) => Source::User(user.clone()),
            (None, Some(_)) => Source::Process,
            (None, None) => Source::Cluster,
        }
    }

    /// Compares without copying the user's name, because a full ring is searched for each new event.
    fn has_caused(&self, event: &LoggedEvent) -> bool {
        match self {
            Source::User(user) => event.user.as_ref() == Some(user),
            _ => event.user.is_none() && *self == Source::of(event),
        }
    }
}

impl EventRing {
    pub(super) fn iter(&self) -> impl Iterator<Item = &(u64, LoggedEvent)> {
        self.events.iter()
    }

    /// Appends an event, and drops one if there are then more than `limit`.
    pub(super) fn push(&mut self, limit: usize, sequence: u64, event: LoggedEvent) {
        *self.count_by_source.entry(Source::of(&event)).or_default() += 1;
        self.events.push_back((sequence, event));
        if self.events.len() <= limit {
            return;
        }
        let most = self.count_by_source.values().max();
        let largest = self.count_by_source.iter().filter(|(_, count)| Some(*count) == most);
        let largest: Vec<&Source> = largest.map(|(source, _)| source).collect();
        let has_most =
            |(_, event): &(u64, LoggedEvent)| largest.iter().any(|source| source.has_caused(event));
        let oldest = self.events.iter().position(has_most).unwrap_or(0);
        if let Some((_, dropped)) = self.events.remove(oldest) {
            self.count_by_source.entry(Source::of(&dropped)).and_modify(|count| *count -= 1);
            self.count_by_source.retain(|_, count| *count > 0);
        }
    }
}
