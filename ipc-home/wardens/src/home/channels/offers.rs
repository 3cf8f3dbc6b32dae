//! Takes an end from a guest's channel request to a drained object. The end is examined twice: for the offer, and again
//! once no call can change it.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use ipc_home::channels::protocol::{ChannelId, Descriptor, Partner, PartnerMessage};
use ipc_home::channels::{Channels, Offload, OffloadEvent, partner};
use machine::sockets::FdTarget;
use tokio::net::UnixStream;

use super::object::KernelObject;
use super::survey::{OffloadCandidate, Survey, identify};
use super::{ChannelEvent, OffloadedEnd};
use crate::home::HomeWarden;
use crate::home::events::Event;
use crate::home::guests::Guest;

/// A completed survey, with the requests and channels that were waiting for it when it started.
pub(in crate::home) struct SurveyResult {
    survey: Survey,
    took: Duration,
    requests: BTreeSet<Descriptor>,
    channels: Vec<ChannelId>,
}

impl HomeWarden {
    /// Returns the guest to which another end can be offloaded, if any. Confined families are excluded, because home
    /// must see all their calls.
    fn offload_target(&self) -> Option<&Guest> {
        let has_capacity = self.offloads.alarms.is_some() && self.offloads.ends.len() < Channels::MAX;
        let is_settled =
            self.current_move.is_none() && !self.offloads.is_ending && !self.placement().is_lost();
        self.current_guest().filter(|_| has_capacity && is_settled && self.accepts_recall())
    }

    pub(in crate::home) fn on_channel_request(&mut self, descriptor: Descriptor) {
        if self.offload_target().is_some()
            && self.deputy.as_ref().is_some_and(|deputy| deputy.is_alive(descriptor.pid))
        {
            self.offloads.requests.add(descriptor);
            self.survey_if_due();
        }
    }

    pub(super) fn begin_offload(&mut self, stream: UnixStream, warden: u32) -> Option<ChannelId> {
        let (guest, events) = (self.offload_target()?.number, self.events.clone());
        self.offloads.last += 1;
        let channel = self.offloads.last;
        let to_partner = partner::spawn_connection(stream, move |message| {
            drop(events.send(Event::DirectChannel(ChannelEvent::Received(channel, message))))
        });
        self.offloads.ends.insert(
            channel,
            OffloadedEnd {
                offload: Offload::default(),
                guest,
                warden,
                to_partner,
                identity: None,
                candidate: None,
                object: None,
                calls: 0,
                actions: VecDeque::new(),
                outsiders: super::Outsiders::Unchecked,
            },
        );
        Some(channel)
    }

    pub(super) fn survey_if_due(&mut self) {
        if self.offloads.is_surveying {
            return;
        }
        let (channels, events) = (std::mem::take(&mut self.offloads.to_examine), self.events.clone());
        let requests = self.offloads.requests.take(!channels.is_empty());
        if channels.is_empty() && requests.is_empty() {
            return;
        }
        self.offloads.is_surveying = true;
        tokio::task::spawn_local(async move {
            let began = Instant::now();
            let survey = tokio::task::spawn_blocking(Survey::take).await.unwrap_or_default();
            drop(events.send(Event::DirectChannel(ChannelEvent::Surveyed(Box::new(SurveyResult {
                survey,
                took: began.elapsed(),
                requests,
                channels,
            })))));
        });
    }

    pub(super) fn on_survey_done(
        &mut self,
        SurveyResult { survey, took, requests, channels }: &SurveyResult,
    ) {
        self.offloads.is_surveying = false;
        for channel in channels {
            let event = self.examine(survey, *channel);
            self.step_offload(*channel, event.unwrap_or(OffloadEvent::FallBack));
        }
        let granted = requests.iter().filter_map(|descriptor| self.grant(survey, *descriptor)).count();
        if channels.is_empty() {
            self.offloads.requests.delay_next_survey(*took, granted > 0);
        }
    }

    fn grant(&mut self, survey: &Survey, descriptor: Descriptor) -> Option<()> {
        let open = identify(descriptor).filter(|open| !self.is_offloaded(*open))?;
        // Only one of two wardens starts the offer. Relays merge offers that cross.
        let candidate = survey
            .examine(descriptor, None)
            .map(|(candidate, _)| candidate)
            .filter(|candidate| open < candidate.opposite || partner::is_relay(candidate.warden));
        let Some((stream, candidate)) = candidate.and_then(|candidate| {
            Some((partner::connect(self.settings.node_id, candidate.warden)?, candidate))
        }) else {
            self.offloads.requests.record_failure(open, survey.local_holder(descriptor));
            return None;
        };
        let channel = self.begin_offload(stream, candidate.warden)?;
        let event = self.offer_end(channel, descriptor, candidate);
        self.step_offload(channel, event.unwrap_or(OffloadEvent::FallBack));
        Some(())
    }

    fn is_offloaded(&self, open: FdTarget) -> bool {
        self.offloads
            .ends
            .values()
            .any(|end| end.candidate.as_ref().is_some_and(|candidate| candidate.open == open))
    }

    fn offer_end(
        &mut self,
        channel: ChannelId,
        descriptor: Descriptor,
        candidate: OffloadCandidate,
    ) -> Option<OffloadEvent> {
        let end = self.offloads.ends.get_mut(&channel)?;
        let guest = self.guests.get(end.guest)?;
        let sender_end = Partner {
            channel,
            key: guest.accept.key,
            ip: guest.connection.remote_address().ip().to_canonical(),
            node: guest.node.as_str().into(),
        };
        end.to_partner
            .send(PartnerMessage::Offer {
                receiver_descriptor: candidate.others[0],
                inode: candidate.opposite.inode()?,
                capacities: [candidate.end.outbound, candidate.end.inbound],
                sender_end,
            })
            .ok()?;
        end.identity = Some((descriptor, candidate.open.inode()?));
        Some(OffloadEvent::Offered(end.candidate.insert(candidate).end.clone()))
    }

    fn examine(&mut self, survey: &Survey, channel: ChannelId) -> Option<OffloadEvent> {
        let end = self.offloads.ends.get_mut(&channel)?;
        let (descriptor, inode) = end.identity?;
        let (candidate, watches) = survey
            .examine(descriptor, Some(end.warden))
            .filter(|(candidate, _)| candidate.open.inode() == Some(inode))?;
        // A process in the middle of `execve` may end up staying at home.
        if candidate.end.holders.iter().any(|(holder, _)| self.programs.contains(holder.pid)) {
            return None;
        }
        match &end.candidate {
            None => (!self.is_offloaded(candidate.open))
                .then(|| self.offer_end(channel, descriptor, candidate))?,
            Some(offered) if *offered == candidate && end.offload.wants_draining() => {
                let object = KernelObject::acquire(&candidate, channel, self.offloads.alarms.as_ref()?)?;
                let bytes = object.drain(&watches)?;
                tracing::debug!(channel, ?descriptor, "offloaded a pipe or socket end to a direct channel");
                end.object = Some(object);
                Some(OffloadEvent::Drained(bytes, watches))
            }
            Some(_) => None,
        }
    }
}
