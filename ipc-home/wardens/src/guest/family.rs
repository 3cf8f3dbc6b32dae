//! The family at this guest: its namespaces, its stub processes, and the bodies that they become.

use std::borrow::Cow;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use ipc_home::guest::{GuestFamily, HomeSharedFilters, ReadOnlyMappings};
use machine::pid::HomePid;
use machine::procfs;
use migration::arrive::blank::BlankProcess;
use migration::arrive::body::Body;
use migration::arrive::filler::MemoryFiller;
use migration::arrive::init::FamilyInitProcess;
use migration::arrive::stub::{BuildError, Stub};
use migration::cpu::linker;
use migration::leave::capture::{InjectionMethod, capture};
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use migration::travel::image::{Backing, FamilyImage, Layout, ProcessImage, Vma};
use migration::travel::pages::{self, DirtyCriterion};
use migration::travel::program::ProgramImage;
use migration::vdso;

use super::EventSender;
use super::clocks::OffsetEstimate;
use super::error::StepError;
use super::low_memory::MemoryWatch;
use crate::bulk::{PageSink, PagesThreadHandle, Source, TransferProgress};
use crate::memory::LayoutPlan;
use crate::messages::ToHome;
use crate::point_store::SHARED_BYTES_MAX;

/// The lifecycle stage of the family at this guest.
pub(super) enum FamilyStage {
    Empty,
    /// Memory is arriving in stub processes.
    Building(Family),
    /// The bodies are complete. They may be running or frozen.
    Active(Family),
}

impl FamilyStage {
    pub(super) fn family(&mut self) -> Option<&mut Family> {
        match self {
            FamilyStage::Building(family) | FamilyStage::Active(family) => Some(family),
            FamilyStage::Empty => None,
        }
    }

    pub(super) fn active_family(&mut self) -> Result<&mut Family, StepError> {
        match self {
            FamilyStage::Active(family) => Ok(family),
            _ => Err(StepError::NoFamily),
        }
    }

    /// Returns the supervisor of the bodies, once they are complete.
    pub(super) fn supervisor(&mut self) -> Option<&mut GuestFamily> {
        self.active_family().ok().map(|family| &mut family.supervisor)
    }

    /// Sends the family home if memory is running out.
    pub(super) fn request_memory_check(&mut self) {
        if let Some(family) = self.family() {
            family.memory_watch.request_check();
        }
    }

    /// Turns the stub processes into frozen bodies. A failure drops the family.
    pub(super) fn complete_bodies(&mut self, image: &FamilyImage) -> Result<(), StepError> {
        let FamilyStage::Building(mut family) = std::mem::replace(self, FamilyStage::Empty) else {
            return Err(StepError::NotPrepared);
        };
        for process in &image.processes {
            let stub = family.stubs.remove(&process.pid).ok_or(StepError::MemoryNotReceived)?;
            family.complete_body(stub, process)?;
        }
        // Kill the stubs of processes that exited after their memory transfer began.
        family.stubs.clear();
        family.free_stale_shared_copies(image)?;
        *self = FamilyStage::Active(family);
        Ok(())
    }
}

/// Everything that exists on this guest for one family.
pub(super) struct Family {
    pub(super) events: EventSender,
    pub(super) init: FamilyInitProcess,
    pub(super) transfer_thread: PagesThreadHandle,
    /// Counts the bytes that the memory transfer thread sends and receives.
    pub(super) transfer_progress: Arc<TransferProgress>,
    /// Offset of the family's clocks from this node's.
    pub(super) clock_offset: OffsetEstimate,
    pub(super) reserved_region: ReservedRegion,
    /// Home's vDSO, which the family's programs expect, if it is usable.
    pub(super) home_vdso: Option<vdso::Image>,
    pub(super) supervisor: GuestFamily,
    pub(super) memory_watch: MemoryWatch,
    /// Stub processes that have not become bodies yet, by PID.
    pub(super) stubs: HashMap<HomePid, Stub>,
    pub(super) waiter: Rc<Waiter>,
    /// Whether the family came from home rather than from another guest.
    pub(super) is_from_home: bool,
}

impl Family {
    /// Creates or updates the stub process for `pid`, and returns the target for its pages.
    pub(super) fn prepare_stub(&mut self, pid: HomePid, plan: LayoutPlan) -> Result<PageSink, StepError> {
        let LayoutPlan { layout, is_new_program, empty_pages, is_frozen } = plan;
        let (waiter, vdso) = (&*self.waiter, self.home_vdso.as_ref());
        let stub = match self.stubs.remove(&pid) {
            None => Stub::build(&self.init, waiter, pid, layout, self.reserved_region, vdso)?
                .keep_pages_unpopulated(waiter, &empty_pages)?,
            Some(stub) => {
                let stub =
                    if is_new_program { stub.reset(waiter, &layout.special_vmas, vdso)? } else { stub };
                stub.apply_layout(waiter, layout, &empty_pages, is_frozen)?
            }
        };
        let stub = self.stubs.entry(pid).or_insert(stub);
        let is_plain = |vma: &&Vma| vma.backing == Backing::Anonymous && !vma.advice.huge;
        let anonymous = stub.layout.vmas.iter().filter(is_plain).map(|vma| vma.start..vma.end);
        let has_rounds = is_new_program && !is_frozen;
        let filler =
            has_rounds.then(|| MemoryFiller::new(anonymous, || stub.uffd.try_clone().ok())).flatten();
        Ok(PageSink {
            file_bytes: None,
            memory: stub.memory.try_clone()?,
            uffd: Some(stub.uffd.try_clone()?),
            staging: None,
            forbidden: vec![self.reserved_region.range()],
            filler,
        })
    }

    /// Starts the process for the next body of `pid`. Its previous body must have exited.
    pub(super) fn spawn_blank(&self, pid: HomePid) -> Result<BlankProcess, BuildError> {
        BlankProcess::spawn(&self.init, &self.waiter, pid, self.reserved_region)
    }

    /// Builds the frozen body of a process that has called `execve`, in `blank`, which has its PID.
    pub(super) fn build_program(
        &mut self,
        blank: BlankProcess,
        program: &ProgramImage,
    ) -> Result<(), StepError> {
        let (image, vdso) = (&program.process, self.home_vdso.as_ref());
        if program.written_pages.iter().any(|run| self.reserved_region.overlaps(run.start..run.end())) {
            return Err(BuildError::InReservedRegion.into());
        }
        let layout = image.layout.clone();
        let stub = Stub::from_blank(blank, &self.init, &self.waiter, layout, vdso)?;
        pages::write(&stub.memory, Some(&stub.uffd), &program.written_pages, &program.content)
            .map_err(StepError::Io)?;
        self.complete_body(stub, image)
    }

    /// Turns a stub process whose memory is complete into a body.
    fn complete_body(&mut self, stub: Stub, image: &ProcessImage) -> Result<(), StepError> {
        let mut image = Cow::Borrowed(image);
        let mdwe_flags = self.supervisor.mdwe_flags(&image);
        if mdwe_flags != image.mdwe_flags {
            image.to_mut().mdwe_flags = mdwe_flags;
        }
        let image = &*image;
        self.supervisor.set_limits(image.pid, stub.outer_pid, image.restrictions.limits);
        if let Some(size_address) = image.restrictions.xsave_size_address {
            linker::enlarge_xsave_area_at(&stub.memory, size_address).map_err(StepError::Io)?;
        }
        let filter = ReadOnlyMappings::from_image(image).seccomp_filter();
        let extra_filter = HomeSharedFilters::from_image(image).seccomp_filter();
        let body =
            Body::from_stub(stub, image, (&filter, extra_filter.as_deref()), &self.init, &self.waiter)?;
        self.supervisor.add_restored_body(body, image);
        Ok(())
    }

    /// Returns what is needed to read and send the memory of each process.
    pub(super) fn memory_sources(&self) -> Vec<Source> {
        let sources = self.supervisor.bodies.processes.iter().map(|(pid, process)| Source {
            pid: *pid,
            local_pid: process.outer_pid,
            site: process.layout_context(self.reserved_region),
            dirty_criterion: DirtyCriterion::WrittenSinceFetch,
            uffd_events: Some(Arc::clone(&process.uffd_events)),
            write_history: process.write_history.clone(),
            excluded_pages: Vec::new(),
            reader_uid: None,
        });
        sources.collect()
    }

    /// Returns the reply to [`ToGuest::Measure`](crate::messages::ToGuest::Measure).
    pub(super) fn measure(&mut self) -> ToHome {
        let shared = self.init.shared();
        let objects = shared.object_ids().into_iter().filter_map(|id| shared.range_of(id));
        let shared_bytes: u64 = objects.map(|range| range.end - range.start).sum();
        let bodies = &mut self.supervisor.bodies;
        let processes = bodies.processes.values().filter_map(|process| procfs::process(process.outer_pid));
        ToHome::Measured {
            bytes: processes.map(|process| process.rss_bytes).sum(),
            cpu_time: bodies.cpu_time(),
            has_large_shared_memory: shared_bytes > SHARED_BYTES_MAX,
        }
    }

    /// Captures the registers and the other state of one frozen process.
    pub(super) fn capture_body(&mut self, pid: HomePid, layout: Layout) -> Result<ProcessImage, StepError> {
        let mut frozen = self.supervisor.bodies.take_frozen_threads(pid).ok_or(StepError::NoThreads)?;
        let access = InjectionMethod::SyscallThenTrap {
            code: self.reserved_region.code_address(),
            scratch: self.reserved_region.scratch_address(),
            home_tids: &self.supervisor.bodies.home_tids,
        };
        let image = capture(&mut frozen, layout, access, &self.waiter);
        self.supervisor.bodies.put_back_threads(frozen);
        let mut image = image?;
        self.supervisor.complete_image(&mut image);
        Ok(image)
    }
}
