//! What a home warden decides about one end of a way, from the offer until the object has its content back.

use super::protocol::{Content, End, Order, Partner, Report, Watch, Word};
use super::queue::{Capacity, Stretch};

/// What happens to it.
#[derive(Debug)]
pub enum LoanEvent {
    /// The end can be lent, and the other warden was told so.
    Offered(End),
    /// It is as it was offered, and its unread bytes and watches were taken out of the kernel.
    Drained(Vec<u8>, Vec<Watch>),
    /// It cannot be lent, or no longer.
    Fold,
    /// A word of the guest; `None`: it is gone.
    Guest(Option<Report>),
    /// A word of the other home warden; `None`: it is gone, or has declined.
    Partner(Option<Word>),
}

/// What follows.
#[derive(Debug, PartialEq, Eq)]
pub enum LoanAction {
    /// To the guest.
    Order(Order),
    /// To the other home warden.
    Say(Word),
    /// Look at the end once more, and drain it if that [is still wanted](Loan::wants_draining).
    Drain,
    /// Give this back to the kernel, and let go of the object.
    Pour(Vec<u8>, Vec<Watch>),
    /// It is over.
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

/// See [the module](super).
#[derive(Debug, Default)]
pub struct Loan {
    step: Step,
    end: Option<End>,
    /// One of the guests has said where.
    listens: bool,
    is_held: bool,
    /// As it was drained, and later as the guest has given it back.
    content: Option<Content>,
    has_guest_ended: bool,
    is_folding: bool,
    partner: Option<Partner>,
    /// Those that the partner takes this end to have.
    capacities: Option<[Capacity; 2]>,
    is_partner_held: bool,
    partner_drained: Option<Stretch>,
    partner_rest: Option<Stretch>,
    has_partner_poured: bool,
}

impl Loan {
    /// Takes in an event.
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

    /// Whether the end is to be drained now.
    #[must_use]
    pub fn wants_draining(&self) -> bool {
        self.step == Step::Draining && self.content.is_none()
    }

    /// Whether the guest may still answer calls although it is to stop.
    #[must_use]
    pub fn awaits_guest(&self) -> bool {
        self.step == Step::AwaitingGuest
    }

    /// The other end, once its warden has named it.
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
                    // Nobody knows how far it has read, and nobody will read on.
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
                // A guest that has got nothing has nothing to give back, and may be out of reach.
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
