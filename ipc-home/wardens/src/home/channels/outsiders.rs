//! Delays the last step of a fallback while an outsider, a third process that has written through `/proc/PID/fd`, still
//! has the pipe open.
//!
//! Its bytes are in the pipe already, so they must be taken out to put the older bytes of the channel ahead of them.
//! That is safe only while it does not write. Without the wait, the scheduler would decide where the line of a plain
//! `echo` ends up.

use std::time::Duration;

use ipc_home::channels::OffloadAction;
use ipc_home::channels::protocol::{ChannelId, ProcessFd};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::scan::{DescriptorScan, OffloadCandidate, fd_target};
use super::{ChannelEvent, OffloadedEnd, OffloadedEnds};
use crate::home::events::Event;

/// The state of a fallback's wait for outside writers to close an offloaded pipe. Outside writers are processes that
/// have opened the pipe but are not part of its direct channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::home) enum OutsideWriterWait {
    #[default]
    Unchecked,
    Waiting,
    WritersClosed,
    StillOpen,
}

impl OffloadedEnds {
    /// Returns whether the fallback of a direct channel has to wait for third processes to close the pipe. If so,
    /// [`ChannelEvent::OutsideWaitEnded`] ends the wait.
    pub(super) fn awaits_outside_writers(&self, channel: ChannelId, end: &mut OffloadedEnd) -> bool {
        if let (OutsideWriterWait::Unchecked, Some(OffloadAction::RestoreEnd(bytes, _)), Some(object)) =
            (end.writer_wait, end.pending_actions.front(), &end.kernel_object)
            && !bytes.is_empty()
            && object.has_outside_writes()
        {
            let (candidate, events) = (object.candidate.clone(), self.events.clone());
            tokio::task::spawn_local(async move {
                let outsiders = wait_until_closed(&candidate).await;
                drop(events.send(Event::DirectChannel(ChannelEvent::OutsideWaitEnded(channel, outsiders))));
            });
            end.writer_wait = OutsideWriterWait::Waiting;
        }
        end.writer_wait == OutsideWriterWait::Waiting
    }
}

async fn wait_until_closed(candidate: &OffloadCandidate) -> OutsideWriterWait {
    let deadline = Instant::now() + WRITERS_WAIT_MAX;
    let mut is_last_scan = false;
    // Only a scan that finds nobody counts, because an outsider may pass its descriptor on before closing it.
    while let Some(outsiders) = find_outside_writers(candidate).await {
        if outsiders.is_empty() {
            return OutsideWriterWait::WritersClosed;
        }
        let is_open = || outsiders.iter().any(|file| fd_target(*file) == Some(candidate.other_end));
        // The kernel reports the closing of the last writer only, and the warden is one.
        while is_open() && Instant::now() < deadline {
            sleep(WRITERS_POLL_INTERVAL).await;
        }
        if is_last_scan || is_open() {
            break;
        }
        is_last_scan = Instant::now() >= deadline;
    }
    OutsideWriterWait::StillOpen
}

/// Returns the descriptors for the pipe's other end that were opened after this end was offloaded. The scan of `/proc`
/// takes as long as other users make it, so it runs on another thread, and for one end at a time.
async fn find_outside_writers(candidate: &OffloadCandidate) -> Option<Vec<ProcessFd>> {
    static PROC_SCAN_LOCK: Mutex<()> = Mutex::const_new(());
    let _scanning = PROC_SCAN_LOCK.lock().await;
    let scan = tokio::task::spawn_blocking(DescriptorScan::read_proc).await.ok()?;
    let mut holders = scan.holders(candidate.other_end, Some(candidate.partner_pid));
    holders.retain(|holder| !candidate.opposite_holders.contains(holder));
    Some(holders)
}

/// Longest wait for processes outside a direct channel to close its pipe. It is less than the two seconds after which a
/// guest considers a fallback stalled.
const WRITERS_WAIT_MAX: Duration = Duration::from_secs(1);
const WRITERS_POLL_INTERVAL: Duration = Duration::from_millis(5);
