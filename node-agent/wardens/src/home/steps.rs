//! Executes the steps of a migration, either locally at home or by sending a request to a guest warden.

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
    /// Executes a step at home. Returns `None` if the step has no reply.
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
            // After an aborted migration home there is nothing to discard, and the deputies continue.
            Ask::Discard(_) if self.deputy.is_some() => Ok(None),
            Ask::Discard(_) => self.become_deputies().map(|()| None),
        }
    }

    /// Executes a step at the guest warden with this number. Returns `None` if the step has no reply.
    pub(super) async fn at_guest(&mut self, number: u64, ask: Ask) -> Result<Option<Answer>, String> {
        // Only one request is outstanding at a time, so any queued reply belongs to an earlier one.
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
            // A guest warden is discarded by dismissing it.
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

    /// Asks a guest to prepare for the family.
    async fn make_room(&mut self, number: u64, epoch: Epoch) -> Result<(), String> {
        if self.deputy.is_none() {
            self.choose_foothold()?;
        }
        let prepare = ToGuest::Prepare {
            epoch,
            foothold: self.foothold.ok_or("homing's reserved address range has not been chosen")?,
            transfer: self.under_way()?.transfer,
            pages_from: self.present().map(|guest| guest.accept.key),
            lease: self.lease(),
        };
        self.guests.say(number, prepare)?;
        if let ToHome::Prepared { pages, .. } = self.answer_of(number, Ask::Prepare(epoch)).await? {
            let next = self.guests.get_mut(number).ok_or(GONE)?;
            // Give other guests the address at which home reaches it, since it may be behind NAT.
            let pages = next.reach(pages);
            next.pages = Some(pages);
            self.under_way()?.pages = Some(pages);
        }
        Ok(())
    }

    /// Has the guest pre-copy memory while the family runs there.
    async fn copy_on(&mut self, number: u64, epoch: Epoch) -> Result<(), String> {
        self.sweep_shared();
        let copied = self.copy_with(number, epoch, true).await;
        let Err(reason) = copied else { return self.is_soon_sent() };
        if !self.is_coming_home() || !self.hears(number) {
            return Err(reason);
        }
        // Pre-copy fails if no thread can create staging mappings, as under a job-control stop. Send everything after
        // the freeze then.
        tracing::info!(%reason, "pre-copy to home failed; all memory will be sent after the family is frozen");
        self.under_way()?.transfer = self.next_transfer();
        self.expect_memory().await?;
        self.copy_with(number, epoch, false).await
    }

    /// Checks that the remaining memory can be sent within an acceptable downtime.
    pub(super) fn is_soon_sent(&mut self) -> Result<(), String> {
        let rest = Duration::from_millis(self.under_way()?.sent.rest_ms);
        // A family that needs home migrates however long that takes.
        if rest <= REST_MAX || self.summons.is_followed {
            return Ok(());
        }
        Err(format!(
            "its memory changes faster than the network can transfer it: the program would be frozen for {} s",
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
        let (pages, wanted) = (moving.pages.ok_or("the destination node has not been prepared")?, moving.transfer);
        self.guests.say(number, ToGuest::Copy { epoch, pages, key, transfer: wanted, rounds })?;
        match self.answer_of(number, Ask::Copy(epoch)).await? {
            ToHome::Copied { transfer, sent, .. } if transfer == wanted => {
                self.under_way()?.sent += sent;
                Ok(())
            }
            // A late reply to the first attempt, which was wrongly considered failed.
            _ => Err("the guest warden replied for a different memory transfer".to_owned()),
        }
    }

    async fn stop_at_guest(&mut self, number: u64, epoch: Epoch) -> Result<(), String> {
        let to_home = self.is_coming_home();
        self.guests.say(number, ToGuest::Stop { epoch, to_home })?;
        self.answer_of(number, Ask::Stop(epoch)).await?;
        Ok(())
    }

    /// Has the guest send the remaining memory and the family's image. Returns their digest.
    async fn take_from(&mut self, number: u64, epoch: Epoch) -> Result<Digest, String> {
        if self.is_coming_home() {
            self.recall_deputies(number)?;
        }
        let transfer = self.under_way()?.transfer;
        self.guests.say(number, ToGuest::Take { epoch, transfer })?;
        let answer = self.answer_of(number, Ask::Take(epoch)).await?;
        let ToHome::Taken { digest, mut family, sent, .. } = answer else {
            return Err("the guest warden did not send the family's image".to_owned());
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

    /// Keeps the family frozen until home's clocks, which it uses next, have caught up with the latest time it may have
    /// seen.
    ///
    /// Home's clocks fall behind the guest's through drift, and while home is suspended. This is the last thing before the commit, so
    /// that a move which fails does not wait. Returns whether it has waited.
    pub(super) async fn wait_for_clocks(&mut self) -> Result<bool, String> {
        let source = self.present().map(|guest| guest.number);
        let stopped_at = source.and_then(|number| self.guests.get_mut(number)?.stopped_at.take());
        let Some(stopped_at) = stopped_at else { return Ok(false) };
        let lead = stopped_at.lead_over(Clocks::now().map_err(describe)?);
        if lead > CLOCK_WAIT_MAX {
            tracing::warn!(
                ?lead,
                "the home node's clocks are behind the program's; its monotonic clocks will jump \
                 backwards"
            );
        } else if !lead.is_zero() {
            tracing::info!(?lead, "waiting for the home node's clocks to catch up with the program's");
            let caught_up = async {
                tokio::time::sleep(lead).await;
                Ok(())
            };
            self.while_wanted(caught_up).await?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Sends the family's image to the destination and waits until it has built the bodies.
    async fn give_to(&mut self, number: u64, epoch: Epoch, digest: Digest) -> Result<(), String> {
        let moving = self.under_way()?;
        let (mut family, transfer) = (moving.family.clone(), moving.transfer);
        self.agree(&family).await?;
        if self.guests.get_mut(number).is_some_and(|guest| guest.terms.supplements) {
            for process in &mut family.processes {
                // A process that has just exited has no limits to read.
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

    /// Resumes the family at its source guest after an aborted migration.
    async fn stay(&mut self, number: u64, former: Epoch, epoch: Epoch) -> Result<(), String> {
        if self.under_way()?.to == Seat::Home {
            self.keep_deputies();
        }
        self.guests.say(number, ToGuest::GoOn { former, epoch })?;
        self.goes_on();
        self.answer_of(number, Ask::GoOn { former, epoch }).await?;
        Ok(())
    }

    /// Delivers everything that was deferred, now that the family runs at a guest again.
    pub(super) fn goes_on(&mut self) {
        self.tell_of_ends();
        self.tell_all_again();
        self.catch_up();
    }

    /// Waits until home has the same threads as the image. Exit messages sent before the freeze may still be in flight.
    pub(super) async fn agree(&mut self, family: &FamilyImage) -> Result<(), String> {
        self.until_none("the guest and the home node disagree about which threads exist", |deputy| deputy.strangers(family))
            .await
    }

    /// Waits until `threads` returns no blocking threads, or fails with `context` and their list.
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

/// Maximum estimated downtime for sending the remaining memory. The goal is far lower, but rates measured on a busy
/// machine are unreliable.
const REST_MAX: Duration = Duration::from_secs(5);

/// The longest pause that is acceptable to keep a monotonic clock from stepping backwards.
const CLOCK_WAIT_MAX: Duration = Duration::from_secs(120);
