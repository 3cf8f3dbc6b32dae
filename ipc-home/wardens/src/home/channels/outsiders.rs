//! Delays the last step of a fallback while an outsider, a third process that has written through `/proc/PID/fd`, still
//! has the pipe open.
//!
//! Its bytes are in the pipe already, so they must be taken out to put the older bytes of the channel ahead of them.
//! That is safe only when it can write no more. Without the wait, the scheduler would decide where the line of a plain
//! `echo` ends up.

use std::time::Duration;

use ipc_home::channels::OffloadAction;
use ipc_home::channels::protocol::{ChannelId, Descriptor};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::survey::{OffloadCandidate, Survey, identify};
use super::{ChannelEvent, OffloadedEnd, Offloads};
use crate::home::events::Event;

/// The state of the outsiders of an offloaded end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::home) enum Outsiders {
    #[default]
    Unchecked,
    Awaited,
    Closed,
    StillOpen,
}

impl Offloads {
    /// Returns whether the next action of the offloaded end has to wait. If so, [`ChannelEvent::Outsiders`] ends the wait.
    pub(super) fn awaits_outsiders(&self, channel: ChannelId, end: &mut OffloadedEnd) -> bool {
        if let (Outsiders::Unchecked, Some(OffloadAction::Restore(bytes, _)), Some(object)) =
            (end.outsiders, end.actions.front(), &end.object)
            && !bytes.is_empty()
            && object.has_foreign_bytes()
        {
            let (candidate, events) = (object.candidate.clone(), self.events.clone());
            tokio::task::spawn_local(async move {
                let outsiders = wait_until_closed(&candidate).await;
                drop(events.send(Event::DirectChannel(ChannelEvent::Outsiders(channel, outsiders))));
            });
            end.outsiders = Outsiders::Awaited;
        }
        end.outsiders == Outsiders::Awaited
    }
}

async fn wait_until_closed(candidate: &OffloadCandidate) -> Outsiders {
    let deadline = Instant::now() + WAIT_MAX;
    let mut is_last_scan = false;
    // Only a scan that finds nobody counts, because an outsider may pass its descriptor on before closing it.
    while let Some(outsiders) = find(candidate).await {
        if outsiders.is_empty() {
            return Outsiders::Closed;
        }
        let is_open = || outsiders.iter().any(|file| identify(*file) == Some(candidate.opposite));
        // The kernel reports the closing of the last writer only, and the warden is one.
        while is_open() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        if is_last_scan || is_open() {
            break;
        }
        is_last_scan = Instant::now() >= deadline;
    }
    Outsiders::StillOpen
}

/// Returns the descriptors for the other end that were opened after this end was offloaded. The scan of `/proc` takes as
/// long as other users make it, so it runs on another thread, and for one end at a time.
async fn find(candidate: &OffloadCandidate) -> Option<Vec<Descriptor>> {
    static SCAN: Mutex<()> = Mutex::const_new(());
    let _scanning = SCAN.lock().await;
    let survey = tokio::task::spawn_blocking(Survey::take).await.ok()?;
    let mut holders = survey.holders(candidate.opposite, Some(candidate.warden));
    holders.retain(|holder| !candidate.others.contains(holder));
    Some(holders)
}

/// Longest wait for outsiders; less than the two seconds after which a guest considers a fallback stalled.
const WAIT_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
