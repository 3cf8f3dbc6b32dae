//! Stopping the family, and sending it to where it goes next.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use migration::leave::capture::{Access, capture};
use migration::leave::sharers;
use migration::process::tracee::Waiter;
use migration::travel::handoff::{Ask, Digest};
use migration::travel::image::{FamilyImage, Layout, ProcessImage};
use migration::travel::layout;
use migration::travel::pages::Changed;
use transport::{Epoch, KeyHash};

use super::obey::Wanted;
use super::progress::reporting;
use super::{Event, Family, GuestWarden, Stage};
use crate::bulk::{Receiver, Rest, Sent, Source};
use crate::common::{describe, done};
use crate::decide::pursuit::{self, FREEZE_LIMIT, Pursuit, Standing};

impl GuestWarden {
    /// Home wants this as soon as nothing stands in the way.
    pub(super) fn want(&mut self, wanted: Wanted) {
        self.wanted = Some(wanted);
        self.wanted_since = Instant::now();
    }

    /// Does what home has asked for, as soon as nothing stands in the way; whatever does ends with an event.
    pub(super) fn pursue(&mut self) {
        let Some(wanted) = self.wanted else { return };
        let done = match wanted {
            Wanted::Stop { to_home, .. } => self.pursue_stop(to_home),
            Wanted::Take { transfer, .. } => self.pursue_taking(wanted.ask(), transfer),
        };
        match (done, wanted) {
            (Ok(Pursuit::Done), Wanted::Stop { .. }) => {
                self.wanted = None;
                self.did(wanted.ask(), None);
            }
            // The memory is on its way.
            (Ok(Pursuit::Done), Wanted::Take { .. }) => self.wanted = None,
            (Ok(_), _) => {}
            (Err(reason), Wanted::Stop { .. }) => {
                self.go_on();
                self.could_not(wanted.ask(), reason);
            }
            (Err(reason), Wanted::Take { .. }) => {
                self.wanted = None;
                self.could_not(wanted.ask(), reason);
            }
        }
    }

    fn pursue_stop(&mut self, to_home: bool) -> Result<Pursuit, String> {
        let Stage::Living(family) = &self.stage else { return Err(NO_FAMILY.to_owned()) };
        if family.guest.is_dropping_pages() {
            return Ok(Pursuit::Wait);
        }
        let standing = Standing {
            is_frozen: family.guest.is_frozen(),
            is_freezing: family.guest.is_freezing(),
            is_busy: family.guest.is_busy(),
            // The process has neither its former body nor the next one.
            is_between_programs: !family.vessels.is_empty() || !self.orders.is_empty(),
            transfers: family.guest.transfers(),
        };
        let mut waited = self.wanted_since.elapsed();
        if standing.is_freezing {
            let processes = family.guest.processes().len();
            waited = waited.saturating_sub(pursuit::allowance(processes, family.guest.threads()));
        }
        let next = pursuit::stop(standing, to_home, waited);
        match next {
            Pursuit::Wait => {}
            Pursuit::Done => ties(family)?,
            Pursuit::Late => return Err(format!("a thread did not stop within {FREEZE_LIMIT:?}")),
            Pursuit::Freeze => {
                self.wanted_since = Instant::now();
                self.freeze(to_home)?;
            }
        }
        Ok(next)
    }

    fn pursue_taking(&mut self, ask: Ask, transfer: u64) -> Result<Pursuit, String> {
        let Stage::Living(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        if !family.guest.is_frozen() {
            return Err("the family does not stand still".to_owned());
        }
        let to_home = family.receiver == Receiver::Deputy;
        let next = pursuit::take(family.guest.is_ending(), to_home, to_home && family.guest.settle_all());
        match next {
            Pursuit::Done => self.send_rest(ask, transfer)?,
            _ => tracing::debug!(calls = ?family.guest.unsettled(), "home has yet to answer"),
        }
        Ok(next)
    }

    /// Sends memory while the family runs.
    pub(super) fn copy(
        &mut self,
        epoch: Epoch,
        (pages, key): (SocketAddr, KeyHash),
        transfer: u64,
        rounds: bool,
    ) -> Result<(), String> {
        let Stage::Living(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        family.receiver = if key == self.home_key { Receiver::Deputy } else { Receiver::Vessel };
        let dialled = family.bulk.dial(pages, key);
        if family.receiver == Receiver::Deputy && self.terms.long_layouts {
            family.bulk.allow_parts();
        }
        let copied = match rounds {
            true => {
                let mut sources = sources(family)?;
                // Two that looked at the same memory would each take signs away from the other.
                sources.retain(|source| {
                    family.guest.processes().get(&source.pid).is_some_and(|process| !process.borrows_memory)
                });
                Some(family.bulk.copy(transfer, sources))
            }
            false => None,
        };
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            let sent = async {
                done(dialled).await?;
                match copied {
                    Some(copied) => done(copied).await,
                    None => Ok(Sent::default()),
                }
            };
            drop(events.send(Event::Copied(Ask::Copy(epoch), transfer, sent.await)));
        });
        Ok(())
    }

    pub(super) fn copied(&mut self, ask: Ask, transfer: u64, sent: Result<Sent, String>) {
        match sent {
            Ok(sent) => self.has_copied(ask, transfer, sent),
            Err(reason) => self.could_not(ask, reason),
        }
    }

    /// Has every thread stop, which they tell one by one. After an error the family is to go on.
    pub(super) fn freeze(&mut self, to_home: bool) -> Result<(), String> {
        let Stage::Living(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        family.guest.freeze(to_home).map_err(describe)
    }

    /// The family goes on here.
    pub(super) fn go_on(&mut self) {
        self.wanted = None;
        self.sending = None;
        self.forget_taken();
        if let Stage::Living(family) = &mut self.stage {
            family.bulk.stop();
            family.guest.thaw();
        }
    }

    /// Captures the family and starts to send the rest of its memory. Nothing waits for that here: its receiver may be
    /// gone, and home may then want the family to go on.
    fn send_rest(&mut self, ask: Ask, transfer: u64) -> Result<(), String> {
        let waiter = Rc::clone(&self.waiter);
        let Stage::Living(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        if family.guest.processes().is_empty() && !family.init.shared().numbers().is_empty() {
            // Home fetches what outlives it.
            return Err("the family has ended".to_owned());
        }
        let mut memory = Vec::new();
        for source in sources(family)? {
            let (layout, _) = layout::read(source.outer, &source.side).map_err(describe)?;
            memory.push((source, layout));
        }
        let layouts: Vec<(u32, Layout)> =
            memory.iter().map(|(source, layout)| (source.pid, layout.clone())).collect();
        let rest = family.bulk.rest(transfer, memory);
        // The pages thread reads memory while this one reads registers.
        let mut image = FamilyImage::default();
        for (pid, layout) in layouts {
            image.processes.push(capture_body(family, pid, layout, &waiter)?);
        }
        let (progress, events) = (Arc::clone(&family.progress), self.events.clone());
        self.sending = Some((ask, transfer, image));
        tokio::task::spawn_local(async move {
            let sent = reporting(done(rest), progress, &events).await;
            drop(events.send(Event::Sent(transfer, sent)));
        });
        Ok(())
    }

    /// The memory is sent, or cannot be.
    pub(super) fn sent(&mut self, transfer: u64, sent: Result<Rest, String>) {
        let taken = self.sending.take_if(|(_, sending, _)| *sending == transfer);
        let Some((ask, _, family)) = taken else { return };
        let whole = sent.and_then(|(sent, sum)| Ok((sent, sum.with(&family).map_err(describe)?)));
        match whole {
            Ok((sent, digest)) => self.has_taken(ask, (family, sent), Digest(digest)),
            Err(reason) => self.could_not(ask, reason),
        }
    }
}

/// Every process of the family, as the pages thread sees it.
fn sources(family: &Family) -> Result<Vec<Source>, String> {
    let mut sources = Vec::new();
    for (pid, process) in family.guest.processes() {
        sources.push(Source {
            pid: *pid,
            outer: process.outer,
            side: process.side(family.foothold),
            changed: Changed::Written,
            reports: Some(Arc::clone(&process.reports)),
            written: process.written.clone(),
            left_out: Vec::new(),
            reader: None,
        });
    }
    Ok(sources)
}

/// Whatever a frozen family has mapped meanwhile that cannot move.
fn ties(family: &Family) -> Result<(), String> {
    for (pid, process) in family.guest.processes() {
        let read = layout::read(process.outer, &process.side(family.foothold));
        if read.is_err() && sharers::is_ending(process.outer) {
            continue;
        }
        let (_, ties) = read.map_err(describe)?;
        if let Some(tie) = ties.first() {
            return Err(format!("process {pid}: {tie}"));
        }
    }
    Ok(())
}

fn capture_body(
    family: &mut Family,
    pid: u32,
    layout: Layout,
    waiter: &Waiter,
) -> Result<ProcessImage, String> {
    let foothold = family.foothold;
    let mut frozen = family.guest.take_threads(pid).ok_or("a process without threads")?;
    let access = Access::Trap { code: foothold.code(), scratch: foothold.scratch() };
    let seen = capture(&mut frozen, layout, access, waiter);
    family.guest.return_threads(frozen);
    let mut seen = seen.map_err(describe)?;
    family.guest.complete_image(pid, &mut seen);
    Ok(seen)
}

const NO_FAMILY: &str = "no family";
