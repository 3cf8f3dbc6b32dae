//! Takes an end from a guest's channel request to a drained object. The end is examined twice: for the offer, and again
//! once no call can change it.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use handoff::Incarnation;
use ipc_home::channels::protocol::{ChannelId, Descriptor, Partner, PartnerMessage};
use ipc_home::channels::{Channels, Offload, OffloadEvent, partner};
use machine::pid::LocalPid;
use machine::sockets::FdTarget;
use tokio::net::UnixStream;

use super::object::KernelObject;
use super::survey::{OffloadCandidate, Survey, identify};
use super::{ChannelEvent, OffloadedEnd, Offloads};
use crate::home::events::Event;
use crate::home::guests::Guests;
use crate::home::program::PendingPrograms;

/// A completed survey, with the requests and channels that were waiting for it when it started.
pub(in crate::home) struct SurveyResult {
    survey: Survey,
    took: Duration,
    requests: BTreeSet<Descriptor>,
    channels: Vec<ChannelId>,
}

impl Offloads {
    fn accepts_more_ends(&self) -> bool {
        self.alarms.is_some() && self.ends.len() < Channels::MAX && !self.is_ending
    }

    pub(in crate::home) fn on_request(&mut self, descriptor: Descriptor, target: Option<Incarnation>) {
        if target.is_some() && self.accepts_more_ends() {
            self.requests.add(descriptor);
            self.survey_if_due();
        }
    }

    pub(super) fn begin_offload(
        &mut self,
        stream: UnixStream,
        warden: u32,
        target: Option<Incarnation>,
    ) -> Option<ChannelId> {
        let (guest, events) = (target.filter(|_| self.accepts_more_ends())?, self.events.clone());
        self.last_id += 1;
        let channel = self.last_id;
        let to_partner = partner::spawn_connection(stream, move |message| {
            drop(events.send(Event::DirectChannel(ChannelEvent::Received(channel, message))))
        });
        let end = OffloadedEnd {
            offload: Offload::default(),
            guest,
            warden,
            to_partner,
            descriptor: None,
            candidate: None,
            object: None,
            calls: 0,
            actions: VecDeque::new(),
            outsiders: super::Outsiders::Unchecked,
        };
        self.ends.insert(channel, end);
        Some(channel)
    }

    pub(super) fn survey_if_due(&mut self) {
        if self.is_surveying {
            return;
        }
        let (channels, events) = (std::mem::take(&mut self.to_examine), self.events.clone());
        let requests = self.requests.take(!channels.is_empty());
        if channels.is_empty() && requests.is_empty() {
            return;
        }
        self.is_surveying = true;
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let survey = tokio::task::spawn_blocking(Survey::take).await.unwrap_or_default();
            let result = Box::new(SurveyResult { survey, took: began.elapsed(), requests, channels });
            drop(events.send(Event::DirectChannel(ChannelEvent::Surveyed(result))));
        });
    }

    pub(super) fn on_survey_done(
        &mut self,
        SurveyResult { survey, took, requests, channels }: &SurveyResult,
        target: Option<Incarnation>,
        guests: &Guests,
        programs: &PendingPrograms,
    ) {
        self.is_surveying = false;
        for channel in channels {
            let event = self.examine(survey, *channel, guests, programs);
            self.step_offload(*channel, event.unwrap_or(OffloadEvent::FallBack), guests);
        }
        let granted =
            requests.iter().filter_map(|descriptor| self.grant(survey, *descriptor, target, guests)).count();
        if channels.is_empty() {
            self.requests.delay_next_survey(*took, granted > 0);
        }
    }

    fn grant(
        &mut self,
        survey: &Survey,
        descriptor: Descriptor,
        target: Option<Incarnation>,
        guests: &Guests,
    ) -> Option<()> {
        let open = identify(descriptor).filter(|open| !self.is_offloaded(*open))?;
        // Only one of two wardens starts the offer. Relays merge offers that cross.
        let connected = survey.examine(descriptor, None).and_then(|(candidate, _)| {
            let starts_offer = open < candidate.opposite || partner::is_relay(candidate.warden);
            let warden = starts_offer.then_some(candidate.warden)?;
            Some((partner::connect(self.identity.settings.node_id, warden)?, candidate))
        });
        let Some((stream, candidate)) = connected else {
            self.requests.record_failure(open, survey.local_holder(descriptor));
            return None;
        };
        let channel = self.begin_offload(stream, candidate.warden, target)?;
        let event = self.offer_end(channel, descriptor, candidate, guests);
        self.step_offload(channel, event.unwrap_or(OffloadEvent::FallBack), guests);
        Some(())
    }

    fn is_offloaded(&self, open: FdTarget) -> bool {
        self.ends.values().any(|end| end.candidate.as_ref().is_some_and(|candidate| candidate.open == open))
    }

    fn offer_end(
        &mut self,
        channel: ChannelId,
        descriptor: Descriptor,
        candidate: OffloadCandidate,
        guests: &Guests,
    ) -> Option<OffloadEvent> {
        let end = self.ends.get_mut(&channel)?;
        let guest = guests.get(end.guest)?;
        let sender_end = Partner {
            channel,
            key: guest.key,
            ip: guest.connection.remote_address().ip().to_canonical(),
            node: guest.node.as_str().into(),
        };
        let (receiver_descriptor, inode) = (candidate.others[0], candidate.opposite.inode()?);
        let capacities = [candidate.end.outbound, candidate.end.inbound];
        end.to_partner
            .send(PartnerMessage::Offer { receiver_descriptor, inode, capacities, sender_end })
            .ok()?;
        end.descriptor = Some((descriptor, candidate.open.inode()?));
        Some(OffloadEvent::Offered(end.candidate.insert(candidate).end.clone()))
    }

    fn examine(
        &mut self,
        survey: &Survey,
        channel: ChannelId,
        guests: &Guests,
        programs: &PendingPrograms,
    ) -> Option<OffloadEvent> {
        let end = self.ends.get_mut(&channel)?;
        let (descriptor, inode) = end.descriptor?;
        let (candidate, watches) = survey
            .examine(descriptor, Some(end.warden))
            .filter(|(candidate, _)| candidate.open.inode() == Some(inode))?;
        // A process in the middle of `execve` may end up staying at home.
        if candidate.holders().any(|holder| programs.contains(LocalPid::new(holder.pid))) {
            return None;
        }
        match &end.candidate {
            None => (!self.is_offloaded(candidate.open))
                .then(|| self.offer_end(channel, descriptor, candidate, guests))?,
            Some(offered) if *offered == candidate && end.offload.wants_draining() => {
                let object = KernelObject::acquire(&candidate, channel, self.alarms.as_ref()?)?;
                let bytes = object.drain(&watches)?;
                tracing::debug!(channel, ?descriptor, "offloaded a pipe or socket end to a direct channel");
                end.object = Some(object);
                Some(OffloadEvent::Drained(bytes, watches))
            }
            Some(_) => None,
        }
    }
}
