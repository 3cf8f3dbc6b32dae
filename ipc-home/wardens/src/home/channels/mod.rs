//! Home's driver for [`ipc_home::channels`]: performs the actions of each offloaded end's [`Offload`] state machine.
//!
//! An offload leads from a guest's request, through the offer to the other end's warden, to draining the kernel's buffer.
//! The end is checked twice: for the offer, and again once no call can change it.

mod kinds;
mod object;
mod outsiders;
mod requests;
mod scan;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

use handoff::Incarnation;
use ipc_home::channels::protocol::{
    ChannelId, ChannelReport, EpollWatch, OtherEnd, PartnerMessage, ProcessFd,
};
use ipc_home::channels::{Channels, Offload, OffloadAction, OffloadEvent, partner};
use machine::pid::LocalPid;
use machine::sockets::FdTarget;
use rustix::event::{Timespec, epoll};
use tokio::net::UnixStream;
use tokio::sync::mpsc;

use self::object::HeldPipeOrSocket;
use self::outsiders::OutsideWriterWait;
use self::requests::ChannelRequests;
use self::scan::{DescriptorScan, OffloadCandidate};
pub(super) use self::scan::{all_descriptors, descriptors_of, fd_target, has_queued_fds};
use super::{Event, EventSender, Guests, MoveError, PendingExecs, WardenContext};
use crate::messages::ToGuest;
use crate::readiness::{InputState, watch_readable};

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

/// A completed scan of the descriptors in `/proc`, with the requests and channels that were waiting for it when it
/// started.
pub(super) struct ScanResult {
    scan: DescriptorScan,
    duration: Duration,
    requests: BTreeSet<ProcessFd>,
    channels: Vec<ChannelId>,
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
            InputState::Empty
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

    /// Makes all channels fall back, and accepts no new ones.
    pub(super) fn shut_down(&mut self, guests: &Guests) {
        self.is_shutting_down = true;
        self.start_fallbacks(guests);
    }

    /// Returns the error for channels that have not fallen back in time.
    pub(super) fn fallback_timeout_error(&self) -> MoveError {
        let partner = self.ends.values().find_map(|end| end.state_machine.other_end());
        MoveError::ChannelFallbackTimeout(partner.map(|partner| partner.node.clone()).unwrap_or_default())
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

    fn accepts_more_ends(&self) -> bool {
        self.fallback_epoll.is_some() && self.ends.len() < Channels::CHANNELS_MAX && !self.is_shutting_down
    }

    pub(super) fn on_request(&mut self, descriptor: ProcessFd, target: Option<Incarnation>) {
        if target.is_some() && self.accepts_more_ends() {
            self.requests.add(descriptor);
            self.scan_if_due();
        }
    }

    fn begin_offload(
        &mut self,
        stream: UnixStream,
        partner_pid: u32,
        target: Option<Incarnation>,
    ) -> Option<ChannelId> {
        let is_allowed = !self.is_limited_to_family || partner_pid == std::process::id();
        let (guest, events) =
            (target.filter(|_| is_allowed && self.accepts_more_ends())?, self.events.clone());
        self.last_channel_id += 1;
        let channel = self.last_channel_id;
        let to_partner = partner::spawn_connection(stream, move |message| {
            drop(events.send(Event::DirectChannel(ChannelEvent::FromPartner(channel, message))))
        });
        let end = OffloadedEnd {
            state_machine: Offload::default(),
            guest,
            partner_warden_pid: partner_pid,
            to_partner,
            descriptor: None,
            candidate: None,
            kernel_object: None,
            served_calls: 0,
            pending_actions: VecDeque::new(),
            writer_wait: OutsideWriterWait::Unchecked,
        };
        self.ends.insert(channel, end);
        Some(channel)
    }

    fn scan_if_due(&mut self) {
        if self.is_scanning {
            return;
        }
        let (channels, events) = (std::mem::take(&mut self.awaiting_scan), self.events.clone());
        let requests = self.requests.take_due(!channels.is_empty());
        if channels.is_empty() && requests.is_empty() {
            return;
        }
        self.is_scanning = true;
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let scan = tokio::task::spawn_blocking(DescriptorScan::read_proc).await.unwrap_or_default();
            let result = Box::new(ScanResult { scan, duration: began.elapsed(), requests, channels });
            drop(events.send(Event::DirectChannel(ChannelEvent::ScanFinished(result))));
        });
    }

    fn on_scan_finished(
        &mut self,
        ScanResult { scan, duration, requests, channels }: &ScanResult,
        target: Option<Incarnation>,
        guests: &Guests,
        programs: &PendingExecs,
    ) {
        self.is_scanning = false;
        for channel in channels {
            let event = self.offer_or_drain_end(scan, *channel, guests, programs);
            self.step_offload(*channel, event.unwrap_or(OffloadEvent::FallBack), guests);
        }
        let grant = |descriptor: &ProcessFd| self.grant_offload_request(scan, *descriptor, target, guests);
        let granted = requests.iter().filter_map(grant).count();
        if channels.is_empty() {
            self.requests.delay_next_scan(*duration, granted > 0);
        }
    }

    fn grant_offload_request(
        &mut self,
        scan: &DescriptorScan,
        descriptor: ProcessFd,
        target: Option<Incarnation>,
        guests: &Guests,
    ) -> Option<()> {
        let open = fd_target(descriptor).filter(|open| !self.is_offloaded(*open))?;
        // Only one of two wardens starts the offer. Relays merge offers that cross.
        let connected = scan.find_candidate(descriptor, None).and_then(|(candidate, _)| {
            let starts_offer = open < candidate.other_end || partner::is_relay(candidate.partner_pid);
            let partner_pid = starts_offer.then_some(candidate.partner_pid)?;
            Some((partner::connect(self.context.settings.node_id, partner_pid)?, candidate))
        });
        let Some((stream, candidate)) = connected else {
            self.requests.record_failure(open, scan.holder_at_home(descriptor));
            return None;
        };
        let channel = self.begin_offload(stream, candidate.partner_pid, target)?;
        let event = self.offer_end(channel, descriptor, candidate, guests);
        self.step_offload(channel, event.unwrap_or(OffloadEvent::FallBack), guests);
        Some(())
    }

    fn is_offloaded(&self, open: FdTarget) -> bool {
        self.ends
            .values()
            .any(|end| end.candidate.as_ref().is_some_and(|candidate| candidate.this_end == open))
    }

    fn offer_end(
        &mut self,
        channel: ChannelId,
        descriptor: ProcessFd,
        candidate: OffloadCandidate,
        guests: &Guests,
    ) -> Option<OffloadEvent> {
        let end = self.ends.get_mut(&channel)?;
        let guest = guests.get(end.guest)?;
        let sender_end = OtherEnd {
            channel,
            key: guest.key_hash,
            ip: guest.connection.remote_address().ip().to_canonical(),
            node: guest.node.as_str().into(),
        };
        let (receiver_descriptor, inode) = (candidate.opposite_holders[0], candidate.other_end.inode()?);
        let capacities = [candidate.config.outbound, candidate.config.inbound];
        let offer = PartnerMessage::Offer { receiver_descriptor, inode, capacities, sender_end };
        end.to_partner.send(offer).ok()?;
        end.descriptor = Some((descriptor, candidate.this_end.inode()?));
        Some(OffloadEvent::Offered(end.candidate.insert(candidate).config.clone()))
    }

    fn offer_or_drain_end(
        &mut self,
        scan: &DescriptorScan,
        channel: ChannelId,
        guests: &Guests,
        programs: &PendingExecs,
    ) -> Option<OffloadEvent> {
        let end = self.ends.get_mut(&channel)?;
        let (descriptor, inode) = end.descriptor?;
        let (candidate, watches) = scan
            .find_candidate(descriptor, Some(end.partner_warden_pid))
            .filter(|(candidate, _)| candidate.this_end.inode() == Some(inode))?;
        // A process in the middle of `execve` may end up staying at home.
        if candidate.holders().any(|holder| programs.contains(LocalPid::new(holder.pid))) {
            return None;
        }
        match &end.candidate {
            None => (!self.is_offloaded(candidate.this_end))
                .then(|| self.offer_end(channel, descriptor, candidate, guests))?,
            Some(offered) if *offered == candidate && end.state_machine.should_drain() => {
                let object =
                    HeldPipeOrSocket::open_both_ends(&candidate, channel, self.fallback_epoll.as_ref()?)?;
                let bytes = object.drain(&watches)?;
                tracing::debug!(channel, ?descriptor, "offloaded a pipe or socket end to a direct channel");
                end.kernel_object = Some(object);
                Some(OffloadEvent::KernelDrained(bytes, watches))
            }
            Some(_) => None,
        }
    }
}
