//! The home warden's state machine for offloading one end of a pipe or socket, from the offer until the unread data is
//! back in the kernel object.

use super::protocol::{ChannelCommand, ChannelReport, Content, EndConfig, Partner, PartnerMessage, Watch};
use super::queue::{Capacity, StreamChunk};

/// An input to the offload state machine.
#[derive(Debug)]
pub enum OffloadEvent {
    /// This end can be offloaded, and a direct channel has been proposed to the home warden of the other end.
    Offered(EndConfig),
    /// The end is unchanged since the direct channel was proposed, and these unread bytes and epoll entries have been
    /// taken out of home's kernel.
    Drained(Vec<u8>, Vec<Watch>),
    /// The end cannot be offloaded, or must not stay offloaded.
    FallBack,
    /// A report from the guest, or `None` if the guest is gone.
    Guest(Option<ChannelReport>),
    /// A message from the home warden of the other end, or `None` if it has exited or has declined the direct channel.
    Partner(Option<PartnerMessage>),
}

/// An action that the offload state machine asks the home warden to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum OffloadAction {
    /// Send this command to the guest.
    ToGuest(ChannelCommand),
    /// Send this message to the home warden of the channel's other end.
    ToPartner(PartnerMessage),
    /// Recheck the end, and take its unread bytes out of the kernel if that [is still wanted](Offload::wants_draining).
    Drain,
    /// Put these unread bytes and epoll entries back into home's kernel, and release the pipe or socket.
    Restore(Vec<u8>, Vec<Watch>),
    /// The offload is finished, and its state can be dropped.
    Forget,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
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
    phase: Phase,
    end: Option<EndConfig>,
    /// Whether one of the guests has reported its listening UDP port.
    has_listener: bool,
    /// Whether the guest has stopped forwarding calls on this end to home.
    is_held: bool,
    /// The end's buffered data and epoll entries: first as taken from home's kernel, later as returned by the guest.
    content: Option<Content>,
    has_guest_ended: bool,
    is_falling_back: bool,
    partner: Option<Partner>,
    /// The inbound and outbound buffer sizes that the other end's home warden expects this end to have. A mismatch
    /// makes the channel fall back.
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
        if let (Some(end), Some(assumed)) = (&self.end, self.capacities) {
            self.is_falling_back |= [end.inbound, end.outbound] != assumed;
        }
        while let Some(next) = self.advance_phase(&mut actions) {
            self.phase = next;
        }
        actions
    }

    /// Returns whether the end's unread bytes should now be taken out of home's kernel.
    #[must_use]
    pub fn wants_draining(&self) -> bool {
        self.phase == Phase::Draining && self.content.is_none()
    }

    /// Returns whether the guest has been asked to fall back but may still be serving calls.
    #[must_use]
    pub fn awaits_guest(&self) -> bool {
        self.phase == Phase::AwaitingGuest
    }

    /// Returns the channel's other end, once that end's home warden has proposed the direct channel.
    #[must_use]
    pub fn partner(&self) -> Option<&Partner> {
        self.partner.as_ref()
    }

    fn apply_event(&mut self, event: OffloadEvent) -> Option<OffloadAction> {
        let is_offloaded = matches!(self.phase, Phase::Open | Phase::AwaitingGuest);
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
                let is_new = self.phase == Phase::Holding && !std::mem::replace(&mut self.is_held, true);
                return is_new.then_some(OffloadAction::ToPartner(PartnerMessage::Held));
            }
            OffloadEvent::Guest(Some(ChannelReport::Listening(port))) => {
                let is_new = !std::mem::replace(&mut self.has_listener, true);
                return is_new.then_some(OffloadAction::ToPartner(PartnerMessage::Listening(port)));
            }
            OffloadEvent::Guest(Some(ChannelReport::Watches(watches))) => {
                self.content.as_mut().filter(|_| self.phase == Phase::AwaitingPartner)?.watches = watches;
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
            OffloadEvent::Partner(message) => match message.unwrap_or(PartnerMessage::Restored) {
                PartnerMessage::Offer { sender_end, capacities, .. } => {
                    self.partner.get_or_insert(sender_end);
                    self.capacities.get_or_insert(capacities);
                }
                PartnerMessage::Listening(port) => {
                    let is_new = !std::mem::replace(&mut self.has_listener, true);
                    return is_new.then_some(OffloadAction::ToGuest(ChannelCommand::Dial(port)));
                }
                PartnerMessage::Held => self.is_partner_held = true,
                PartnerMessage::Drained(data) => self.partner_drained = Some(data),
                PartnerMessage::Remainder(data) => self.partner_remainder = Some(data),
                PartnerMessage::Restored => {
                    self.partner_remainder.get_or_insert_default();
                    self.has_partner_restored = true;
                }
            },
        }
        None
    }

    fn advance_phase(&mut self, actions: &mut Vec<OffloadAction>) -> Option<Phase> {
        let (action, next) = match self.phase {
            Phase::Offering if self.is_falling_back => (OffloadAction::Forget, Phase::Finished),
            Phase::Holding | Phase::Draining | Phase::Open if self.is_falling_back => {
                // A guest that never received the content has nothing to return, and may be unreachable, so do not wait
                // for it.
                self.has_guest_ended |= self.phase != Phase::Open;
                (OffloadAction::ToGuest(ChannelCommand::FallBack), Phase::AwaitingGuest)
            }
            Phase::Offering => {
                let hold = ChannelCommand::Hold(self.end.clone()?, self.partner.clone()?);
                (OffloadAction::ToGuest(hold), Phase::Holding)
            }
            Phase::Holding if self.is_held && self.is_partner_held => (OffloadAction::Drain, Phase::Draining),
            Phase::Draining => {
                let drained = self.content.clone()?;
                let content = Content { outbound: self.partner_drained.take()?, ..drained };
                (OffloadAction::ToGuest(ChannelCommand::Open(content)), Phase::Open)
            }
            Phase::AwaitingGuest if self.has_guest_ended => {
                let written = self.content.as_mut().map(|content| std::mem::take(&mut content.outbound));
                let remainder = PartnerMessage::Remainder(written.unwrap_or_default());
                (OffloadAction::ToPartner(remainder), Phase::AwaitingPartner)
            }
            Phase::AwaitingPartner => {
                let (written, capacity) = (self.partner_remainder.as_ref()?, self.end.as_ref()?.inbound);
                self.content.iter_mut().for_each(|content| content.inbound.extend(written, capacity));
                let Content { inbound, watches, .. } = self.content.take().unwrap_or_default();
                actions.push(OffloadAction::Restore(inbound.bytes, watches));
                (OffloadAction::ToPartner(PartnerMessage::Restored), Phase::Restored)
            }
            Phase::Restored if self.has_partner_restored => {
                actions.push(OffloadAction::ToGuest(ChannelCommand::FellBack));
                (OffloadAction::Forget, Phase::Finished)
            }
            _ => return None,
        };
        actions.push(action);
        Some(next)
    }
}
