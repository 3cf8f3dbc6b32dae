//! The stub process: an empty process with the right PID, in which the mappings of a body are recreated.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::wait::Event;
use machine::sys::{Errno, pidfd, uffd};
use rangemap::RangeSet;

use crate::arrive::blank::BlankProcess;
use crate::arrive::confinement::drop_privileges;
use crate::arrive::init::FamilyInitProcess;
use crate::arrive::mappings::{apply_madvise, discard_pages, install_guard_pages, map_anonymous};
use crate::arrive::merge;
use crate::arrive::relayout::plan_layout_steps;
use crate::arrive::sharing::SharedMemory;
use crate::cpu::UnsupportedRegisters;
use crate::leave::freeze::FrozenThread;
use crate::process::batch::SyscallBatch;
use crate::process::call_site::SYSCALL_INT3_CODE;
use crate::process::kill_guard::KillGuard;
use crate::process::remote::{Injector, READ_EXECUTE, READ_WRITE, mmap_args};
use crate::process::reserved_region::{ReservedRegion, SCRATCH_BYTES};
use crate::process::tracee::{Running, Stopped, TraceError, Waiter};
use crate::travel::image::{Backing, Layout, SpecialVma, Vma};
use crate::travel::pages::{PAGE, PageRun};
use crate::vdso::{self, Vdso, place_kernel_mappings};

/// An error from building a body. Terminating the family's init removes whatever was built.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// A process with this PID could not be started.
    #[error("starting a process with pid {pid:?}")]
    Spawn {
        /// The requested PID.
        pid: HomePid,
        /// The kernel's error; EEXIST if the PID is still in use.
        #[source]
        errno: Errno,
    },
    /// The image has a mapping or a page where homing keeps its own code.
    #[error("the program's memory overlaps the addresses that homing reserves")]
    InReservedRegion,
    /// The image has a thread, given by its home TID, that the body lacks.
    #[error("thread {0:?} of the new process has died")]
    MissingThread(HomePid),
    /// Accessing a file under `/proc` or the new process's memory failed.
    #[error("preparing the memory of the new process")]
    MemoryAccess(#[from] io::Error),
    /// An injected system call failed.
    #[error("restoring the state of the migrated process")]
    Ptrace(#[from] TraceError),
    /// The process has no `syscall` instruction at which calls could be injected.
    #[error("the process has no vDSO through which system calls could be injected")]
    NoCallSite,
    /// An operation on a descriptor of the new process failed.
    #[error("accessing a file descriptor of the process being restored")]
    FdOperation(#[source] Errno),
    /// This kernel's special mapping with the given name, such as `[vdso]`, differs from home's.
    #[error(
        "this node runs a different kernel than home, and home's version of homing does not send its \
         {0} mapping; install the same version on both"
    )]
    KernelMismatch(String),
    /// The program uses registers that this CPU lacks.
    #[error(transparent)]
    Cpu(#[from] UnsupportedRegisters),
}

/// A process that has its PID, mappings and userfaultfd, and a single stopped thread. It is killed when this is
/// dropped, and so by every step that fails.
#[derive(Debug)]
pub struct Stub {
    /// The PID at home.
    pub pid: HomePid,
    /// The PID in the warden's namespace.
    pub outer_pid: LocalPid,
    pub(crate) pidfd: KillGuard,
    /// The open `/proc/PID/mem` of the process.
    pub memory: File,
    /// The userfaultfd that serves missing pages and tracks writes.
    pub uffd: OwnedFd,
    /// The current memory layout of the process.
    pub layout: Layout,
    /// Location of this kernel's vDSO code in the process.
    pub vdso: Vdso,
    pub(crate) reserved_region: ReservedRegion,
    pub(crate) shared: SharedMemory,
    pub(crate) leader: Stopped,
}

impl Stub {
    /// Starts the process and creates all mappings of the layout, still without their pages. `home` is the vDSO that
    /// the program was using, if home has sent it.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn build(
        init: &FamilyInitProcess,
        waiter: &Waiter,
        pid: HomePid,
        layout: Layout,
        reserved_region: ReservedRegion,
        home: Option<&vdso::Image>,
    ) -> Result<Stub, BuildError> {
        Stub::from_blank(BlankProcess::spawn(init, waiter, pid, reserved_region)?, init, waiter, layout, home)
    }

    /// Like [`Stub::build`], for a process that has been started already.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn from_blank(
        blank: BlankProcess,
        init: &FamilyInitProcess,
        waiter: &Waiter,
        layout: Layout,
        home: Option<&vdso::Image>,
    ) -> Result<Stub, BuildError> {
        let BlankProcess { pid, outer_pid, pidfd, memory, reserved_region, task, mut batch } = blank;
        let mut remote = Injector::with_trap_code(waiter, task, reserved_region.code_address())?;
        let special = &layout.special_vmas;
        let vdso =
            clear_address_space(&mut remote, &mut batch, outer_pid, &memory, reserved_region, special, home)?;
        layout.vmas.iter().for_each(|vma| map_vma(&mut batch, vma, init.shared()));
        let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
        let remote_uffd =
            batch.run_ending_with(&mut remote, "opening a userfaultfd", libc::SYS_userfaultfd, [flags])?;
        let mut batch = SyscallBatch::default();
        let uffd = take_fd(&mut batch, &pidfd, remote_uffd)?;
        uffd::enable_features(uffd.as_fd(), uffd::UffdUse::ServePages).map_err(BuildError::FdOperation)?;
        drop_privileges(&mut remote, batch, (&memory, reserved_region), init.uid())?;
        register_file_mappings(&uffd, &layout.vmas)?;
        // A process that was created during the last round gets its layout only once, so install its guard pages now.
        install_guard_pages(&mut remote, &layout)?;
        let leader = remote.into_thread()?;
        let shared = init.shared().clone();
        Ok(Stub { pid, outer_pid, pidfd, memory, uffd, layout, vdso, reserved_region, shared, leader })
    }

    /// Updates the mappings to match a newer layout of the program, keeping the pages of mappings that remain.
    /// `discarded` lists pages that no longer have content; `is_final` means that the layout will not change again.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn apply_layout(
        mut self,
        waiter: &Waiter,
        layout: Layout,
        discarded: &[PageRun],
        is_final: bool,
    ) -> Result<Stub, BuildError> {
        let mut remote = Injector::with_trap_code(waiter, self.leader, self.reserved_region.code_address())?;
        let (mut batch, mut new) = (SyscallBatch::default(), Vec::new());
        for step in plan_layout_steps(&self.layout.vmas, &layout.vmas) {
            let Some(vma) = step.add_to_batch(&mut batch) else { continue };
            map_vma(&mut batch, &vma, &self.shared);
            new.push(vma);
        }
        let before = &self.layout.vmas;
        let is_unchanged =
            |vma: &Vma| before.get(before.partition_point(|old| old.start < vma.start)) == Some(vma);
        layout.vmas.iter().filter(|vma| !is_unchanged(vma)).for_each(|vma| apply_madvise(&mut batch, vma));
        batch.run(&mut remote)?;
        discard_pages(&mut remote, &layout, discarded)?;
        register_file_mappings(&self.uffd, &new)?;
        if is_final {
            merge::merge_split_mappings(&mut remote, self.outer_pid, &layout)?;
            install_guard_pages(&mut remote, &layout)?;
        }
        self.layout = layout;
        self.leader = remote.into_thread()?;
        Ok(self)
    }

    /// Keeps these pages of a new stub process unpopulated: a write to a neighbour must not fill them with a huge page.
    ///
    /// # Errors
    /// Fails if the process dies.
    pub fn keep_pages_unpopulated(mut self, waiter: &Waiter, holes: &[PageRun]) -> Result<Stub, BuildError> {
        if !holes.is_empty() {
            let mut remote =
                Injector::with_trap_code(waiter, self.leader, self.reserved_region.code_address())?;
            discard_pages(&mut remote, &self.layout, holes)?;
            self.leader = remote.into_thread()?;
        }
        Ok(self)
    }

    /// Unmaps the previous program's memory, so that the process can be reused for a new program.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub fn reset(
        mut self,
        waiter: &Waiter,
        special: &[SpecialVma],
        home: Option<&vdso::Image>,
    ) -> Result<Stub, BuildError> {
        let Stub { outer_pid, reserved_region, .. } = self;
        let mut remote = Injector::with_trap_code(waiter, self.leader, reserved_region.code_address())?;
        let (memory, mut batch) = (&self.memory, SyscallBatch::default());
        self.vdso =
            clear_address_space(&mut remote, &mut batch, outer_pid, memory, reserved_region, special, home)?;
        batch.run(&mut remote)?;
        self.layout = Layout { special_vmas: special.to_vec(), ..Layout::default() };
        self.leader = remote.into_thread()?;
        Ok(self)
    }
}

/// Maps one VMA according to its backing.
fn map_vma(batch: &mut SyscallBatch, vma: &Vma, shared: &SharedMemory) {
    match vma.backing {
        Backing::Shared { .. } => shared.add_mapping(batch, vma, false),
        Backing::Anonymous | Backing::Stack | Backing::HomeFile | Backing::HomeShared => {
            map_anonymous(batch, vma)
        }
    }
}

/// Registers those of `vmas` whose content is at home with the userfaultfd.
fn register_file_mappings(uffd: &OwnedFd, vmas: &[Vma]) -> Result<(), BuildError> {
    let at_home = vmas.iter().filter(|vma| matches!(vma.backing, Backing::HomeFile | Backing::HomeShared));
    // One call covers adjacent mappings.
    for range in at_home.map(|vma| vma.start..vma.end).collect::<RangeSet<u64>>() {
        uffd::register(
            uffd.as_fd(),
            range.start,
            range.end - range.start,
            uffd::RegisterMode::MissingAndWrites,
        )
        .map_err(BuildError::FdOperation)?;
    }
    Ok(())
}

/// Waits for the stop that follows an interrupt. An exec event is skipped, because there the result of execve would
/// still overwrite `rax`. A signal-delivery stop also counts, and its signal is returned so that it is not lost.
///
/// # Errors
/// Fails if the task dies.
pub fn wait_for_interrupt_stop(waiter: &Waiter, mut task: Running) -> Result<FrozenThread, TraceError> {
    loop {
        match waiter.wait_for_stop(task)? {
            (task, Event::Stop(_)) => return Ok(FrozenThread { task, signal: None }),
            (task, Event::Signal(_)) => return Ok(FrozenThread { signal: Some(task.signal_info()?), task }),
            (other_stop, _) => task = other_stop.resume_to_stop()?,
        }
    }
}

/// Maps homing's code page and scratch area in a process and writes the code. Returns the start of the batch that must
/// run next: its first call makes the scratch area writable, before any result is stored there.
///
/// # Errors
/// Fails if the address range is in use or the process dies.
pub(crate) fn map_reserved_region(
    remote: &mut Injector<'_>,
    memory: &File,
    reserved_region: ReservedRegion,
) -> Result<SyscallBatch, BuildError> {
    let fixed = libc::MAP_FIXED_NOREPLACE;
    let args = mmap_args(reserved_region.code_address(), PAGE + SCRATCH_BYTES, READ_EXECUTE, fixed);
    remote.call_checked("mapping the reserved region", libc::SYS_mmap, args)?;
    memory.write_all_at(&SYSCALL_INT3_CODE, reserved_region.code_address())?;
    let mut batch = SyscallBatch::default();
    let args = [reserved_region.scratch_address(), SCRATCH_BYTES, READ_WRITE.into()];
    batch.push_required("making the memory for call arguments writable", libc::SYS_mprotect, args);
    Ok(batch)
}

/// Unmaps everything except the reserved region and the kernel's own mappings, and moves those to where the program
/// expects them. The caller must run the calls that remain in `batch`.
fn clear_address_space(
    remote: &mut Injector<'_>,
    batch: &mut SyscallBatch,
    outer_pid: LocalPid,
    memory: &File,
    kept: ReservedRegion,
    special: &[SpecialVma],
    home: Option<&vdso::Image>,
) -> Result<Vdso, BuildError> {
    if special.iter().any(|vma| kept.overlaps(vma.start..vma.end)) {
        return Err(BuildError::InReservedRegion);
    }
    let maps = procfs::maps(outer_pid)?;
    for map in maps.iter().filter(|map| !map.is_vdso_related() && !kept.range().contains(&map.start)) {
        let args = [map.start, map.end - map.start];
        batch.push_required("emptying the stub process's memory", libc::SYS_munmap, args);
    }
    place_kernel_mappings(remote, batch, maps, memory, kept.guest_vdso_address(), special, home)
}

/// Moves a descriptor out of the traced process: duplicates it into this process, and adds the call that closes it
/// there to `batch`.
pub(crate) fn take_fd(
    batch: &mut SyscallBatch,
    pidfd: &impl AsFd,
    remote_fd: u64,
) -> Result<OwnedFd, BuildError> {
    let raw = RawFd::try_from(remote_fd).map_err(|_| BuildError::FdOperation(Errno(libc::EBADF)))?;
    let fd = pidfd::get_fd(pidfd.as_fd(), raw).map_err(BuildError::FdOperation)?;
    batch.push_required("closing a descriptor", libc::SYS_close, [remote_fd]);
    Ok(fd)
}
