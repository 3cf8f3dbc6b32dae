//! Builds an incoming family at the guest: first stub processes, then bodies, and later the programs that it executes.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ipc_home::guest::{Guest, ReadOnly};
use migration::arrive::body::{Body, FilterInstruction};
use migration::arrive::groups::Groups;
use migration::arrive::init::FamilyInit;
use migration::arrive::vessel::{BuildError, Vessel};
use migration::process::foothold::Foothold;
use migration::process::tracee::Waiter;
use migration::travel::digest::Transfer;
use migration::travel::handoff::{Ask, Digest};
use migration::travel::image::{FamilyImage, ProcessImage};
use transport::{Epoch, KeyHash};

use super::clocks::{self, Estimate};
use super::progress::reporting;
use super::{Arrival, Event, Family, GuestWarden, Stage};
use crate::bulk::{Bulk, Order, Receiver, Target};
use crate::clocks::Clocks;
use crate::common::{NOT_AS_SENT, describe, done};
use crate::handoff::ToHome;
use crate::link::Link;
use crate::memory::Plan;

/// The parameters of home's `Prepare` request.
pub(super) struct Preparation {
    pub(super) epoch: Epoch,
    pub(super) foothold: Foothold,
    pub(super) transfer: u64,
    pub(super) pages_from: Option<KeyHash>,
    pub(super) lease: Duration,
    pub(super) clocks: Estimate,
}

impl GuestWarden {
    /// Requests home's clocks. The preparation is deferred until the clock offset has been measured.
    pub(super) fn ask_clocks(&mut self, mut preparation: Preparation) -> Result<(), String> {
        let question = preparation.clocks.ask(clocks::own().map_err(describe)?);
        self.preparation = Some(preparation);
        self.control.send(ToHome::AskClocks(question), Bytes::new());
        Ok(())
    }

    pub(super) fn heard_clocks(&mut self, question: u64, home: Clocks) {
        let Some(mut preparation) = self.preparation.take() else { return };
        let ask = Ask::Prepare(preparation.epoch);
        let done = clocks::own().map_err(describe).and_then(|now| {
            if preparation.clocks.heard(question, home, now) {
                return self.ask_clocks(preparation);
            }
            self.prepare(preparation)?;
            self.did(ask, None);
            Ok(())
        });
        if let Err(reason) = done {
            self.could_not(ask, reason);
        }
    }

    fn prepare(&mut self, preparation: Preparation) -> Result<(), String> {
        let Preparation { foothold, transfer, pages_from, lease, clocks, epoch: _ } = preparation;
        let offsets = clocks.offsets().ok_or("the home node did not report its clocks")?;
        // Create the namespaces first. That requires a single-threaded process, and the pages thread would be a second
        // thread.
        self.groups = Groups::of_family(self.settings.node_id, self.settings.family_memory, self.nice);
        let init = FamilyInit::start(offsets, &self.groups, self.settings.family_memory).map_err(describe)?;
        let progress = Arc::default();
        let (bulk, mut orders) = Bulk::start(
            Arc::clone(&self.key),
            self.settings.ip,
            self.settings.ports.clone(),
            lease,
            Arc::clone(&progress),
        )
        .map_err(describe)?;
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            while let Some(order) = orders.recv().await {
                drop(events.send(Event::Memory(order)));
            }
        });
        bulk.expect(transfer);
        bulk.allow(pages_from.unwrap_or(self.home_key));
        bulk.allow(self.home_key);
        let events = self.events.clone();
        let tell = move |_| drop(events.send(Event::Contact));
        self.link = Some(Link::watch(Rc::clone(&self.endpoint), self.connection.clone(), lease, tell));
        let mut guest = Guest::new(foothold, Rc::clone(&self.waiter), self.terms, self.key.hash());
        let shared_limit = migration::arrive::groups::memory_left_bytes().unwrap_or(u64::MAX);
        guest.limit_memory(self.settings.family_memory.min(shared_limit));
        self.stage = Stage::Building(Family {
            init,
            bulk,
            progress,
            clocks,
            foothold,
            home_vdso: self.home_vdso.clone(),
            guest,
            vessels: HashMap::new(),
            receiver: Receiver::Vessel,
            is_from_home: pages_from.is_none(),
        });
        Ok(())
    }

    /// Serves queued mapping requests in order, until one has to wait.
    pub(super) fn lay_out(&mut self) {
        while let Some(order) = self.orders.pop_front() {
            if self.given_up.contains(&order.transfer) {
                let _ = order.done.send(Err("the home node cancelled the transfer of this program".to_owned()));
                continue;
            }
            let (Stage::Building(family) | Stage::Living(family)) = &mut self.stage else { return };
            if let Some((memory, bytes)) = order.plan.shared() {
                let place = family.room_for_shared(memory, bytes, &order.plan).map_err(describe);
                let _ = order.done.send(place.map(Some));
                continue;
            }
            if family.guest.processes().contains_key(&order.pid) {
                // The process has called `execve`. Its old body must exit first, which arrives as an event.
                family.guest.end(order.pid);
                return self.orders.push_front(order);
            }
            let Order { pid, plan, done, transfer: _ } = order;
            let former = family.vessels.remove(&pid);
            let made = family.vessel(former, &self.waiter, pid, plan);
            let target = made.map_err(describe).and_then(|vessel| {
                let target = target(&vessel);
                family.vessels.insert(pid, vessel);
                target.map(Some)
            });
            // The receiver is gone if the transfer was cancelled.
            let _ = done.send(target);
        }
    }

    /// Raises [`Event::Received`] once all memory of a transfer has arrived.
    pub(super) fn await_memory(&mut self, arrival: Arrival, transfer: u64) {
        let (Stage::Building(family) | Stage::Living(family)) = &self.stage else { return };
        let (received, events) = (family.bulk.received(transfer), self.events.clone());
        let progress = Arc::clone(&family.progress);
        tokio::task::spawn_local(async move {
            let received = reporting(done(received), progress, &events).await;
            drop(events.send(Event::Received(arrival, received)));
        });
    }

    pub(super) async fn received(&mut self, arrival: Arrival, received: Result<Transfer, String>) {
        match arrival {
            Arrival::Family(ask @ Ask::Accept(_, expected), image) => {
                let whole = received.and_then(|sum| sum.with(&image).map(Digest).map_err(describe));
                let complete = match whole {
                    // Do not build a family whose digest does not match.
                    Ok(digest) if digest != expected => Ok(digest),
                    Ok(digest) => self.complete(&image).await.map(|()| digest),
                    Err(reason) => Err(reason),
                };
                match complete {
                    Ok(digest) => self.did(ask, Some(digest)),
                    Err(reason) => self.could_not(ask, reason),
                }
            }
            // Only `Accept` requests carry a family.
            Arrival::Family(..) => {}
            Arrival::Program { image, transfer, digest: expected } => {
                let built = received.and_then(|sum| {
                    let digest = sum.with(&image).map(Digest).map_err(describe)?;
                    if digest == expected { self.build_program(&image) } else { Err(NOT_AS_SENT.to_owned()) }
                });
                let message = match built {
                    Ok(()) => ToHome::ProgramRuns { transfer },
                    Err(reason) => ToHome::ProgramFailed { transfer, reason: reason.into() },
                };
                self.control.send(message, Bytes::new());
            }
        }
    }

    async fn complete(&mut self, image: &FamilyImage) -> Result<(), String> {
        let Stage::Building(mut family) = std::mem::replace(&mut self.stage, Stage::Empty) else {
            return Err("received registers for a family that was not prepared".to_owned());
        };
        for process in &image.processes {
            family.enliven(process, &self.waiter)?;
        }
        // Discard the stubs of processes that exited after their memory transfer began.
        family.vessels.drain().for_each(|(_, vessel)| vessel.end());
        family.forget_what_stayed(image)?;
        self.stage = Stage::Living(family);
        self.open_fetches().await?;
        self.effects();
        Ok(())
    }

    fn build_program(&mut self, image: &ProcessImage) -> Result<(), String> {
        let Stage::Living(family) = &mut self.stage else { return Err("no process family is running on this guest".to_owned()) };
        family.enliven(image, &self.waiter)?;
        // A frozen family is resumed as a whole later.
        if !family.guest.is_freezing() {
            family.guest.start();
        }
        Ok(())
    }

    /// Kills a body, and cancels the transfer of its new program if one is given.
    pub(super) fn end(&mut self, pid: u32, transfer: Option<u64>) {
        self.orders.retain(|order| order.pid != pid);
        let (Stage::Building(family) | Stage::Living(family)) = &mut self.stage else { return };
        if let Some(transfer) = transfer {
            // Its memory may still be in flight, and its mappings must not be created.
            family.bulk.refuse(transfer);
            self.given_up.push_back(transfer);
            self.given_up.drain(..self.given_up.len().saturating_sub(GIVEN_UP_MAX));
        }
        family.guest.end(pid);
        if let Some(vessel) = family.vessels.remove(&pid) {
            vessel.end();
        }
    }
}

impl Family {
    fn vessel(
        &self,
        former: Option<Vessel>,
        waiter: &Waiter,
        pid: u32,
        plan: Plan,
    ) -> Result<Vessel, BuildError> {
        let Plan { layout, fresh, gone, still } = plan;
        let home = self.home_vdso.as_ref();
        let vessel = match former {
            None => {
                let vessel = Vessel::build(&self.init, waiter, pid, layout, self.foothold, home)?;
                return vessel.keep_empty(waiter, &gone);
            }
            Some(vessel) if fresh => vessel.renew(waiter, &layout.special, home)?,
            Some(vessel) => vessel,
        };
        vessel.lay_out(waiter, layout, &gone, still)
    }

    /// Turns a stub process whose memory is complete into a body.
    fn enliven(&mut self, image: &ProcessImage, waiter: &Waiter) -> Result<(), String> {
        let vessel = self.vessels.remove(&image.pid).ok_or("received registers for a process whose memory has not arrived")?;
        self.guest.limit(image.pid, vessel.outer, image.supplement.limits);
        let body = Body::complete(vessel, image, &filter_of(image), &self.init, waiter).map_err(describe)?;
        self.guest.adopt(body, image);
        Ok(())
    }
}

fn target(vessel: &Vessel) -> Result<Target, String> {
    let memory = vessel.memory.try_clone().map_err(describe)?;
    let uffd = vessel.uffd.try_clone().map_err(describe)?;
    Ok(Target { memory, uffd: Some(uffd), staged: None })
}

/// Number of cancelled transfers to remember. It exceeds what can be in flight, because home sends programs one at a
/// time.
const GIVEN_UP_MAX: usize = 64;

fn filter_of(image: &ProcessImage) -> Vec<FilterInstruction> {
    ReadOnly::of(image)
        .filter()
        .into_iter()
        .map(|step| FilterInstruction { code: step.code, jt: step.jt, jf: step.jf, k: step.k })
        .collect()
}
