//! Offloads one end of a pipe or socket: from a guest's request for a direct channel, through the offer to the other
//! end's warden, to draining the kernel's buffer. The end is checked twice: for the offer, and again once no call can
//! change it.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use handoff::Incarnation;
use ipc_home::channels::protocol::{ChannelId, OtherEnd, PartnerMessage, ProcessFd};
use ipc_home::channels::{Channels, Offload, OffloadEvent, partner};
use machine::pid::LocalPid;
use machine::sockets::FdTarget;
use tokio::net::UnixStream;

use super::object::HeldPipeOrSocket;
use super::scan::{DescriptorScan, OffloadCandidate, fd_target};
use super::{ChannelEvent, OffloadedEnd, OffloadedEnds};
use crate::home::events::Event;
use crate::home::exec::PendingExecs;
use crate::home::guests::Guests;

/// A completed scan of the descriptors in `/proc`, with the requests and channels that were waiting for it when it
/// started.
pub(in crate::home) struct ScanResult {
    scan: DescriptorScan,
    duration: Duration,
    requests: BTreeSet<ProcessFd>,
    channels: Vec<ChannelId>,
}

impl OffloadedEnds {
    fn accepts_more_ends(&self) -> bool {
        self.fallback_epoll.is_some() && self.ends.len() < Channels::CHANNELS_MAX && !self.is_shutting_down
    }

    pub(in crate::home) fn on_request(&mut self, descriptor: ProcessFd, target: Option<Incarnation>) {
        if target.is_some() && self.accepts_more_ends() {
            self.requests.add(descriptor);
            self.scan_if_due();
        }
    }

    pub(super) fn begin_offload(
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
            writer_wait: super::OutsideWriterWait::Unchecked,
        };
        self.ends.insert(channel, end);
        Some(channel)
    }

    pub(super) fn scan_if_due(&mut self) {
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

    pub(super) fn on_scan_finished(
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
