//! Queues the replies of guest wardens until a task takes them.

use std::collections::VecDeque;
use std::time::Duration;

use handoff::Incarnation;

use crate::failpoints;
use crate::messages::{PROGRAMS_IN_FLIGHT_MAX, ToHome};

/// The replies of guest wardens that no migration step has consumed yet, each with its sender.
#[derive(Default)]
pub(in crate::home) struct ReplyQueue(VecDeque<(Incarnation, ToHome)>);

impl ReplyQueue {
    /// Queues a reply if home may be waiting for it.
    pub(crate) fn push(&mut self, incarnation: Incarnation, reply: ToHome, is_awaited: bool) {
        let name = reply.name();
        failpoints::trigger_if_set("home", name);
        if matches!(reply, ToHome::Taken { .. }) {
            // Keep only the latest image. Each can be 64 MiB, and older ones are obsolete.
            self.0.retain(|(guest, queued)| *guest != incarnation || !matches!(queued, ToHome::Taken { .. }));
        }
        if self.0.iter().filter(|(guest, _)| *guest == incarnation).count() >= QUEUED_REPLIES_MAX {
            tracing::warn!(
                ?incarnation,
                name,
                "a guest warden sent too many unsolicited replies; dropping this one"
            );
        } else if is_awaited {
            self.0.push_back((incarnation, reply));
        }
    }

    /// Removes the first reply of this guest warden that `matcher` accepts.
    pub(crate) fn take_matching<T>(
        &mut self,
        sender: Incarnation,
        matcher: impl Fn(&ToHome) -> Option<T>,
    ) -> Option<T> {
        let mut replies = self.0.iter().enumerate().filter(|(_, (guest, _))| *guest == sender);
        let (index, found) = replies.find_map(|(index, (_, message))| Some((index, matcher(message)?)))?;
        self.0.remove(index);
        Some(found)
    }

    pub(crate) fn has_matching<T>(
        &self,
        sender: Incarnation,
        matcher: impl Fn(&ToHome) -> Option<T>,
    ) -> bool {
        self.0.iter().any(|(guest, message)| *guest == sender && matcher(message).is_some())
    }

    /// Drops this guest warden's replies to migration steps, but not those about new programs.
    pub(crate) fn drop_step_replies(&mut self, incarnation: Incarnation) {
        self.0.retain(|(guest, message)| *guest != incarnation || message.handoff_reply().is_none());
    }

    pub(super) fn drop_all_from(&mut self, incarnation: Incarnation) {
        self.0.retain(|(guest, _)| *guest != incarnation);
    }
}

/// Maximum number of queued replies per guest warden. Home waits for at most one step and the new programs in flight.
const QUEUED_REPLIES_MAX: usize = 16 + PROGRAMS_IN_FLIGHT_MAX;

/// Timeout for one step of a guest warden with a small family, while no memory is being transferred.
pub(in crate::home) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for all pre-copy rounds. The family keeps running, so this only ends transfers that would never finish.
pub(in crate::home) const PRECOPY_TIMEOUT: Duration = Duration::from_secs(30 * 60);
