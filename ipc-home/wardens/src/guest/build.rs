//! Builds an incoming family at the guest: first stub processes, then bodies, and later the programs that it executes.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use handoff::{Digest, HandoffRequest};
use ipc_home::guest::{Guest, ReadOnly};
use migration::arrive::body::{Body, FilterInstruction};
use migration::arrive::cgroups::FamilyCgroups;
use migration::arrive::init::FamilyInit;
use migration::arrive::stub::{BuildError, Stub};
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use migration::travel::digest::Transfer;
use migration::travel::image::{FamilyImage, ProcessImage};
use transport::{Epoch, KeyHash};

use super::clocks::{self, Estimate};
use super::progress::with_progress_reports;
use super::{Arrival, Event, Family, GuestWarden, Stage};
use crate::bulk::{Bulk, MappingRequest, Receiver, Target};
use crate::clocks::Clocks;
use crate::common::{await_reply, describe};
use crate::link::LinkMonitor;
use crate::memory::LayoutPlan;
use crate::messages::ToHome;

/// The parameters of home's `Prepare` request.
pub(super) struct Preparation {
    pub(super) epoch: Epoch,
    pub(super) reserved_region: ReservedRegion,
    pub(super) transfer: u64,
    pub(super) pages_from: Option<KeyHash>,
    pub(super) lease: Duration,
    pub(super) clocks: Estimate,
}

impl GuestWarden {
    /// Requests home's clocks. The preparation is deferred until the clock offset has been measured.
    pub(super) fn request_clocks(&mut self, mut preparation: Preparation) -> Result<(), String> {
        let query_id = preparation.clocks.start_query(clocks::local_clocks().map_err(describe)?);
        self.preparation = Some(preparation);
        self.control.send(ToHome::AskClocks(query_id), Bytes::new());
        Ok(())
    }

    pub(super) fn on_clocks_reply(&mut self, query_id: u64, home: Clocks) {
        let Some(mut preparation) = self.preparation.take() else { return };
        let request = HandoffRequest::Prepare(preparation.epoch);
        let done = clocks::local_clocks().map_err(describe).and_then(|now| {
            if preparation.clocks.on_reply(query_id, home, now) {
                return self.request_clocks(preparation);
            }
            self.prepare(preparation)?;
            self.step_completed(request, None);
            Ok(())
        });
        if let Err(reason) = done {
            self.step_failed(request, reason);
        }
    }

    fn prepare(&mut self, preparation: Preparation) -> Result<(), String> {
        let Preparation { reserved_region, transfer, pages_from, lease, clocks, epoch: _ } = preparation;
        let offsets = clocks.offsets().ok_or("the home node did not report its clocks")?;
        // Create the namespaces first. That requires a single-threaded process, and the pages thread would be a second
        // thread.
        self.groups =
            FamilyCgroups::for_family(self.settings.node_id, self.settings.family_memory, self.nice);
        let init = FamilyInit::start(offsets, &self.groups, self.settings.family_memory).map_err(describe)?;
        let progress = Arc::default();
        let (bulk, mut mapping_requests) = Bulk::start(
            Arc::clone(&self.key),
            self.settings.ip,
            self.settings.ports.clone(),
            lease,
            Arc::clone(&progress),
        )
        .map_err(describe)?;
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            while let Some(mapping_request) = mapping_requests.recv().await {
                drop(events.send(Event::Memory(mapping_request)));
            }
        });
        bulk.expect(transfer);
        bulk.allow(pages_from.unwrap_or(self.home_key));
        bulk.allow(self.home_key);
        let events = self.events.clone();
        let on_contact = move |_| drop(events.send(Event::Contact));
        self.link =
            Some(LinkMonitor::watch(Rc::clone(&self.endpoint), self.connection.clone(), lease, on_contact));
        let mut guest = Guest::new(reserved_region, Rc::clone(&self.waiter), self.terms, self.key.hash());
        let shared_limit = migration::arrive::cgroups::memory_left_bytes().unwrap_or(u64::MAX);
        guest.limit_memory(self.settings.family_memory.min(shared_limit));
        self.stage = Stage::Building(Family {
            init,
            bulk,
            progress,
            clocks,
            reserved_region,
            home_vdso: self.home_vdso.clone(),
            guest,
            stubs: HashMap::new(),
            receiver: Receiver::Stub,
            is_from_home: pages_from.is_none(),
        });
        Ok(())
    }

    /// Serves queued mapping requests in order, until one has to wait.
    pub(super) fn set_up_mappings(&mut self) {
        while let Some(mapping_request) = self.mapping_requests.pop_front() {
            if self.cancelled_transfers.contains(&mapping_request.transfer) {
                let _ = mapping_request
                    .done
                    .send(Err("the home node cancelled the transfer of this program".into()));
                continue;
            }
            let (Stage::Building(family) | Stage::Active(family)) = &mut self.stage else { return };
            if let Some((memory, bytes)) = mapping_request.plan.shared_memory() {
                let place = family.allocate_shared(memory, bytes, &mapping_request.plan).map_err(describe);
                let _ = mapping_request.done.send(place.map(Some).map_err(Into::into));
                continue;
            }
            if family.guest.processes().contains_key(&mapping_request.pid) {
                // The process has called `execve`. Its old body must exit first, which arrives as an event.
                family.guest.kill_process(mapping_request.pid);
                return self.mapping_requests.push_front(mapping_request);
            }
            let MappingRequest { pid, plan, done, transfer: _ } = mapping_request;
            let former = family.stubs.remove(&pid);
            let result = family.prepare_stub(former, &self.waiter, pid, plan);
            let target = result.map_err(describe).and_then(|stub| {
                let target = target(&stub);
                family.stubs.insert(pid, stub);
                target.map(Some)
            });
            // The receiver is gone if the transfer was cancelled.
            let _ = done.send(target.map_err(Into::into));
        }
    }

    /// Raises [`Event::Received`] once all memory of a transfer has arrived.
    pub(super) fn await_memory(&mut self, arrival: Arrival, transfer: u64) {
        let (Stage::Building(family) | Stage::Active(family)) = &self.stage else { return };
        let (received, events) = (family.bulk.wait_complete(transfer), self.events.clone());
        let progress = Arc::clone(&family.progress);
        tokio::task::spawn_local(async move {
            let received =
                with_progress_reports(await_reply(received), progress, &events).await.map_err(describe);
            drop(events.send(Event::Received(arrival, received)));
        });
    }

    pub(super) async fn received(&mut self, arrival: Arrival, received: Result<Transfer, String>) {
        match arrival {
            Arrival::Family(request @ HandoffRequest::Accept(_, expected), image) => {
                let total_digest = received.and_then(|memory_digest| {
                    memory_digest.finish_with(&image).map(Digest).map_err(describe)
                });
                let complete = match total_digest {
                    // Do not build a family whose digest does not match.
                    Ok(digest) if digest != expected => Ok(digest),
                    Ok(digest) => self.complete(&image).await.map(|()| digest),
                    Err(reason) => Err(reason),
                };
                match complete {
                    Ok(digest) => self.step_completed(request, Some(digest)),
                    Err(reason) => self.step_failed(request, reason),
                }
            }
            // Only `Accept` requests carry a family.
            Arrival::Family(..) => {}
            Arrival::Program { image, transfer, digest: expected } => {
                let built = received.and_then(|memory_digest| {
                    let digest = memory_digest.finish_with(&image).map(Digest).map_err(describe)?;
                    if digest == expected {
                        self.build_program(&image)
                    } else {
                        Err(describe(crate::bulk::TransferError::DigestMismatch))
                    }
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
            family.complete_body(process, &self.waiter)?;
        }
        // Discard the stubs of processes that exited after their memory transfer began.
        family.stubs.drain().for_each(|(_, stub)| stub.kill());
        family.free_unmapped_copies(image)?;
        self.stage = Stage::Active(family);
        self.open_fetches().await?;
        self.apply_effects();
        Ok(())
    }

    fn build_program(&mut self, image: &ProcessImage) -> Result<(), String> {
        let Stage::Active(family) = &mut self.stage else {
            return Err("no process family is running on this guest".to_owned());
        };
        family.complete_body(image, &self.waiter)?;
        // A frozen family is resumed as a whole later.
        if !family.guest.is_freezing() {
            family.guest.start();
        }
        Ok(())
    }

    /// Kills a body, and cancels the transfer of its new program if one is given.
    pub(super) fn kill_body(&mut self, pid: u32, transfer: Option<u64>) {
        self.mapping_requests.retain(|mapping_request| mapping_request.pid != pid);
        let (Stage::Building(family) | Stage::Active(family)) = &mut self.stage else { return };
        if let Some(transfer) = transfer {
            // Its memory may still be in flight, and its mappings must not be created.
            family.bulk.refuse(transfer);
            self.cancelled_transfers.push_back(transfer);
            self.cancelled_transfers
                .drain(..self.cancelled_transfers.len().saturating_sub(CANCELLED_TRANSFERS_MAX));
        }
        family.guest.kill_process(pid);
        if let Some(stub) = family.stubs.remove(&pid) {
            stub.kill();
        }
    }
}

impl Family {
    fn prepare_stub(
        &self,
        former: Option<Stub>,
        waiter: &Waiter,
        pid: u32,
        plan: LayoutPlan,
    ) -> Result<Stub, BuildError> {
        let LayoutPlan { layout, is_new_program, empty_pages, is_frozen } = plan;
        let home = self.home_vdso.as_ref();
        let stub = match former {
            None => {
                let stub = Stub::build(&self.init, waiter, pid, layout, self.reserved_region, home)?;
                return stub.keep_empty(waiter, &empty_pages);
            }
            Some(stub) if is_new_program => stub.reset(waiter, &layout.special, home)?,
            Some(stub) => stub,
        };
        stub.apply_layout(waiter, layout, &empty_pages, is_frozen)
    }

    /// Turns a stub process whose memory is complete into a body.
    fn complete_body(&mut self, image: &ProcessImage, waiter: &Waiter) -> Result<(), String> {
        let stub = self
            .stubs
            .remove(&image.pid)
            .ok_or("received registers for a process whose memory has not arrived")?;
        self.guest.set_limits(image.pid, stub.outer_pid, image.restrictions.limits);
        let body = Body::complete(stub, image, &filter_of(image), &self.init, waiter).map_err(describe)?;
        self.guest.adopt(body, image);
        Ok(())
    }
}

fn target(stub: &Stub) -> Result<Target, String> {
    let memory = stub.memory.try_clone().map_err(describe)?;
    let uffd = stub.uffd.try_clone().map_err(describe)?;
    Ok(Target { memory, uffd: Some(uffd), staged: None })
}

/// Number of cancelled transfers to remember. It exceeds what can be in flight, because home sends programs one at a
/// time.
const CANCELLED_TRANSFERS_MAX: usize = 64;

fn filter_of(image: &ProcessImage) -> Vec<FilterInstruction> {
    ReadOnly::of(image)
        .filter()
        .into_iter()
        .map(|step| FilterInstruction { code: step.code, jt: step.jt, jf: step.jf, k: step.k })
        .collect()
}
