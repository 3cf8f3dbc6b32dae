//! The home warden's state machine for offloading one end of a pipe or socket, from the offer until the unread data is
//! back in the kernel object.

use super::protocol::{
    ChannelCommand, ChannelReport, EndConfig, EndContent, EpollWatch, OtherEnd, PartnerMessage,
};
use super::queue::{Capacity, StreamChunk};

/// An input to the offload state machine.
#[derive(Debug)]
pub enum OffloadEvent {
    /// This end can be offloaded, and a direct channel has been proposed to the home warden of the other end.
    Offered(EndConfig),
    /// The end is unchanged since the direct channel was proposed, and these unread bytes and epoll entries have been
    /// taken out of home's kernel.
    KernelDrained(Vec<u8>, Vec<EpollWatch>),
    /// The end cannot be offloaded, or must not stay offloaded.
    FallBack,
    /// A report from the guest, or `None` if the guest is gone.
    FromGuest(Option<ChannelReport>),
    /// A message from the home warden of the other end, or `None` if it has exited or has declined the direct channel.
    FromOtherHome(Option<PartnerMessage>),
}

/// An action that the offload state machine asks the home warden to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum OffloadAction {
    /// Send this command to the guest.
    ToGuest(ChannelCommand),
    /// Send this message to the home warden of the channel's other end.
    ToOtherHome(PartnerMessage),
    /// Recheck the end, and take its unread bytes out of the kernel if that [is still wanted](Offload::should_drain).
    DrainKernelBuffer,
    /// Put these unread bytes and epoll entries back into home's kernel, and release the pipe or socket.
    RestoreEnd(Vec<u8>, Vec<EpollWatch>),
    /// A guest has returned more unread bytes than the end can hold, or has left a gap, so bytes are lost. Kill the
    /// processes that would miss them.
    KillHolders,
    /// The offload is finished, and its state can be dropped.
    DropState,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Offering,
    StoppingCalls,
    Draining,
    Open,
    AwaitingGuestFallback,
    AwaitingPartner,
    RestoredToKernel,
    Finished,
}

/// Home's state for one offloaded end; see [the module documentation](super).
#[derive(Debug, Default)]
pub struct Offload {
    phase: Phase,
    end: Option<EndConfig>,
    /// Whether one of the guests has reported its listening UDP port.
    is_guest_listening: bool,
    /// Whether the guest has stopped forwarding calls on this end to home.
    are_calls_held: bool,
    /// The end's buffered data and epoll entries: first as taken from home's kernel, later as returned by the guest.
    content: Option<EndContent>,
    has_guest_finished: bool,
    is_falling_back: bool,
    other_end: Option<OtherEnd>,
    /// The inbound and outbound buffer sizes that the other end's home warden expects this end to have. A mismatch
    /// makes the channel fall back.
    expected_capacities: Option<[Capacity; 2]>,
    is_partner_paused: bool,
    partner_drained_data: Option<StreamChunk>,
    partner_final_data: Option<StreamChunk>,
    is_other_end_restored: bool,
}

impl Offload {
    /// Handles one event and returns the actions to perform.
    pub fn step(&mut self, event: OffloadEvent) -> Vec<OffloadAction> {
        let mut actions = Vec::from_iter(self.apply_event(event));
        self.is_falling_back |= self.has_guest_finished || self.partner_final_data.is_some();
        if let (Some(end), Some(assumed)) = (&self.end, self.expected_capacities) {
            self.is_falling_back |= [end.inbound, end.outbound] != assumed;
        }
        while let Some(next) = self.advance_phase(&mut actions) {
            self.phase = next;
        }
        actions
    }

    /// Returns whether the end's unread bytes should now be taken out of home's kernel.
    #[must_use]
    pub fn should_drain(&self) -> bool {
        self.phase == Phase::Draining && self.content.is_none()
    }

    /// Returns whether the guest has been asked to fall back but may still be serving calls.
    #[must_use]
    pub fn awaits_guest_fallback(&self) -> bool {
        self.phase == Phase::AwaitingGuestFallback
    }

    /// Returns the channel's other end, once that end's home warden has proposed the direct channel.
    #[must_use]
    pub fn other_end(&self) -> Option<&OtherEnd> {
        self.other_end.as_ref()
    }

    fn apply_event(&mut self, event: OffloadEvent) -> Option<OffloadAction> {
        let is_offloaded = matches!(self.phase, Phase::Open | Phase::AwaitingGuestFallback);
        match event {
            OffloadEvent::Offered(end) => self.end = Some(end),
            OffloadEvent::KernelDrained(bytes, watches) => {
                let inbound = StreamChunk { position: 0, bytes };
                self.content =
                    Some(EndContent { inbound: inbound.clone(), outbound: StreamChunk::default(), watches });
                return Some(OffloadAction::ToOtherHome(PartnerMessage::DrainedData(inbound)));
            }
            OffloadEvent::FallBack => self.is_falling_back = true,
            OffloadEvent::FromGuest(Some(ChannelReport::CallsPaused)) => {
                let is_new =
                    self.phase == Phase::StoppingCalls && !std::mem::replace(&mut self.are_calls_held, true);
                return is_new.then_some(OffloadAction::ToOtherHome(PartnerMessage::CallsPaused));
            }
            OffloadEvent::FromGuest(Some(ChannelReport::Listening(port))) => {
                let is_new = !std::mem::replace(&mut self.is_guest_listening, true);
                return is_new.then_some(OffloadAction::ToOtherHome(PartnerMessage::Listening(port)));
            }
            OffloadEvent::FromGuest(Some(ChannelReport::Watches(watches))) => {
                self.content.as_mut().filter(|_| self.phase == Phase::AwaitingPartner)?.watches = watches;
                return Some(OffloadAction::ToGuest(ChannelCommand::EpollWatchesAck));
            }
            OffloadEvent::FromGuest(last) => {
                self.has_guest_finished = true;
                match last {
                    Some(ChannelReport::FallbackContent { content: Some(content), .. }) if is_offloaded => {
                        // An honest guest holds at most what home gave it and one buffer more. This limits the kernel
                        // memory of the restored end.
                        let capacity = self.end.as_ref()?.inbound;
                        let cost = |end: &EndContent| capacity.kernel_buffer_cost(&end.inbound.bytes);
                        let cost_max = self.content.as_ref().map_or(0, cost) + 2 * capacity.bytes_max();
                        self.content = Some(content).filter(|content| cost(content) <= cost_max);
                        return self.content.is_none().then_some(OffloadAction::KillHolders);
                    }
                    // The guest is gone, so the read position is unknown and no process will read further.
                    None if is_offloaded => self.content = None,
                    _ => {}
                }
            }
            OffloadEvent::FromOtherHome(message) => match message.unwrap_or(PartnerMessage::FallbackDone) {
                PartnerMessage::Offer { sender_end, capacities, .. } => {
                    self.other_end.get_or_insert(sender_end);
                    self.expected_capacities.get_or_insert(capacities);
                }
                PartnerMessage::Listening(port) => {
                    let is_new = !std::mem::replace(&mut self.is_guest_listening, true);
                    return is_new.then_some(OffloadAction::ToGuest(ChannelCommand::Dial(port)));
                }
                PartnerMessage::CallsPaused => self.is_partner_paused = true,
                PartnerMessage::DrainedData(data) => self.partner_drained_data = Some(data),
                PartnerMessage::FinalData(data) => self.partner_final_data = Some(data),
                PartnerMessage::FallbackDone => {
                    self.partner_final_data.get_or_insert_default();
                    self.is_other_end_restored = true;
                }
            },
        }
        None
    }

    fn advance_phase(&mut self, actions: &mut Vec<OffloadAction>) -> Option<Phase> {
        let (action, next) = match self.phase {
            Phase::Offering if self.is_falling_back => (OffloadAction::DropState, Phase::Finished),
            Phase::StoppingCalls | Phase::Draining | Phase::Open if self.is_falling_back => {
                // A guest that never received the content has nothing to return, and may be unreachable, so do not wait
                // for it.
                self.has_guest_finished |= self.phase != Phase::Open;
                (OffloadAction::ToGuest(ChannelCommand::FallBack), Phase::AwaitingGuestFallback)
            }
            Phase::Offering => {
                let hold = ChannelCommand::PauseCalls(self.end.clone()?, self.other_end.clone()?);
                (OffloadAction::ToGuest(hold), Phase::StoppingCalls)
            }
            Phase::StoppingCalls if self.are_calls_held && self.is_partner_paused => {
                (OffloadAction::DrainKernelBuffer, Phase::Draining)
            }
            Phase::Draining => {
                let drained = self.content.clone()?;
                let content = EndContent { outbound: self.partner_drained_data.take()?, ..drained };
                (OffloadAction::ToGuest(ChannelCommand::Open(content)), Phase::Open)
            }
            Phase::AwaitingGuestFallback if self.has_guest_finished => {
                let written = self.content.as_mut().map(|content| std::mem::take(&mut content.outbound));
                let remainder = PartnerMessage::FinalData(written.unwrap_or_default());
                (OffloadAction::ToOtherHome(remainder), Phase::AwaitingPartner)
            }
            Phase::AwaitingPartner => {
                let (written, capacity) = (self.partner_final_data.as_ref()?, self.end.as_ref()?.inbound);
                if self.content.as_mut().is_some_and(|content| !content.inbound.extend(written, capacity)) {
                    actions.push(OffloadAction::KillHolders);
                }
                let EndContent { inbound, watches, .. } = self.content.take().unwrap_or_default();
                actions.push(OffloadAction::RestoreEnd(inbound.bytes, watches));
                (OffloadAction::ToOtherHome(PartnerMessage::FallbackDone), Phase::RestoredToKernel)
            }
            Phase::RestoredToKernel if self.is_other_end_restored => {
                actions.push(OffloadAction::ToGuest(ChannelCommand::FallbackDone));
                (OffloadAction::DropState, Phase::Finished)
            }
            _ => return None,
        };
        actions.push(action);
        Some(next)
    }
}
