//! The home warden's state machine for offloading one end of a pipe or socket, from the offer until the unread data is
//! back in the kernel object.

use super::protocol::{ChannelCommand, ChannelReport, Content, EndConfig, Partner, PartnerMessage, Watch};
use super::queue::{Capacity, StreamChunk};

/// An input to the offload state machine.
#[derive(Debug)]
pub enum OffloadEvent {
    /// The end can be offloaded, and an offer was sent to the other home warden.
    Offered(EndConfig),
    /// The end is unchanged since the offer, and its unread bytes and epoll watches have been removed from the kernel.
    Drained(Vec<u8>, Vec<Watch>),
    /// The end cannot be offloaded, or must not stay offloaded.
    FallBack,
    /// A report from the guest, or `None` if the guest is gone.
    Guest(Option<ChannelReport>),
    /// A message from the other home warden, or `None` if it is gone or has declined.
    Partner(Option<PartnerMessage>),
}

/// An action that the offload state machine asks the home warden to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum OffloadAction {
    /// Send this command to the guest.
    ToGuest(ChannelCommand),
    /// Send this message to the other home warden.
    ToPartner(PartnerMessage),
    /// Recheck the end, and drain it if that [is still wanted](Offload::wants_draining).
    Drain,
    /// Write these bytes and watches back to the kernel, and release the object.
    Restore(Vec<u8>, Vec<Watch>),
    /// The offload is finished, and its state can be dropped.
    Forget,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    #[default]
    Offering,
    Holding,
    Draining,
    Open,
    AwaitingGuest,
    AwaitingPartner,
    Restored,
    Finished,
}

/// Home's state for one offloaded end; see [the module documentation](super).
#[derive(Debug, Default)]
pub struct Offload {
    step: Step,
    end: Option<EndConfig>,
    /// Whether one of the guests has reported its listening UDP port.
    has_listener: bool,
    is_held: bool,
    /// The end's content: first as drained from the kernel, later as returned by the guest.
    content: Option<Content>,
    has_guest_ended: bool,
    is_falling_back: bool,
    partner: Option<Partner>,
    /// The capacities that the partner assumes this end has.
    capacities: Option<[Capacity; 2]>,
    is_partner_held: bool,
    partner_drained: Option<StreamChunk>,
    partner_remainder: Option<StreamChunk>,
    has_partner_restored: bool,
}

impl Offload {
    /// Handles one event and returns the actions to perform.
    pub fn step(&mut self, event: OffloadEvent) -> Vec<OffloadAction> {
        let mut actions = Vec::from_iter(self.apply_event(event));
        self.is_falling_back |= self.has_guest_ended || self.partner_remainder.is_some();
        self.is_falling_back |= self
            .end
            .as_ref()
            .zip(self.capacities)
            .is_some_and(|(end, assumed)| [end.inbound, end.outbound] != assumed);
        while let Some(next) = self.advance(&mut actions) {
            self.step = next;
        }
        actions
    }

    /// Returns whether the end should be drained now.
    #[must_use]
    pub fn wants_draining(&self) -> bool {
        self.step == Step::Draining && self.content.is_none()
    }

    /// Returns whether the guest has been asked to fall back but may still be serving calls.
    #[must_use]
    pub fn awaits_guest(&self) -> bool {
        self.step == Step::AwaitingGuest
    }

    /// Returns the other end, once its warden has sent an offer.
    #[must_use]
    pub fn partner(&self) -> Option<&Partner> {
        self.partner.as_ref()
    }

    fn apply_event(&mut self, event: OffloadEvent) -> Option<OffloadAction> {
        let is_offloaded = matches!(self.step, Step::Open | Step::AwaitingGuest);
        match event {
            OffloadEvent::Offered(end) => self.end = Some(end),
            OffloadEvent::Drained(bytes, watches) => {
                let inbound = StreamChunk { position: 0, bytes };
                self.content =
                    Some(Content { inbound: inbound.clone(), outbound: StreamChunk::default(), watches });
                return Some(OffloadAction::ToPartner(PartnerMessage::Drained(inbound)));
            }
            OffloadEvent::FallBack => self.is_falling_back = true,
            OffloadEvent::Guest(Some(ChannelReport::Held)) => {
                let is_new = self.step == Step::Holding && !std::mem::replace(&mut self.is_held, true);
                return is_new.then_some(OffloadAction::ToPartner(PartnerMessage::Held));
            }
            OffloadEvent::Guest(Some(ChannelReport::Listening(port))) => {
                let is_new = !std::mem::replace(&mut self.has_listener, true);
                return is_new.then_some(OffloadAction::ToPartner(PartnerMessage::Listening(port)));
            }
            OffloadEvent::Guest(Some(ChannelReport::Watches(watches))) => {
                self.content.as_mut().filter(|_| self.step == Step::AwaitingPartner)?.watches = watches;
                return Some(OffloadAction::ToGuest(ChannelCommand::WatchesAck));
            }
            OffloadEvent::Guest(last) => {
                self.has_guest_ended = true;
                match last {
                    Some(ChannelReport::Remainder { content: Some(content), .. }) if is_offloaded => {
                        self.content = Some(content)
                    }
                    // The guest is gone, so the read position is unknown and no process will read further.
                    None if is_offloaded => self.content = None,
                    _ => {}
                }
            }
            OffloadEvent::Partner(Some(PartnerMessage::Offer { sender_end, capacities, .. })) => {
                self.partner.get_or_insert(sender_end);
                self.capacities.get_or_insert(capacities);
            }
            OffloadEvent::Partner(Some(PartnerMessage::Listening(port))) => {
                let is_new = !std::mem::replace(&mut self.has_listener, true);
                return is_new.then_some(OffloadAction::ToGuest(ChannelCommand::Dial(port)));
            }
            OffloadEvent::Partner(Some(PartnerMessage::Held)) => self.is_partner_held = true,
            OffloadEvent::Partner(Some(PartnerMessage::Drained(data))) => self.partner_drained = Some(data),
            OffloadEvent::Partner(Some(PartnerMessage::Remainder(data))) => {
                self.partner_remainder = Some(data)
            }
            OffloadEvent::Partner(Some(PartnerMessage::Restored) | None) => {
                self.partner_remainder.get_or_insert_default();
                self.has_partner_restored = true;
            }
        }
        None
    }

    fn advance(&mut self, actions: &mut Vec<OffloadAction>) -> Option<Step> {
        let (action, next) = match self.step {
            Step::Offering if self.is_falling_back => (OffloadAction::Forget, Step::Finished),
            Step::Holding | Step::Draining | Step::Open if self.is_falling_back => {
                // A guest that never received the content has nothing to return, and may be unreachable, so do not wait
                // for it.
                self.has_guest_ended |= self.step != Step::Open;
                (OffloadAction::ToGuest(ChannelCommand::FallBack), Step::AwaitingGuest)
            }
            Step::Offering => (
                OffloadAction::ToGuest(ChannelCommand::Hold(self.end.clone()?, self.partner.clone()?)),
                Step::Holding,
            ),
            Step::Holding if self.is_held && self.is_partner_held => (OffloadAction::Drain, Step::Draining),
            Step::Draining => {
                let drained = self.content.clone()?;
                (
                    OffloadAction::ToGuest(ChannelCommand::Open(Content {
                        outbound: self.partner_drained.take()?,
                        ..drained
                    })),
                    Step::Open,
                )
            }
            Step::AwaitingGuest if self.has_guest_ended => {
                let written = self.content.as_mut().map(|content| std::mem::take(&mut content.outbound));
                (
                    OffloadAction::ToPartner(PartnerMessage::Remainder(written.unwrap_or_default())),
                    Step::AwaitingPartner,
                )
            }
            Step::AwaitingPartner => {
                let (written, capacity) = (self.partner_remainder.as_ref()?, self.end.as_ref()?.inbound);
                self.content.iter_mut().for_each(|content| content.inbound.extend(written, capacity));
                let Content { inbound, watches, .. } = self.content.take().unwrap_or_default();
                actions.push(OffloadAction::Restore(inbound.bytes, watches));
                (OffloadAction::ToPartner(PartnerMessage::Restored), Step::Restored)
            }
            Step::Restored if self.has_partner_restored => {
                actions.push(OffloadAction::ToGuest(ChannelCommand::FellBack));
                (OffloadAction::Forget, Step::Finished)
            }
            _ => return None,
        };
        actions.push(action);
        Some(next)
    }
}
