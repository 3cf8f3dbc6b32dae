//! Home's driver for [`ipc_home::channels`]: performs the actions of each offloaded end's [`Offload`] state machine.

mod kinds;
mod object;
mod offers;
mod outsiders;
mod survey;

mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use ipc_home::channels::protocol::{ChannelId, ChannelReport, Descriptor, PartnerMessage, Watch};
use ipc_home::channels::{Channels, Offload, OffloadAction, OffloadEvent, partner};
use machine::config::LOST_FILE;
use rustix::event::{Timespec, epoll};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::object::KernelObject;
use self::offers::SurveyResult;
use self::outsiders::Outsiders;
use self::requests::ChannelRequests;
use self::survey::{OffloadCandidate, identify};
use super::HomeWarden;
use super::events::Event;
use super::peer::STEP_TIMEOUT;
use crate::common::{Readiness, watch};
use crate::messages::ToGuest;

pub(super) enum ChannelEvent {
    /// The home warden with this PID has connected.
    Connected(UnixStream, u32),
    Received(ChannelId, Option<PartnerMessage>),
    Surveyed(Box<SurveyResult>),
    Alarm,
    /// The other writers have closed the pipe, or the wait for them has timed out.
    Outsiders(ChannelId, Outsiders),
}

/// The offloaded ends of one family.
#[derive(Default)]
pub(super) struct Offloads {
    last: ChannelId,
    ends: BTreeMap<ChannelId, OffloadedEnd>,
    requests: ChannelRequests,
    /// Ends that are waiting for the next survey.
    to_examine: Vec<ChannelId>,
    is_surveying: bool,
    /// The epoll instance that collects the alarms of all objects, or `None` if this warden cannot use direct channels.
    alarms: Option<OwnedFd>,
    is_ending: bool,
}

struct OffloadedEnd {
    offload: Offload,
    /// Number of the guest warden.
    guest: u64,
    /// PID of the other end's home warden. `to_partner` sends messages to it.
    warden: u32,
    to_partner: mpsc::UnboundedSender<PartnerMessage>,
    /// A descriptor of the end, and its inode.
    identity: Option<(Descriptor, u64)>,
    candidate: Option<OffloadCandidate>,
    object: Option<KernelObject>,
    calls: u64,
    /// Pending actions. They stay queued, in order, while restoring the unread bytes [waits](outsiders).
    actions: VecDeque<OffloadAction>,
    outsiders: Outsiders,
}

impl HomeWarden {
    pub(super) fn init_channels(&mut self) -> io::Result<()> {
        let (alarms, events, connection_events) =
            (epoll::create(epoll::CreateFlags::CLOEXEC)?, self.events.clone(), self.events.clone());
        partner::listen(self.settings.node_id, move |stream, pid| {
            drop(connection_events.send(Event::DirectChannel(ChannelEvent::Connected(stream, pid))))
        })?;
        watch(&alarms, move |_| {
            drop(events.send(Event::DirectChannel(ChannelEvent::Alarm)));
            Readiness::Drained
        })?;
        self.offloads.alarms = Some(alarms);
        Ok(())
    }

    pub(super) fn on_channel_event(&mut self, event: ChannelEvent) {
        match event {
            ChannelEvent::Connected(stream, warden) => drop(self.begin_offload(stream, warden)),
            ChannelEvent::Received(channel, message) => {
                if let (
                    Some(PartnerMessage::Offer { receiver_descriptor, inode, .. }),
                    Some(end @ OffloadedEnd { identity: None, .. }),
                ) = (&message, self.offloads.ends.get_mut(&channel))
                {
                    end.identity = Some((*receiver_descriptor, *inode));
                    self.offloads.to_examine.push(channel);
                }
                self.step_offload(channel, OffloadEvent::Partner(message));
            }
            ChannelEvent::Surveyed(surveyed) => self.on_survey_done(&surveyed),
            ChannelEvent::Alarm => drop(self.channels_falling_back()),
            ChannelEvent::Outsiders(channel, outsiders) => {
                if let Some(end) = self.offloads.ends.remove(&channel) {
                    self.run_offload_actions(channel, OffloadedEnd { outsiders, ..end });
                }
            }
        }
        self.survey_if_due();
    }

    /// Handles a channel report from the guest warden with this number.
    pub(super) fn on_report(&mut self, guest: u64, channel: ChannelId, report: ChannelReport) {
        let Some(end) = self.offloads.ends.get_mut(&channel).filter(|end| end.guest == guest) else { return };
        if let ChannelReport::Remainder { calls, .. } = report {
            end.calls = calls;
        }
        self.step_offload(channel, OffloadEvent::Guest(Some(report)));
        self.survey_if_due();
    }

    pub(super) fn on_channel_guest_gone(&mut self, guest: u64) {
        self.channels_where(|end| end.guest == guest)
            .into_iter()
            .for_each(|channel| self.step_offload(channel, OffloadEvent::Guest(None)));
    }

    /// Starts the fallback of any channel that a new descriptor of the family refers to, and returns those channels.
    pub(super) fn fall_back_for_descriptor(&mut self, descriptor: Descriptor) -> Vec<ChannelId> {
        let open = if self.offloads.ends.is_empty() { None } else { identify(descriptor) };
        let matches_descriptor = |end: &OffloadedEnd| {
            end.candidate
                .as_ref()
                .is_some_and(|candidate| [candidate.open, candidate.opposite].map(Some).contains(&open))
        };
        self.fall_back_where(matches_descriptor);
        self.channels_where(matches_descriptor)
    }

    /// Processes pending alarms and returns the channels that are falling back. A thread must learn of them before its
    /// next reply, which may reveal that its peer process has died.
    pub(super) fn channels_falling_back(&mut self) -> Vec<ChannelId> {
        let Some(alarms) = self.offloads.alarms.as_ref().filter(|_| !self.offloads.ends.is_empty()) else {
            return Vec::new();
        };
        let mut ready_events = [MaybeUninit::uninit(); Channels::MAX];
        for alarm in epoll::wait(alarms, &mut ready_events, Some(&Timespec::default()))
            .map(|(raised, _)| raised)
            .unwrap_or_default()
        {
            self.step_offload({ alarm.data }.u64(), OffloadEvent::FallBack);
        }
        self.channels_where(|end| end.offload.awaits_guest())
    }

    /// Makes all channels fall back before a migration, and waits until they have.
    pub(super) async fn fall_back_all(&mut self) -> Result<(), String> {
        self.fall_back_where(|_| true);
        if let Ok(Some(())) = self
            .run_until_deadline(Instant::now() + STEP_TIMEOUT, |home| {
                home.offloads.ends.is_empty().then_some(())
            })
            .await
        {
            return Ok(());
        }
        let node = self
            .offloads
            .ends
            .values()
            .find_map(|end| end.offload.partner())
            .map(|partner| partner.node.clone());
        let node = node.unwrap_or_default();
        Err(format!(
            "data in transit between it and a program at {node} could not be returned to the home \
             node; try again when both nodes respond"
        ))
    }

    /// Makes all channels fall back before this warden exits, because data that the family wrote may still be at a
    /// guest.
    pub(super) async fn shut_down_channels(&mut self) {
        self.offloads.is_ending = true;
        self.fall_back_where(|_| true);
        // No timeout is needed: each guest either responds or is given up when its lease expires.
        let _ =
            self.run_until(std::future::pending(), |home| home.offloads.ends.is_empty().then_some(())).await;
    }

    fn channels_where(&self, predicate: impl Fn(&OffloadedEnd) -> bool) -> Vec<ChannelId> {
        self.offloads.ends.iter().filter(|(_, end)| predicate(end)).map(|(channel, _)| *channel).collect()
    }

    fn fall_back_where(&mut self, predicate: impl Fn(&OffloadedEnd) -> bool) {
        self.channels_where(predicate)
            .into_iter()
            .for_each(|channel| self.step_offload(channel, OffloadEvent::FallBack));
    }

    fn step_offload(&mut self, channel: ChannelId, event: OffloadEvent) {
        let Some(mut end) = self.offloads.ends.remove(&channel) else { return };
        end.actions.extend(end.offload.step(event));
        self.run_offload_actions(channel, end);
    }

    /// Executes the pending actions of an offloaded end, and stores the end again unless it is finished.
    fn run_offload_actions(&mut self, channel: ChannelId, mut end: OffloadedEnd) {
        while !self.awaits_outsiders(channel, &mut end)
            && let Some(action) = end.actions.pop_front()
        {
            match action {
                // If the guest warden is gone, the state machine gets a separate event for that.
                OffloadAction::ToGuest(command) => {
                    drop(self.guests.send(end.guest, ToGuest::DirectChannel(channel, command)))
                }
                OffloadAction::ToPartner(message) => drop(end.to_partner.send(message)),
                OffloadAction::Drain => self.offloads.to_examine.push(channel),
                OffloadAction::Restore(bytes, watches) => {
                    self.restore_object(end.object.take(), bytes, &watches, end.outsiders)
                }
                OffloadAction::Forget => {
                    tracing::debug!(channel, end.calls, "a direct channel was closed");
                    return end.candidate.into_iter().for_each(|candidate| {
                        self.offloads.requests.record_usage(candidate.open, end.calls)
                    });
                }
            }
        }
        self.offloads.ends.insert(channel, end);
    }

    fn restore_object(
        &self,
        object: Option<KernelObject>,
        bytes: Vec<u8>,
        watches: &[Watch],
        outsiders: Outsiders,
    ) {
        if let Some(object) = object
            && let Err(error) = object.restore(bytes, watches, outsiders)
        {
            tracing::error!(%error, "cannot restore the unread data of a direct channel");
            self.write_report(
                LOST_FILE,
                &format!(
                    "killed, because unread data could not be written back to a pipe or socket: {error}"
                ),
            );
            object.kill_holders();
        }
    }
}
