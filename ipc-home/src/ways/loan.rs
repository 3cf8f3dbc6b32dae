//! The home warden's state machine for offloading one end of a pipe or socket, from the offer until the unread data is
//! back in the kernel object.

use super::protocol::{Content, End, Order, Partner, Report, Watch, Word};
use super::queue::{Capacity, Stretch};

/// An input to the offload state machine.
#[derive(Debug)]
pub enum LoanEvent {
    /// The end can be offloaded, and an offer was sent to the other home warden.
    Offered(End),
    /// The end is unchanged since the offer, and its unread bytes and epoll watches have been removed from the kernel.
    Drained(Vec<u8>, Vec<Watch>),
    /// The end cannot be offloaded, or must not stay offloaded.
    Fold,
    /// A report from the guest, or `None` if the guest is gone.
    Guest(Option<Report>),
    /// A message from the other home warden, or `None` if it is gone or has declined.
    Partner(Option<Word>),
}

/// An action that the offload state machine asks the home warden to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum LoanAction {
    /// Send this command to the guest.
    Order(Order),
    /// Send this message to the other home warden.
    Say(Word),
    /// Recheck the end, and drain it if that [is still wanted](Offload::wants_draining).
    Drain,
    /// Write these bytes and watches back to the kernel, and release the object.
    Pour(Vec<u8>, Vec<Watch>),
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
    Poured,
    Over,
}

/// Home's state for one offloaded end; see [the module documentation](super).
#[derive(Debug, Default)]
pub struct Loan {
    step: Step,
    end: Option<End>,
    /// Whether one of the guests has reported its listening UDP port.
    listens: bool,
    is_held: bool,
    /// The end's content: first as drained from the kernel, later as returned by the guest.
    content: Option<Content>,
    has_guest_ended: bool,
    is_folding: bool,
    partner: Option<Partner>,
    /// The capacities that the partner assumes this end has.
    capacities: Option<[Capacity; 2]>,
    is_partner_held: bool,
    partner_drained: Option<Stretch>,
    partner_rest: Option<Stretch>,
    has_partner_poured: bool,
}

impl Loan {
    /// Handles one event and returns the actions to perform.
    pub fn step(&mut self, event: LoanEvent) -> Vec<LoanAction> {
        let mut actions = Vec::from_iter(self.note(event));
        self.is_folding |= self.has_guest_ended || self.partner_rest.is_some();
        self.is_folding |= self
            .end
            .as_ref()
            .zip(self.capacities)
            .is_some_and(|(end, told)| [end.inbound, end.outbound] != told);
        while let Some(next) = self.next(&mut actions) {
            self.step = next;
        }
        actions
    }

    /// Returns whether the end should be drained now.
    #[must_use]
    pub fn wants_draining(&self) -> bool {
        self.step == Step::Draining && self.content.is_none()
    }

    /// Returns whether the guest has been told to fall back but may still be serving calls.
    #[must_use]
    pub fn awaits_guest(&self) -> bool {
        self.step == Step::AwaitingGuest
    }

    /// Returns the other end, once its warden has sent an offer.
    #[must_use]
    pub fn partner(&self) -> Option<&Partner> {
        self.partner.as_ref()
    }

    fn note(&mut self, event: LoanEvent) -> Option<LoanAction> {
        let is_lent = matches!(self.step, Step::Open | Step::AwaitingGuest);
        match event {
            LoanEvent::Offered(end) => self.end = Some(end),
            LoanEvent::Drained(bytes, watches) => {
                let inbound = Stretch { at: 0, bytes };
                self.content =
                    Some(Content { inbound: inbound.clone(), outbound: Stretch::default(), watches });
                return Some(LoanAction::Say(Word::Drained(inbound)));
            }
            LoanEvent::Fold => self.is_folding = true,
            LoanEvent::Guest(Some(Report::Held)) => {
                let is_news = self.step == Step::Holding && !std::mem::replace(&mut self.is_held, true);
                return is_news.then_some(LoanAction::Say(Word::Held));
            }
            LoanEvent::Guest(Some(Report::Listens(port))) => {
                let is_news = !std::mem::replace(&mut self.listens, true);
                return is_news.then_some(LoanAction::Say(Word::Listens(port)));
            }
            LoanEvent::Guest(Some(Report::Watches(watches))) => {
                self.content.as_mut().filter(|_| self.step == Step::AwaitingPartner)?.watches = watches;
                return Some(LoanAction::Order(Order::Noted));
            }
            LoanEvent::Guest(last) => {
                self.has_guest_ended = true;
                match last {
                    Some(Report::Rest { content: Some(content), .. }) if is_lent => {
                        self.content = Some(content)
                    }
                    // The guest is gone, so the read position is unknown and no process will read further.
                    None if is_lent => self.content = None,
                    _ => {}
                }
            }
            LoanEvent::Partner(Some(Word::Offer { mine, capacities, .. })) => {
                self.partner.get_or_insert(mine);
                self.capacities.get_or_insert(capacities);
            }
            LoanEvent::Partner(Some(Word::Listens(port))) => {
                let is_news = !std::mem::replace(&mut self.listens, true);
                return is_news.then_some(LoanAction::Order(Order::Dial(port)));
            }
            LoanEvent::Partner(Some(Word::Held)) => self.is_partner_held = true,
            LoanEvent::Partner(Some(Word::Drained(stretch))) => self.partner_drained = Some(stretch),
            LoanEvent::Partner(Some(Word::Rest(stretch))) => self.partner_rest = Some(stretch),
            LoanEvent::Partner(Some(Word::Poured) | None) => {
                self.partner_rest.get_or_insert_default();
                self.has_partner_poured = true;
            }
        }
        None
    }

    fn next(&mut self, actions: &mut Vec<LoanAction>) -> Option<Step> {
        let (action, next) = match self.step {
            Step::Offering if self.is_folding => (LoanAction::Forget, Step::Over),
            Step::Holding | Step::Draining | Step::Open if self.is_folding => {
                // A guest that never received the content has nothing to return, and may be unreachable, so do not wait
                // for it.
                self.has_guest_ended |= self.step != Step::Open;
                (LoanAction::Order(Order::Fold), Step::AwaitingGuest)
            }
            Step::Offering => {
                (LoanAction::Order(Order::Hold(self.end.clone()?, self.partner.clone()?)), Step::Holding)
            }
            Step::Holding if self.is_held && self.is_partner_held => (LoanAction::Drain, Step::Draining),
            Step::Draining => {
                let drained = self.content.clone()?;
                (
                    LoanAction::Order(Order::Open(Content {
                        outbound: self.partner_drained.take()?,
                        ..drained
                    })),
                    Step::Open,
                )
            }
            Step::AwaitingGuest if self.has_guest_ended => {
                let written = self.content.as_mut().map(|content| std::mem::take(&mut content.outbound));
                (LoanAction::Say(Word::Rest(written.unwrap_or_default())), Step::AwaitingPartner)
            }
            Step::AwaitingPartner => {
                let (written, capacity) = (self.partner_rest.as_ref()?, self.end.as_ref()?.inbound);
                self.content.iter_mut().for_each(|content| content.inbound.extend(written, capacity));
                let Content { inbound, watches, .. } = self.content.take().unwrap_or_default();
                actions.push(LoanAction::Pour(inbound.bytes, watches));
                (LoanAction::Say(Word::Poured), Step::Poured)
            }
            Step::Poured if self.has_partner_poured => {
                actions.push(LoanAction::Order(Order::Folded));
                (LoanAction::Forget, Step::Over)
            }
            _ => return None,
        };
        actions.push(action);
        Some(next)
    }
}
