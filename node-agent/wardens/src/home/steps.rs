//! The steps of a move, as each seat does them: home's own hands, or a guest warden that is asked.

use std::time::Duration;

use ipc_home::deputy::Deputy;
use migration::process::limits::Limits;
use migration::travel::handoff::{Answer, Ask, Digest, Seat};
use migration::travel::image::FamilyImage;
use migration::travel::layout;
use transport::Epoch;

use super::HomeWarden;
use super::guests::{GONE, Guest};
use crate::clocks::Clocks;
use crate::common::describe;
use crate::handoff::{ToGuest, ToHome};

impl HomeWarden {
    /// Does it; `None` where no answer is needed.
    pub(super) async fn at_home(&mut self, ask: Ask) -> Result<Option<Answer>, String> {
        match ask {
            Ask::Prepare(epoch) => {
                self.expect_memory().await?;
                Ok(Some(Answer::Prepared(epoch)))
            }
            Ask::Accept(epoch, whole) => {
                self.bring_home(whole).await?;
                Ok(Some(Answer::Accepted(epoch, whole)))
            }
            Ask::Start(epoch) => {
                self.let_all_go()?;
                Ok(Some(Answer::Runs(epoch)))
            }
            Ask::Copy(epoch) => {
                self.copy_out().await?;
                Ok(Some(Answer::Copied(epoch)))
            }
            Ask::Stop(epoch) => {
                self.stop_programs()?;
                Ok(Some(Answer::Stopped(epoch)))
            }
            Ask::Take(epoch) => {
                let whole = self.take_programs_out().await?;
                Ok(Some(Answer::Taken(epoch, whole)))
            }
            Ask::GoOn { epoch, .. } => {
                self.go_on_at_home();
                Ok(Some(Answer::Runs(epoch)))
            }
            // Of a family that did not come home there is nothing here to end: its deputies go on.
            Ask::Discard(_) if self.deputy.is_some() => Ok(None),
            Ask::Discard(_) => self.become_deputies().map(|()| None),
        }
    }

    /// Asks the guest warden of this number; `None` where no answer is waited for.
    pub(super) async fn at_guest(&mut self, number: u64, ask: Ask) -> Result<Option<Answer>, String> {
        // A seat is asked for one deed at a time: what is not claimed by now answers a former one.
        self.unclaimed.retain(|(guest, message)| *guest != number || message.answer().is_none());
        match ask {
            Ask::Prepare(epoch) => self.make_room(number, epoch).await?,
            Ask::Copy(epoch) => self.copy_on(number, epoch).await?,
            Ask::Stop(epoch) => self.stop_at_guest(number, epoch).await?,
            Ask::Take(epoch) => return Ok(Some(Answer::Taken(epoch, self.take_from(number, epoch).await?))),
            Ask::Accept(epoch, digest) => self.give_to(number, epoch, digest).await?,
            Ask::Start(epoch) => {
                self.guests.say(number, ToGuest::Start { epoch })?;
                self.answer_of(number, ask).await?;
            }
            Ask::GoOn { former, epoch } => self.stay(number, former, epoch).await?,
            // It is dismissed.
            Ask::Discard(_) => {}
        }
        Ok(match ask {
            Ask::Prepare(epoch) => Some(Answer::Prepared(epoch)),
            Ask::Copy(epoch) => Some(Answer::Copied(epoch)),
            Ask::Stop(epoch) => Some(Answer::Stopped(epoch)),
            Ask::Accept(epoch, digest) => Some(Answer::Accepted(epoch, digest)),
            Ask::Start(epoch) | Ask::GoOn { epoch, .. } => Some(Answer::Runs(epoch)),
            Ask::Take(_) | Ask::Discard(_) => None,
        })
    }

    /// Lets a guest make room for the family.
    async fn make_room(&mut self, number: u64, epoch: Epoch) -> Result<(), String> {
        if self.deputy.is_none() {
            self.choose_foothold()?;
        }
        let prepare = ToGuest::Prepare {
            epoch,
            foothold: self.foothold.ok_or("no address range of homing's own")?,
            transfer: self.under_way()?.transfer,
            pages_from: self.present().map(|guest| guest.accept.key),
            lease: self.lease(),
        };
        self.guests.say(number, prepare)?;
        if let ToHome::Prepared { pages, .. } = self.answer_of(number, Ask::Prepare(epoch)).await? {
            let next = self.guests.get_mut(number).ok_or(GONE)?;
            // Where home reaches it the other guests do: a router may be in front of it.
            let pages = next.reach(pages);
            next.pages = Some(pages);
            self.under_way()?.pages = Some(pages);
        }
        Ok(())
    }

    /// The guest sends memory while the family runs there.
    async fn copy_on(&mut self, number: u64, epoch: Epoch) -> Result<(), String> {
        self.sweep_shared();
        let copied = self.copy_with(number, epoch, true).await;
        let Err(reason) = copied else { return self.is_soon_sent() };
        if !self.is_coming_home() || !self.hears(number) {
            return Err(reason);
        }
        // For instance stopped by job control, so that no thread can make room: everything goes at once then.
        tracing::info!(%reason, "nothing comes home before the family stands still");
        self.under_way()?.transfer = self.next_transfer();
        self.expect_memory().await?;
        self.copy_with(number, epoch, false).await
    }

    /// Whether the rest of the memory goes fast enough for the program to wait for it.
    pub(super) fn is_soon_sent(&mut self) -> Result<(), String> {
        let rest = Duration::from_millis(self.under_way()?.sent.rest_ms);
        // Whoever needs home comes, however long that takes.
        if rest <= REST_MAX || self.summons.is_followed {
            return Ok(());
        }
        Err(format!(
            "its memory changes faster than the line takes it: the program would stand still for {} s",
            rest.as_secs()
        ))
    }

    async fn copy_with(&mut self, number: u64, epoch: Epoch, rounds: bool) -> Result<(), String> {
        let next = self.guests.at(self.residence().destination());
        if self.deputy.as_ref().is_some_and(Deputy::shares_memory) {
            next.map_or(Ok(()), Guest::check_sharing)?;
        }
        let key = next.map_or_else(|| self.key.hash(), |next| next.accept.key);
        let moving = self.under_way()?;
        let (pages, wanted) = (moving.pages.ok_or("nobody has made room")?, moving.transfer);
        self.guests.say(number, ToGuest::Copy { epoch, pages, key, transfer: wanted, rounds })?;
        match self.answer_of(number, Ask::Copy(epoch)).await? {
            ToHome::Copied { transfer, sent, .. } if transfer == wanted => {
                self.under_way()?.sent += sent;
                Ok(())
            }
            // Of the first attempt, which was taken for a failure too early.
            _ => Err("the guest warden has copied memory of another transfer".to_owned()),
        }
    }

    async fn stop_at_guest(&mut self, number: u64, epoch: Epoch) -> Result<(), String> {
        let to_home = self.is_coming_home();
        self.guests.say(number, ToGuest::Stop { epoch, to_home })?;
        self.answer_of(number, Ask::Stop(epoch)).await?;
        Ok(())
    }

    /// Has the rest of the memory sent, and hears what else the family is; what all that comes to.
    async fn take_from(&mut self, number: u64, epoch: Epoch) -> Result<Digest, String> {
        if self.is_coming_home() {
            self.recall_deputies(number)?;
        }
        let transfer = self.under_way()?.transfer;
        self.guests.say(number, ToGuest::Take { epoch, transfer })?;
        let answer = self.answer_of(number, Ask::Take(epoch)).await?;
        let ToHome::Taken { digest, mut family, sent, .. } = answer else {
            return Err("the guest warden has not sent the family".to_owned());
        };
        family.supplement(&self.guests.get_mut(number).ok_or(GONE)?.supplements);
        if !self.is_coming_home() {
            family.processes.iter().try_for_each(|image| self.check_level(image))?;
        }
        let goes_on = !self.is_coming_home();
        if let Some(deputy) = &mut self.deputy {
            deputy.heard(&family);
            if goes_on {
                deputy.follow(&family);
            }
        }
        let moving = self.under_way()?;
        moving.sent += sent;
        moving.family = family;
        Ok(digest)
    }

    /// Keeps the family stopped until home's clocks, by which it will run next, have reached the time that it may have seen.
    ///
    /// They fall behind the guest's by drift, and while home is suspended. This is the last thing before the commit, so
    /// that a move which fails does not wait. Returns whether it has waited.
    pub(super) async fn wait_for_clocks(&mut self) -> Result<bool, String> {
        let source = self.present().map(|guest| guest.number);
        let stopped_at = source.and_then(|number| self.guests.get_mut(number)?.stopped_at.take());
        let Some(stopped_at) = stopped_at else { return Ok(false) };
        let lead = stopped_at.lead_over(Clocks::now().map_err(describe)?);
        if lead > CLOCK_WAIT_MAX {
            tracing::warn!(
                ?lead,
                "home's clocks are behind the program's, whose monotonic clocks will step back"
            );
        } else if !lead.is_zero() {
            tracing::info!(?lead, "waiting for home's clocks to reach the program's");
            let caught_up = async {
                tokio::time::sleep(lead).await;
                Ok(())
            };
            self.while_wanted(caught_up).await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// The family becomes complete there.
    async fn give_to(&mut self, number: u64, epoch: Epoch, digest: Digest) -> Result<(), String> {
        let moving = self.under_way()?;
        let (mut family, transfer) = (moving.family.clone(), moving.transfer);
        self.agree(&family).await?;
        if self.guests.get_mut(number).is_some_and(|guest| guest.terms.supplements) {
            for process in &mut family.processes {
                // One that has just ended has none.
                process.supplement.limits = Limits::of(process.pid).ok();
                process.supplement.read_only = layout::read_only_ranges(process.pid);
            }
            self.guests.get(number).ok_or(GONE)?.send_large(ToGuest::Supplements(family.supplements()))?;
        }
        let accept = ToGuest::Accept { epoch, digest, family, transfer };
        self.guests.get(number).ok_or(GONE)?.send_large(accept)?;
        self.answer_of(number, Ask::Accept(epoch, digest)).await?;
        self.wait_for_clocks().await?;
        Ok(())
    }

    /// The family goes on where it is: the move did not happen.
    async fn stay(&mut self, number: u64, former: Epoch, epoch: Epoch) -> Result<(), String> {
        if self.under_way()?.to == Seat::Home {
            self.keep_deputies();
        }
        self.guests.say(number, ToGuest::GoOn { former, epoch })?;
        self.goes_on();
        self.answer_of(number, Ask::GoOn { former, epoch }).await?;
        Ok(())
    }

    /// The family runs at a guest, where it was or where it has come to.
    pub(super) fn goes_on(&mut self) {
        self.tell_of_ends();
        self.tell_all_again();
        self.catch_up();
    }

    /// Waits until the last words of threads that ended before the freeze have come.
    pub(super) async fn agree(&mut self, family: &FamilyImage) -> Result<(), String> {
        self.until_none("guest and home do not have the same threads", |deputy| deputy.strangers(family))
            .await
    }

    /// Waits until no thread is left that stands in the way.
    pub(super) async fn until_none(
        &mut self,
        trouble: &str,
        threads: impl Fn(&Deputy) -> Vec<String>,
    ) -> Result<(), String> {
        let deadline = tokio::time::Instant::now() + self.step_limit();
        let left = |home: &HomeWarden| home.deputy.as_ref().map_or_else(Vec::new, &threads);
        let none = self.until(deadline, |home| left(home).is_empty().then_some(())).await;
        match none {
            Ok(Some(())) => Ok(()),
            _ => Err(format!("{trouble}: {}", left(self).join(", "))),
        }
    }
}

/// What a program may stand still for while the rest of its memory is sent. Goal is less by far; but a rate that was
/// measured on a busy machine tells little.
const REST_MAX: Duration = Duration::from_secs(5);

/// The longest pause that is preferred to a monotonic clock that steps back.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(120);
