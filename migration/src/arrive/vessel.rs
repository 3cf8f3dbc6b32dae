//! An empty process under the right pid, with the mappings of the body that is to live in it.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;

use crate::arrive::confinement::confine;
use crate::arrive::init::FamilyInit;
use crate::arrive::mappings::{advise, drop_pages, guard, map};
use crate::arrive::relayout::{Held, plan};
use crate::arrive::sharing::SharedMemory;
use crate::arrive::{huge_pages, mend};
use crate::cpu::Unfit;
use crate::leave::freeze::FrozenThread;
use crate::process::batch::Batch;
use crate::process::foothold::{Foothold, SCRATCH_BYTES};
use crate::process::landing::TRAP_CODE;
use crate::process::remote::Remote;
use crate::process::tracee::{Running, Stopped, TraceError, Waiter};
use crate::procfs;

use crate::sys::ptrace::{EXIT_KILL, NO_CALL, OPTIONS, Registers};
use crate::sys::wait::Event;
use crate::sys::{Errno, pidfd, spawn, uffd};
use crate::travel::image::{Backing, Layout, SpecialVma, Vma};
use crate::travel::pages::Run;
use crate::vdso::{self, Site, Vdso, place};

/// Why a body could not be built. Nothing of it is left once its init is told to end.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The pid could not be had.
    #[error("starting a process with pid {pid}")]
    Spawn {
        /// The pid.
        pid: u32,
        /// EEXIST: still taken.
        #[source]
        errno: Errno,
    },
    /// A file under `/proc`, or memory of the new process.
    #[error("preparing the memory of the new process")]
    Memory(#[source] io::Error),
    /// An injected call.
    #[error("building the process")]
    Trace(#[from] TraceError),
    /// A descriptor of the new process.
    #[error("fetching a descriptor of the new process")]
    Descriptor(#[source] Errno),
    /// The kernel's own mappings differ.
    #[error(
        "this node has another kernel than home, whose version of homing does not tell its {0} mapping; install the same version on both"
    )]
    Special(String),
    /// The program uses what this processor lacks.
    #[error(transparent)]
    Processor(#[from] Unfit),
}

impl From<io::Error> for BuildError {
    fn from(error: io::Error) -> BuildError {
        BuildError::Memory(error)
    }
}

/// A process that has its pid, its mappings and its userfaultfd, and one thread that stands still.
#[derive(Debug)]
pub struct Vessel {
    /// The pid at home.
    pub pid: u32,
    /// The pid as the warden sees it.
    pub outer: u32,
    /// Names the process without the risk of reuse.
    pub pidfd: OwnedFd,
    /// `/proc/OUTER/mem`.
    pub memory: File,
    /// Serves missing pages and tracks writes.
    pub uffd: OwnedFd,
    /// Its layout.
    pub layout: Layout,
    /// Where it has code of this kernel.
    pub vdso: Vdso,
    pub(crate) foothold: Foothold,
    pub(crate) shared: SharedMemory,
    pub(crate) leader: Stopped,
}

impl Vessel {
    /// Starts the process and maps everything that the layout names; the pages are still missing. `home` is the vdso that
    /// the program knows, if home has told it.
    ///
    /// # Errors
    /// Each step's.
    pub fn build(
        init: &FamilyInit,
        waiter: &Waiter,
        pid: u32,
        layout: Layout,
        foothold: Foothold,
        home: Option<&vdso::Image>,
    ) -> Result<Vessel, BuildError> {
        let pidfd = init.spawn(pid).map_err(|errno| BuildError::Spawn { pid, errno })?;
        let outer = pid_behind(&pidfd)?;
        let task = Running::seize(outer, OPTIONS | EXIT_KILL)?;
        task.interrupt()?;
        let mut task = settled_stop(waiter, task)?.task;
        let memory = OpenOptions::new().read(true).write(true).open(format!("/proc/{outer}/mem"))?;
        task = take_foothold(waiter, task, &memory, foothold)?;
        let mut remote = Remote::trapping(waiter, task, foothold.code())?;
        clear(&mut remote, outer, foothold)?;
        let site = Site { outer, memory: &memory, foothold };
        let vdso = place(&mut remote, &site, &layout.special, home)?;
        let mut batch = Batch::default();
        layout.vmas.iter().for_each(|vma| map_any(&mut batch, vma, init.shared()));
        batch.run(&mut remote)?;
        let uffd = open_uffd(&mut remote, &pidfd)?;
        confine(&mut remote, (&memory, foothold), init.user())?;
        for vma in layout.vmas.iter().filter(|vma| vma.backing == Backing::Home) {
            watch(&uffd, vma)?;
        }
        init.keep(uffd.as_fd()).map_err(BuildError::Descriptor)?;
        // One that was born during the last round is told of once.
        guard(&mut remote, &layout)?;
        let leader = remote.release()?;
        let shared = init.shared().clone();
        Ok(Vessel { pid, outer, pidfd, memory, uffd, layout, vdso, foothold, shared, leader })
    }

    /// Follows the mappings of a program that still runs; pages of mappings that stay are kept. `gone` are pages that
    /// hold nothing any more; `still` says that these are its final mappings.
    ///
    /// # Errors
    /// Each step's.
    pub fn lay_out(
        mut self,
        waiter: &Waiter,
        layout: Layout,
        gone: &[Run],
        still: bool,
    ) -> Result<Vessel, BuildError> {
        let mut remote = Remote::trapping(waiter, self.leader, self.foothold.code())?;
        let held: Vec<Held> = self.layout.vmas.iter().map(Held::from).collect();
        let (mut batch, mut new) = (Batch::default(), Vec::new());
        for step in plan(&held, &layout.vmas) {
            let Some(vma) = step.change(&mut batch) else { continue };
            map_any(&mut batch, &vma, &self.shared);
            new.push(vma);
        }
        let before = &self.layout.vmas;
        let is_known =
            |vma: &Vma| before.get(before.partition_point(|known| known.start < vma.start)) == Some(vma);
        layout.vmas.iter().filter(|vma| !is_known(vma)).for_each(|vma| advise(&mut batch, vma));
        batch.run(&mut remote)?;
        empty(&mut remote, &layout, gone)?;
        new.iter().filter(|vma| vma.backing == Backing::Home).try_for_each(|vma| watch(&self.uffd, vma))?;
        if still {
            mend::whole(&mut remote, self.outer, &layout)?;
            guard(&mut remote, &layout)?;
        }
        self.layout = layout;
        self.leader = remote.release()?;
        Ok(self)
    }

    /// Keeps these pages of a new vessel empty when their neighbours are written.
    ///
    /// # Errors
    /// When the process dies.
    pub fn keep_empty(mut self, waiter: &Waiter, holes: &[Run]) -> Result<Vessel, BuildError> {
        if !holes.is_empty() {
            let mut remote = Remote::trapping(waiter, self.leader, self.foothold.code())?;
            empty(&mut remote, &self.layout, holes)?;
            self.leader = remote.release()?;
        }
        Ok(self)
    }

    /// Forgets the memory of a former program: the process will be another one's.
    ///
    /// # Errors
    /// Each step's.
    pub fn renew(
        mut self,
        waiter: &Waiter,
        special: &[SpecialVma],
        home: Option<&vdso::Image>,
    ) -> Result<Vessel, BuildError> {
        let mut remote = Remote::trapping(waiter, self.leader, self.foothold.code())?;
        clear(&mut remote, self.outer, self.foothold)?;
        let site = Site { outer: self.outer, memory: &self.memory, foothold: self.foothold };
        self.vdso = place(&mut remote, &site, special, home)?;
        self.layout = Layout { special: special.to_vec(), ..Layout::default() };
        self.leader = remote.release()?;
        Ok(self)
    }

    /// Ends the process: nothing is to live in it.
    pub fn end(self) {
        // One that is gone already needs no end.
        let _ = pidfd::send_signal(self.pidfd.as_fd(), libc::SIGKILL);
    }
}

/// Drops these pages, and keeps a huge page from filling them.
fn empty(remote: &mut Remote<'_>, layout: &Layout, holes: &[Run]) -> Result<(), TraceError> {
    huge_pages::prevent(remote, layout, holes)?;
    let mut batch = Batch::default();
    drop_pages(&mut batch, holes);
    batch.run(remote)
}

/// Maps one VMA, from whatever it is.
fn map_any(batch: &mut Batch, vma: &Vma, shared: &SharedMemory) {
    match vma.backing {
        Backing::Shared { .. } => shared.add_mapping(batch, vma, false),
        Backing::Zero | Backing::Stack | Backing::Home => map(batch, vma),
    }
}

fn watch(uffd: &OwnedFd, vma: &Vma) -> Result<(), BuildError> {
    uffd::register(uffd.as_fd(), vma.start, vma.len(), uffd::Watch::MissingAndWrites)
        .map_err(BuildError::Descriptor)
}

/// The pid of a process, as this process sees it, from its descriptor.
fn pid_behind(pidfd: &OwnedFd) -> io::Result<u32> {
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd()))?;
    text.lines()
        .find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok())
        .ok_or_else(|| io::Error::other("a pidfd without a pid"))
}

/// The stop after an interrupt, past the end of execve: at its event the call's result would still overwrite `rax`.
/// A signal that is about to be delivered makes a stop there, too, and must not get lost.
///
/// # Errors
/// When the task dies.
pub fn settled_stop(waiter: &Waiter, task: Running) -> Result<FrozenThread, TraceError> {
    let mut task = task;
    loop {
        match waiter.next(task)? {
            (task, Event::Stop(_)) => return Ok(FrozenThread { task, signal: None }),
            (task, Event::Signal(_)) => {
                let signal = Some(task.signal_info()?);
                return Ok(FrozenThread { task, signal });
            }
            (passing, _) => task = passing.resume_to_stop()?,
        }
    }
}

/// Maps the code page and the scratch area with the help of code in the stub's own page.
fn take_foothold(
    waiter: &Waiter,
    task: Stopped,
    memory: &File,
    foothold: Foothold,
) -> Result<Stopped, BuildError> {
    let first = spawn::STUB_PAGE + spawn::STUB_BYTES / 2;
    memory.write_all_at(&TRAP_CODE, first)?;
    // The stub waits in pause(2): its number must be forgotten, or the kernel would restart it over our registers.
    task.set_registers(&Registers { orig_rax: NO_CALL, ..task.registers()? })?;
    let mut remote = Remote::trapping(waiter, task, first)?;
    occupy(&mut remote, memory, foothold)?;
    Ok(remote.release()?)
}

/// Maps homing's code page and scratch area in a process and writes the code.
///
/// # Errors
/// When the range is taken or the process dies.
pub fn occupy(remote: &mut Remote<'_>, memory: &File, foothold: Foothold) -> Result<(), BuildError> {
    let fixed = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
    let code = (libc::PROT_READ | libc::PROT_EXEC) as u64;
    let data = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let args = [foothold.code(), PAGE, code, fixed, u64::MAX, 0];
    remote.must("mapping the code page", libc::SYS_mmap, args)?;
    let args = [foothold.scratch(), SCRATCH_BYTES, data, fixed, u64::MAX, 0];
    remote.must("mapping the scratch area", libc::SYS_mmap, args)?;
    memory.write_all_at(&TRAP_CODE, foothold.code())?;
    Ok(())
}

/// Unmaps everything but the foothold and the kernel's own mappings.
fn clear(remote: &mut Remote<'_>, outer: u32, foothold: Foothold) -> Result<(), BuildError> {
    for map in procfs::maps(outer)? {
        if !map.is_special() && !foothold.range().contains(&map.start) {
            remote.must(
                "clearing the process",
                libc::SYS_munmap,
                [map.start, map.end - map.start, 0, 0, 0, 0],
            )?;
        }
    }
    Ok(())
}

fn open_uffd(remote: &mut Remote<'_>, pidfd: &OwnedFd) -> Result<OwnedFd, BuildError> {
    let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;
    let number = remote.must("opening a userfaultfd", libc::SYS_userfaultfd, [flags, 0, 0, 0, 0, 0])?;
    let fd = fetch(remote, pidfd, number)?;
    uffd::enable(fd.as_fd(), uffd::Purpose::Serving).map_err(BuildError::Descriptor)?;
    Ok(fd)
}

/// Takes a descriptor out of the process: a duplicate here, none left there.
pub(crate) fn fetch(remote: &mut Remote<'_>, pidfd: &OwnedFd, number: u64) -> Result<OwnedFd, BuildError> {
    let raw = RawFd::try_from(number).map_err(|_| BuildError::Descriptor(Errno(libc::EBADF)))?;
    let fd = pidfd::get_fd(pidfd.as_fd(), raw).map_err(BuildError::Descriptor)?;
    remote.must("closing a descriptor", libc::SYS_close, [number, 0, 0, 0, 0, 0])?;
    Ok(fd)
}

const PAGE: u64 = 4096;
