//! Home's driver for [`ipc_home::channels`]: performs the actions of each offloaded end's [`Offload`] state machine.

mod kinds;
mod object;
mod offers;
mod outsiders;
mod requests;
mod scan;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Display;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use handoff::Incarnation;
use ipc_home::channels::protocol::{ChannelId, ChannelReport, EpollWatch, PartnerMessage, ProcessFd};
use ipc_home::channels::{Channels, Offload, OffloadAction, OffloadEvent, partner};
use rustix::event::{Timespec, epoll};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::object::HeldPipeOrSocket;
use self::offers::ScanResult;
use self::outsiders::OutsideWriterWait;
use self::requests::ChannelRequests;
use self::scan::OffloadCandidate;
pub(super) use self::scan::{all_descriptors, descriptors_of, fd_target, has_queued_fds};
use super::HomeWarden;
use super::error::MoveError;
use super::event_loop::EventSender;
use super::events::Event;
use super::exec::PendingExecs;
use super::guests::Guests;
use super::guests::replies::STEP_TIMEOUT;
use super::identity::WardenContext;
use crate::messages::ToGuest;
use crate::readiness::{DrainState, watch_readable};

pub(super) enum ChannelEvent {
    /// The home warden with this PID has connected, to set up a direct channel with this family.
    Connected(UnixStream, u32),
    /// A message from the warden of the channel's other end, or `None` when the connection to it closes.
    FromPartner(ChannelId, Option<PartnerMessage>),
    ScanFinished(Box<ScanResult>),
    FallbackTriggered,
    /// The wait for processes outside a direct channel that wrote to its pipe has ended: they have closed the pipe, or
    /// the wait has timed out.
    OutsideWaitEnded(ChannelId, OutsideWriterWait),
}

/// The ends of pipes and sockets that this family has offloaded to direct channels.
pub(super) struct OffloadedEnds {
    context: Rc<WardenContext>,
    events: EventSender,
    last_channel_id: ChannelId,
    ends: BTreeMap<ChannelId, OffloadedEnd>,
    requests: ChannelRequests,
    /// Direct channels whose ends must be checked for other holders in the next scan of the descriptors in `/proc`.
    awaiting_scan: Vec<ChannelId>,
    is_scanning: bool,
    /// The epoll instance that reports which channels must fall back, because a process has exited or a third one has
    /// written to the pipe. It is `None` if this warden cannot use direct channels.
    fallback_epoll: Option<OwnedFd>,
    is_shutting_down: bool,
    /// Whether both ends of each channel must be this family's, because home must see all input from others.
    is_limited_to_family: bool,
}

struct OffloadedEnd {
    state_machine: Offload,
    guest: Incarnation,
    /// PID of the home warden that manages the other end of the pipe or socket.
    partner_warden_pid: u32,
    to_partner: mpsc::UnboundedSender<PartnerMessage>,
    /// A descriptor that refers to this end of the pipe or socket, and its inode.
    descriptor: Option<(ProcessFd, u64)>,
    candidate: Option<OffloadCandidate>,
    kernel_object: Option<HeldPipeOrSocket>,
    served_calls: u64,
    /// The pending actions of this end's offload state machine. They stay queued, in order, while the fallback [waits
    /// for other writers of the pipe](outsiders).
    pending_actions: VecDeque<OffloadAction>,
    writer_wait: OutsideWriterWait,
}

impl OffloadedEnds {
    pub(super) fn new(context: Rc<WardenContext>, events: EventSender) -> OffloadedEnds {
        OffloadedEnds {
            context,
            events,
            last_channel_id: 0,
            ends: BTreeMap::new(),
            requests: ChannelRequests::default(),
            awaiting_scan: Vec::new(),
            is_scanning: false,
            fallback_epoll: None,
            is_shutting_down: false,
            is_limited_to_family: false,
        }
    }

    /// Starts accepting connections from the wardens that manage the other ends of pipes and sockets, and watching for
    /// events that force a direct channel to fall back.
    pub(super) fn listen(&mut self) -> io::Result<()> {
        let fallback_epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let (events, connection_events) = (self.events.clone(), self.events.clone());
        partner::listen(self.context.settings.node_id, move |stream, pid| {
            drop(connection_events.send(Event::DirectChannel(ChannelEvent::Connected(stream, pid))))
        })?;
        watch_readable(&fallback_epoll, move |_| {
            drop(events.send(Event::DirectChannel(ChannelEvent::FallbackTriggered)));
            DrainState::Drained
        })?;
        self.fallback_epoll = Some(fallback_epoll);
        Ok(())
    }

    /// Handles a direct channel event. `target` is the guest to which new ends may be offloaded, if any.
    pub(super) fn on_event(
        &mut self,
        event: ChannelEvent,
        target: Option<Incarnation>,
        guests: &Guests,
        programs: &PendingExecs,
    ) {
        match event {
            ChannelEvent::Connected(stream, warden) => drop(self.begin_offload(stream, warden, target)),
            ChannelEvent::FromPartner(channel, message) => {
                if let Some(PartnerMessage::Offer { receiver_descriptor, inode, .. }) = &message
                    && let Some(end @ OffloadedEnd { descriptor: None, .. }) = self.ends.get_mut(&channel)
                {
                    end.descriptor = Some((*receiver_descriptor, *inode));
                    self.awaiting_scan.push(channel);
                }
                self.step_offload(channel, OffloadEvent::FromOtherHome(message), guests);
            }
            ChannelEvent::ScanFinished(result) => self.on_scan_finished(&result, target, guests, programs),
            ChannelEvent::FallbackTriggered => drop(self.poll_fallbacks(guests)),
            ChannelEvent::OutsideWaitEnded(channel, outsiders) => {
                if let Some(end) = self.ends.remove(&channel) {
                    self.run_offload_actions(channel, OffloadedEnd { writer_wait: outsiders, ..end }, guests);
                }
            }
        }
        self.scan_if_due();
    }

    /// Handles a guest warden's report about a direct channel.
    pub(super) fn on_guest_report(
        &mut self,
        guest: Incarnation,
        channel: ChannelId,
        report: ChannelReport,
        guests: &Guests,
    ) {
        let Some(end) = self.ends.get_mut(&channel).filter(|end| end.guest == guest) else { return };
        if let ChannelReport::FallbackContent { calls, .. } = report {
            end.served_calls = calls;
        }
        self.step_offload(channel, OffloadEvent::FromGuest(Some(report)), guests);
        self.scan_if_due();
    }

    pub(super) fn on_guest_gone(&mut self, guest: Incarnation, guests: &Guests) {
        for channel in self.channels_where(|end| end.guest == guest) {
            self.step_offload(channel, OffloadEvent::FromGuest(None), guests);
        }
    }

    /// Starts the fallback of any channel that a new descriptor of the family refers to, and returns those channels.
    pub(super) fn fall_back_for_descriptor(
        &mut self,
        descriptor: ProcessFd,
        guests: &Guests,
    ) -> Vec<ChannelId> {
        let open = if self.ends.is_empty() { None } else { fd_target(descriptor) };
        let Some(open) = open else { return Vec::new() };
        let is_either_end =
            |candidate: &OffloadCandidate| [candidate.this_end, candidate.other_end].contains(&open);
        let matches_descriptor = |end: &OffloadedEnd| end.candidate.as_ref().is_some_and(is_either_end);
        self.fall_back_where(matches_descriptor, guests);
        self.channels_where(matches_descriptor)
    }

    /// Starts any fallbacks that are due, and returns the direct channels that are falling back. A thread must learn of
    /// them before its next reply, which may reveal that its peer process has died.
    pub(super) fn poll_fallbacks(&mut self, guests: &Guests) -> Vec<ChannelId> {
        let Some(fallback_epoll) = self.fallback_epoll.as_ref().filter(|_| !self.ends.is_empty()) else {
            return Vec::new();
        };
        let mut ready_events = [MaybeUninit::uninit(); Channels::CHANNELS_MAX];
        let polled = epoll::wait(fallback_epoll, &mut ready_events, Some(&Timespec::default()));
        for trigger in polled.map(|(raised, _)| raised).unwrap_or_default() {
            self.step_offload({ trigger.data }.u64(), OffloadEvent::FallBack, guests);
        }
        self.channels_where(|end| end.state_machine.awaits_guest_fallback())
    }

    /// Returns whether a channel is open, or is being opened or closed.
    pub(super) fn is_in_use(&self) -> bool {
        !self.ends.is_empty()
    }

    fn channels_where(&self, predicate: impl Fn(&OffloadedEnd) -> bool) -> Vec<ChannelId> {
        self.ends.iter().filter(|(_, end)| predicate(end)).map(|(channel, _)| *channel).collect()
    }

    /// Makes all channels fall back, without waiting for that.
    pub(super) fn start_fallbacks(&mut self, guests: &Guests) {
        self.fall_back_where(|_| true, guests);
    }

    /// Forbids or allows channels to other families, and makes those fall back that are forbidden.
    pub(super) fn limit_to_family(&mut self, is_limited: bool, guests: &Guests) {
        if !std::mem::replace(&mut self.is_limited_to_family, is_limited) && is_limited {
            self.fall_back_where(|end| end.partner_warden_pid != std::process::id(), guests);
        }
    }

    fn fall_back_where(&mut self, predicate: impl Fn(&OffloadedEnd) -> bool, guests: &Guests) {
        for channel in self.channels_where(predicate) {
            self.step_offload(channel, OffloadEvent::FallBack, guests);
        }
    }

    fn step_offload(&mut self, channel: ChannelId, event: OffloadEvent, guests: &Guests) {
        let Some(mut end) = self.ends.remove(&channel) else { return };
        end.pending_actions.extend(end.state_machine.step(event));
        self.run_offload_actions(channel, end, guests);
    }

    /// Executes the pending actions of an offloaded end, and stores the end again unless it is finished.
    fn run_offload_actions(&mut self, channel: ChannelId, mut end: OffloadedEnd, guests: &Guests) {
        while !self.awaits_outside_writers(channel, &mut end)
            && let Some(action) = end.pending_actions.pop_front()
        {
            match action {
                // If the guest warden is gone, the state machine gets a separate event for that.
                OffloadAction::ToGuest(command) => {
                    drop(guests.send(end.guest, ToGuest::DirectChannel(channel, command)))
                }
                OffloadAction::ToOtherHome(message) => drop(end.to_partner.send(message)),
                OffloadAction::DrainKernelBuffer => self.awaiting_scan.push(channel),
                OffloadAction::RestoreEnd(bytes, watches) => self.restore_unread(&mut end, bytes, &watches),
                OffloadAction::KillHolders => {
                    if let Some(object) = &end.kernel_object {
                        self.kill_for_lost_data(object, "a guest returned too much data, or left a gap");
                    }
                }
                OffloadAction::DropState => {
                    tracing::debug!(channel, end.served_calls, "a direct channel was closed");
                    if let Some(candidate) = &end.candidate {
                        self.requests.record_served_calls(candidate.this_end, end.served_calls);
                    }
                    return;
                }
            }
        }
        self.ends.insert(channel, end);
    }

    /// Writes an end's unread bytes back to its pipe or socket. If that fails, the processes that would miss them are
    /// killed.
    fn restore_unread(&self, end: &mut OffloadedEnd, bytes: Vec<u8>, watches: &[EpollWatch]) {
        let Some(object) = end.kernel_object.take() else { return };
        if let Err(error) = object.restore_unread(bytes, watches, end.writer_wait) {
            self.kill_for_lost_data(&object, error);
        }
    }

    /// Kills the processes that hold an end whose unread bytes are lost, and reports why.
    fn kill_for_lost_data(&self, object: &HeldPipeOrSocket, error: impl Display) {
        tracing::error!(%error, "cannot restore the unread data of a direct channel");
        let what = "killed, because a direct channel's unread data could not be restored at home";
        self.context.write_loss_of(&object.holders(), &format!("{what}: {error}"));
        object.kill_holders();
    }
}

impl HomeWarden {
    /// Makes all direct channels fall back before a migration, and waits until they have.
    pub(super) async fn fall_back_all(&mut self) -> Result<(), MoveError> {
        self.offloads.start_fallbacks(&self.guests);
        let all_closed = |home: &mut HomeWarden| home.offloads.ends.is_empty().then_some(());
        if self.run_until_deadline(Instant::now() + STEP_TIMEOUT, all_closed).await.is_some() {
            return Ok(());
        }
        let partner = self.offloads.ends.values().find_map(|end| end.state_machine.other_end());
        let node = partner.map(|partner| partner.node.clone()).unwrap_or_default();
        Err(MoveError::ChannelFallbackTimeout(node))
    }

    /// Makes all channels fall back before this warden exits, because data that the family wrote may still be at a
    /// guest.
    pub(super) async fn shut_down_channels(&mut self) {
        self.offloads.is_shutting_down = true;
        self.offloads.start_fallbacks(&self.guests);
        // No timeout is needed: each guest either responds or is given up when its lease expires.
        self.run_until(std::future::pending(), |home| home.offloads.ends.is_empty().then_some(())).await;
    }
}
