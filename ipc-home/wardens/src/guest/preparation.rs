//! Serves home's `Prepare` request: measures the offset of home's clocks, and then creates an empty family.

use std::collections::HashMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use handoff::HandoffRequest;
use ipc_home::guest::{FamilyPermissions, GuestFamily};
use ipc_home::store::{FamilyStore, PageStore};
use machine::time_namespace::Clocks;
use migration::arrive::cgroups::{self, FamilyCgroups};
use migration::arrive::init::FamilyInitProcess;
use migration::process::tracee::Waiter;
use migration::vdso;

use super::clocks::OffsetEstimate;
use super::error::StepError;
use super::family::Family;
use super::home_link::HomeLink;
use super::identity::WardenContext;
use super::low_memory::MemoryWatch;
use super::{Event, EventSender};
use crate::bulk::PagesThreadHandle;
use crate::messages::{PrepareRequest, ToHome};

/// Collects what is needed to create an empty family on this guest, and then creates it.
pub(super) struct FamilySetup {
    context: Rc<WardenContext>,
    waiter: Rc<Waiter>,
    events: EventSender,
    /// Home's vDSO, which the family's programs expect, if it is usable.
    home_vdso: Option<vdso::Image>,
    /// The permissions that home grants this family.
    permissions: FamilyPermissions,
    /// Home's request to prepare for the family while it waits for home's clock readings, with the offset measured so
    /// far.
    pending_request: Option<(PrepareRequest, OffsetEstimate)>,
    /// The cgroups that limit the family's resources on this node.
    pub(super) cgroups: FamilyCgroups,
}

impl FamilySetup {
    pub(super) fn new(context: Rc<WardenContext>, waiter: Rc<Waiter>, events: EventSender) -> FamilySetup {
        let (permissions, cgroups) = Default::default();
        FamilySetup { context, waiter, events, home_vdso: None, permissions, pending_request: None, cgroups }
    }

    pub(super) fn on_hello(&mut self, permissions: FamilyPermissions, vdso: vdso::Image, home: &HomeLink) {
        self.home_vdso = Some(vdso).filter(vdso::Image::is_usable);
        let file_cache = permissions.file_cache.min(file_cache::Mode::of_own_environment());
        if file_cache == file_cache::Mode::Off {
            home.send(ToHome::FileCacheOff);
        }
        self.permissions = FamilyPermissions { file_cache, ..permissions };
    }

    /// Asks home for its clock readings, and keeps `request` pending until the reply arrives.
    pub(super) fn query_clocks(
        &mut self,
        request: PrepareRequest,
        mut estimate: OffsetEstimate,
        home: &HomeLink,
    ) -> Result<(), StepError> {
        let query_id = estimate.start_query(Clocks::now().map_err(io::Error::from)?);
        self.pending_request = Some((request, estimate));
        home.send(ToHome::AskClocks(query_id));
        Ok(())
    }

    /// Handles home's clock readings. Queries them again if more samples are needed; otherwise creates the empty family
    /// and returns it as the result of home's `Prepare` request.
    pub(super) fn on_clocks_reply(
        &mut self,
        query_id: u64,
        home_clocks: Clocks,
        home: &mut HomeLink,
    ) -> Option<(HandoffRequest, Result<Family, StepError>)> {
        let (request, mut estimate) = self.pending_request.take()?;
        let step = HandoffRequest::Prepare(request.epoch);
        let result = match Clocks::now().map(|now| estimate.on_reply(query_id, home_clocks, now)) {
            Ok(true) => Err(self.query_clocks(request, estimate, home).err()?),
            Ok(false) => self.create_family(&request, estimate, home),
            Err(errno) => Err(StepError::Io(errno.into())),
        };
        Some((step, result))
    }

    fn create_family(
        &mut self,
        request: &PrepareRequest,
        clocks: OffsetEstimate,
        home: &mut HomeLink,
    ) -> Result<Family, StepError> {
        let PrepareRequest { reserved_region, transfer, pages_from, lease, is_point, epoch: _ } = *request;
        let WardenContext { settings, offer, key } = &*self.context;
        let memory_limit = settings.family_memory_limit;
        let offsets = clocks.time_namespace_offsets().ok_or(StepError::NoHomeClocks)?;
        // Create the namespaces first. That requires a single-threaded process, and the pages thread would be a second
        // thread.
        let cgroups = FamilyCgroups::for_family(settings.node_id, memory_limit, offer.needs.nice);
        self.cgroups =
            if settings.is_memory_limit_shared { cgroups.with_total(settings.node_id) } else { cgroups };
        if settings.is_memory_limit_shared && !self.permissions.allows_coming_home {
            self.cgroups.share_limit_with_user(offer.process.home, offer.needs.uid, memory_limit);
        }
        let init = FamilyInitProcess::start(offsets, &self.cgroups, memory_limit)?;
        if self.cgroups.has_rival_limit() {
            return Err(StepError::MemoryHeldByConfined);
        }
        let (progress, events) = (Arc::default(), self.events.clone());
        let forward = move |request| drop(events.send(Event::MappingRequest(request)));
        let bulk = PagesThreadHandle::start(key, settings, lease, Arc::clone(&progress), forward)?;
        bulk.ignore_transfers_before(transfer);
        if is_point {
            bulk.remember_as_point(transfer);
        }
        bulk.allow_peer(pages_from.unwrap_or(offer.home_key));
        bulk.allow_peer(offer.home_key);
        home.start_monitor(lease, self.events.clone());
        let mut guest =
            GuestFamily::new(reserved_region, Rc::clone(&self.waiter), self.permissions, key.hash());
        guest.set_monotonic_lead(clocks.monotonic_lead_ns().ok_or(StepError::NoHomeClocks)?);
        guest.pager.limit_memory(memory_limit.min(cgroups::memory_left_bytes().unwrap_or(u64::MAX)));
        if let Some(dir) = settings.control_socket.parent() {
            guest.bodies.uplink.limit_file_cache(file_cache::Budget::of_node(dir), offer.needs.uid);
        }
        // The agent has checked that the offer comes from the node that it names as home.
        match settings.control_socket.parent().map(PageStore::open) {
            Some(Ok(store)) => {
                guest.pager.use_store(FamilyStore::new(store, offer.process.home, offer.needs.uid))
            }
            Some(Err(error)) => tracing::debug!(%error, "cannot use the page store"),
            None => {}
        }
        Ok(Family {
            events: self.events.clone(),
            init,
            transfer_thread: bulk,
            transfer_progress: progress,
            clock_offset: clocks,
            reserved_region,
            home_vdso: self.home_vdso.clone(),
            supervisor: guest,
            memory_watch: MemoryWatch::start(&self.cgroups, settings, self.events.clone()),
            stubs: HashMap::new(),
            waiter: Rc::clone(&self.waiter),
            is_from_home: pages_from.is_none(),
        })
    }
}
