//! Sends the family home before the kernel kills it for lack of memory, in its own cgroup or on the whole node.
//!
//! A program can fill memory faster than a migration copies it, so the family is frozen until the migration takes over.
//! A family is also frozen while it must return home and has no reservation of memory there.

use std::time::{Duration, Instant};

use ipc_home::guest::GuestFamily;
use migration::arrive::cgroups::{FamilyCgroups, MemoryAlarm, MemoryPools};

use super::home_link::HomeLink;
use super::{Event, EventSender};
use crate::WardenSettings;
use crate::messages::ToHome;
use crate::readiness::{InputState, watch_readable};

/// Watches the memory that is left for a family.
pub(super) struct MemoryWatch {
    limit_bytes: u64,
    pools: MemoryPools,
    alarm: Option<MemoryAlarm>,
    state: State,
    /// Until then the family is frozen only for a migration, because home has not taken it the last time.
    next_freeze_at: Instant,
}

#[derive(Clone, Copy)]
enum State {
    /// Waits for the alarm or the agent.
    Watching,
    /// The memory must be checked at this time.
    CheckAt(Instant),
    /// Home has been asked to take the family, and must start to do so before the deadline. `bytes` is `None` if
    /// the family does not leave for lack of memory, and then waits without a deadline.
    Leaving { bytes: Option<u64>, next_request_at: Instant, deadline: Instant, has_frozen: bool },
}

impl MemoryWatch {
    /// Starts raising [`Event::MemoryAlarm`].
    pub(super) fn start(
        cgroups: &FamilyCgroups,
        settings: &WardenSettings,
        events: EventSender,
    ) -> MemoryWatch {
        let on_alarm = move |_: &_| {
            drop(events.send(Event::MemoryAlarm));
            InputState::Empty
        };
        let alarm =
            MemoryAlarm::new(cgroups).filter(|alarm| watch_readable(alarm.descriptor(), on_alarm).is_ok());
        MemoryWatch {
            limit_bytes: settings.family_memory_limit,
            pools: MemoryPools::of_guests(
                settings.node_id,
                settings.is_memory_limit_shared.then_some(settings.family_memory_limit),
            ),
            alarm,
            state: State::CheckAt(Instant::now()),
            next_freeze_at: Instant::now(),
        }
    }

    /// Makes the next [`MemoryWatch::advance`] check the memory.
    pub(super) fn request_check(&mut self) {
        if let State::Watching = self.state {
            self.state = State::CheckAt(Instant::now());
        }
    }

    /// Takes the next step for a family that runs here, and returns when another is due. `is_copying` is whether a
    /// migration is sending its memory.
    pub(super) fn advance(
        &mut self,
        guest: &mut GuestFamily,
        home: &HomeLink,
        is_copying: bool,
    ) -> Option<Instant> {
        if matches!(self.state, State::CheckAt(due) if due <= Instant::now()) {
            self.state = State::Watching;
            if guest.bodies.permissions.allows_coming_home
                && let Some(bytes) = self.used_bytes_if_short(guest)
            {
                tracing::debug!(bytes, "memory is running out; asking the home node to take the family");
                let now = Instant::now();
                self.state = State::Leaving {
                    bytes: Some(bytes),
                    next_request_at: now,
                    deadline: now + RECALL_TIMEOUT,
                    has_frozen: false,
                };
            }
        }
        if let State::Leaving { bytes, next_request_at, deadline, has_frozen } = &mut self.state {
            let now = Instant::now();
            if *next_request_at <= now {
                if let Some(bytes) = *bytes {
                    home.send(ToHome::LowOnMemory { bytes });
                }
                *next_request_at = now + REQUEST_INTERVAL;
            }
            if is_copying {
                (*deadline, self.next_freeze_at) = (now + RECALL_TIMEOUT, now);
            }
            if *deadline <= now && bytes.is_some() {
                self.next_freeze_at = now + RETRY_INTERVAL;
                self.release(guest);
            } else if self.next_freeze_at <= now
                && !guest.bodies.is_freezing()
                && !guest.bodies.must_delay_freeze()
            {
                *has_frozen = true;
                if let Err(error) = guest.bodies.freeze(false) {
                    tracing::warn!(%error, "cannot stop the family that is running out of memory");
                }
                self.clear_alarm();
            }
        }
        match self.state {
            State::Watching => None,
            State::CheckAt(due) | State::Leaving { next_request_at: due, .. } => Some(due),
        }
    }

    /// Keeps the family frozen until home starts a migration. With `is_for_memory`, that applies only
    /// while memory is short and home repeats the request.
    pub(super) fn await_recall(&mut self, guest: &mut GuestFamily, is_for_memory: bool) {
        let (was_for_memory, has_frozen) = match self.state {
            State::Leaving { bytes, has_frozen, .. } => (bytes.is_some(), has_frozen),
            State::Watching | State::CheckAt(_) => (false, false),
        };
        let bytes = match (is_for_memory, was_for_memory) {
            (false, _) => None,
            (true, false) => return,
            (true, true) => match self.used_bytes_if_short(guest) {
                None => return self.release(guest),
                bytes => bytes,
            },
        };
        let now = Instant::now();
        self.next_freeze_at = now;
        self.state = State::Leaving {
            bytes,
            next_request_at: now + REQUEST_INTERVAL,
            deadline: now + RECALL_TIMEOUT,
            has_frozen,
        };
    }

    /// Lets the family run until the next check. A migration must call this first, because it freezes in its own way.
    pub(super) fn release(&mut self, guest: &mut GuestFamily) {
        self.clear_alarm();
        if matches!(self.state, State::Leaving { has_frozen: true, .. }) && guest.bodies.is_freezing() {
            guest.thaw();
        }
        self.state = State::CheckAt(Instant::now());
    }

    fn clear_alarm(&self) {
        if let Some(Err(error)) = self.alarm.as_ref().map(MemoryAlarm::clear) {
            tracing::warn!(%error, "cannot stop throttling the family");
        }
    }

    /// Returns the family's memory if it must leave. Otherwise sets the alarm for the next check.
    fn used_bytes_if_short(&mut self, guest: &GuestFamily) -> Option<u64> {
        let used = self
            .alarm
            .as_ref()
            .and_then(MemoryAlarm::used_bytes)
            .unwrap_or_else(|| guest.bodies.resident_bytes());
        let margin = self.limit_bytes - usable_family_bytes(self.limit_bytes);
        // Pages of mapped files may use most of the margin, because the warden can drop them.
        let margin = margin - guest.pager.fetched_bytes().min(margin / 4 * 3);
        let (own_spare, node_spare) =
            (self.limit_bytes.saturating_sub(used + margin), self.pools.spare_bytes());
        let is_short = own_spare.min(node_spare) < SPARE_BYTES_MIN;
        if !is_short && let Some(alarm) = &mut self.alarm {
            // Check in steps, because other processes and the administrator also change what the node has left.
            let step = (used / 4).min(node_spare / 8).max(STEP_BYTES_MIN);
            let spare = own_spare.min(node_spare);
            // Setting an alarm takes time, so the last one is set well ahead.
            let mut levels =
                (spare < LAST_ALARM_LEAD_BYTES).then_some(spare).into_iter().chain([step.min(spare)]);
            if let Err(error) = levels.try_for_each(|more| alarm.set(used, used + more)) {
                tracing::warn!(%error, "cannot watch the family's memory");
            }
        }
        is_short.then_some(used)
    }
}

/// Returns the memory that a family with this limit can use before it is sent home.
#[must_use]
pub fn usable_family_bytes(limit_bytes: u64) -> u64 {
    limit_bytes - (limit_bytes / 16).max(MARGIN_BYTES.min(limit_bytes / 4))
}

/// The memory that a family may still fill between the alarm and its freeze, unless its limit is very small or large.
const MARGIN_BYTES: u64 = 64 << 20;
const STEP_BYTES_MIN: u64 = 32 << 20;
const LAST_ALARM_LEAD_BYTES: u64 = 1 << 30;
/// Less spare memory than this counts as none, because the kernel's counters are not exact.
const SPARE_BYTES_MIN: u64 = 1 << 20;
/// How long the family stays frozen without a migration. Home starts none if it lacks the memory too.
const RECALL_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// How long after an unanswered request the family is not frozen for another.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
