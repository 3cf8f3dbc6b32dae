//! Delays the last step of a fallback while an outsider, a third process that has written through `/proc/PID/fd`, still
//! has the pipe open.
//!
//! Its bytes are in the pipe already, so they must be taken out to put the older bytes of the channel ahead of them. That is safe only
//! when it can write no more. Without the wait, the scheduler would decide where the line of a plain `echo` ends up.

use std::time::Duration;

use ipc_home::channels::OffloadAction;
use ipc_home::channels::protocol::ChannelId;
use tokio::time::{Instant, sleep};

use super::survey::identify;
use super::{ChannelEvent, OffloadedEnd};
use crate::home::HomeWarden;
use crate::home::events::Event;

impl HomeWarden {
    /// Returns whether the next action of the offloaded end has to wait. If so, [`ChannelEvent::OutsidersChanged`]
    /// signals when to check again.
    pub(super) fn awaits_outsiders(&self, channel: ChannelId, end: &mut OffloadedEnd) -> bool {
        if end.is_waiting {
            return true;
        }
        let (Some(OffloadAction::Restore(bytes, _)), Some(object)) = (end.actions.front(), &end.object)
        else {
            return false;
        };
        let deadline = *end.restore_deadline.get_or_insert_with(|| Instant::now() + WAIT_MAX);
        if bytes.is_empty() || Instant::now() >= deadline || !object.has_foreign_bytes() {
            return false;
        }
        let outsiders: Vec<_> = object.outsiders().into_iter().map(|file| (file, identify(file))).collect();
        if outsiders.is_empty() {
            return false;
        }
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            // The kernel reports the closing of the last writer only, and the warden is one.
            while Instant::now() < deadline
                && outsiders.iter().any(|(file, open)| open.is_some() && identify(*file) == *open)
            {
                sleep(POLL_INTERVAL).await;
            }
            drop(events.send(Event::DirectChannel(ChannelEvent::OutsidersChanged(channel))));
        });
        end.is_waiting = true;
        true
    }
}

/// Longest wait for outsiders; less than the two seconds after which a guest considers a fallback stalled.
const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
