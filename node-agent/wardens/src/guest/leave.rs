//! Freezes the family at a guest and sends it to its next location.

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
    /// Queues a step that home requested, to be performed once the family is ready.
    pub(super) fn want(&mut self, wanted: Wanted) {
        self.wanted = Some(wanted);
        self.wanted_since = Instant::now();
    }

    /// Advances the pending step if the family is ready. Whatever blocks it ends with an event, after which this is
    /// called again.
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
            // The memory is being sent, and the reply follows when that completes.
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
            // During an `execve` the process has neither its old body nor its new one.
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
            return Err("cannot capture the family because it is not frozen".to_owned());
        }
        let to_home = family.receiver == Receiver::Deputy;
        let next = pursuit::take(family.guest.is_ending(), to_home, to_home && family.guest.settle_all());
        match next {
            Pursuit::Done => self.send_rest(ask, transfer)?,
            _ => tracing::debug!(calls = ?family.guest.unsettled(), "waiting for the home node to complete pending calls"),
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
                // Two trackers on the same address space would clear each other's dirty bits.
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

    /// Tells every thread to stop; the stops arrive as separate events. After an error the caller must resume the
    /// family.
    pub(super) fn freeze(&mut self, to_home: bool) -> Result<(), String> {
        let Stage::Living(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        family.guest.freeze(to_home).map_err(describe)
    }

    /// Cancels any outgoing migration and resumes the family here.
    pub(super) fn go_on(&mut self) {
        self.wanted = None;
        self.sending = None;
        self.forget_taken();
        if let Stage::Living(family) = &mut self.stage {
            family.bulk.stop();
            family.guest.thaw();
        }
    }

    /// Captures the family and starts sending its remaining memory. It does not wait for the transfer, because the
    /// receiver may be gone and home may then ask the family to resume.
    fn send_rest(&mut self, ask: Ask, transfer: u64) -> Result<(), String> {
        let waiter = Rc::clone(&self.waiter);
        let Stage::Living(family) = &mut self.stage else { return Err(NO_FAMILY.to_owned()) };
        if family.guest.processes().is_empty() && !family.init.shared().numbers().is_empty() {
            // Home fetches the shared memory that outlives the family separately.
            return Err("all processes of the family have exited".to_owned());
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

    /// Handles the completion or failure of the final memory transfer.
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

/// Describes every process of the family for the pages thread.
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

/// Fails if the frozen family has created a mapping that cannot be migrated.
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
    let mut frozen = family.guest.take_threads(pid).ok_or("cannot capture a process that has no threads")?;
    let access = Access::Trap { code: foothold.code(), scratch: foothold.scratch() };
    let seen = capture(&mut frozen, layout, access, waiter);
    family.guest.return_threads(frozen);
    let mut seen = seen.map_err(describe)?;
    family.guest.complete_image(pid, &mut seen);
    Ok(seen)
}

const NO_FAMILY: &str = "no process family is running on this guest";
