//! Turns a frozen original process into a deputy, once its body runs elsewhere.
//!
//! The deputy keeps its PID, files and file mappings, and its private memory is freed. It can then no longer run by
//! itself, so it is killed if its warden dies.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;

use machine::pid::LocalPid;
use machine::sys::Errno;
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, EXIT_KILL};
use machine::sys::signal;

use crate::arrive::restorer::ProcessRestorer;
use crate::arrive::stub::{BuildError, map_reserved_region};
use crate::leave::freeze::FrozenProcess;
use crate::leave::robust_lists::ListsInUse;
use crate::leave::unused::DeferredUnmaps;
use crate::process::batch::SyscallBatch;
use crate::process::call_site::RecoveryArea;
use crate::process::memory::open_memory;
use crate::process::remote::{Injector, READ_EXECUTE, READ_WRITE, mmap_args};
use crate::process::reserved_region::{ReservedRegion, SLOT_BYTES};
use crate::process::tracee::{Stopped, TraceError, Waiter};
use crate::travel::image::{NO_ALTERNATE_STACK, ProcessImage, SignalAction, ThreadImage};
use crate::travel::pages::PAGE;
use crate::vdso::Vdso;

/// A shadow thread that is stopped and has not made its first call yet.
#[derive(Debug)]
pub struct ShadowThread {
    /// ID of the thread.
    pub tid: LocalPid,
    /// The ptrace handle of the thread.
    pub task: Stopped,
}

/// Turns the frozen process into a deputy and maps call buffer slot n for its n-th thread. Its private memory is moved
/// aside and returned, for the caller to free gradually. Without an `area`, the first calls are injected at a `syscall`
/// instruction of the vDSO.
///
/// # Errors
/// Fails if a thread dies in the meantime. The body then has no deputy and must be killed.
pub fn turn_into_deputy(
    frozen: FrozenProcess,
    image: &ProcessImage,
    area: Option<&RecoveryArea>,
    reserved_region: ReservedRegion,
    waiter: &Waiter,
) -> Result<(Vec<ShadowThread>, DeferredUnmaps), BuildError> {
    let pid = frozen.pid;
    let images: HashMap<LocalPid, _> =
        image.threads.iter().map(|captured| (captured.tid.to_local_at_home(), captured)).collect();
    let mut shadows = Vec::new();
    let mut uncaught = Vec::new();
    let mut unused = DeferredUnmaps::for_layout(&image.layout, reserved_region);
    let lists = ListsInUse::read(pid, image)?;
    // Memory may be released only once no thread has an rseq area in it.
    let releases_at_once = matches!(image.threads.as_slice(), [only] if only.rseq.pointer == 0);
    for (index, thread) in frozen.threads.into_iter().enumerate() {
        let mut task = thread.task;
        let signal = thread.signal.map(|info| info.signo()).filter(|signal| !image.has_handler(*signal));
        uncaught.extend(signal.map(|signal| (task.tid(), signal)));
        task.set_options(BASE_PTRACE_OPTIONS | EXIT_KILL)?;
        let (memory, mut batch) = (open_memory(pid)?, SyscallBatch::default());
        if index == 0 {
            let mut remote = match area {
                Some(area) => Injector::with_recovery(waiter, task, area)?,
                None => {
                    let syscall_at = Vdso::from_mappings(&image.layout.special_vmas).syscall_address();
                    Injector::with_bare_syscall(waiter, task, syscall_at.ok_or(BuildError::NoCallSite)?)?
                }
            };
            batch = map_reserved_region(&mut remote, &memory, reserved_region)?;
            task = remote.into_thread()?;
        }
        let tid = task.tid();
        let remote = Injector::with_trap_code(waiter, task, reserved_region.code_address())?;
        let mut restorer = ProcessRestorer { remote, memory, reserved_region };
        let captured = images.get(&tid).ok_or(TraceError::Died(tid))?;
        let slot = u32::try_from(index).unwrap_or(u32::MAX);
        if !lists.keep_registered(&mut restorer, captured.tid, slot)? && captured.robust_list.0 != 0 {
            batch.push_required("clearing the robust futex list", libc::SYS_set_robust_list, [0, 24]);
        }
        restorer.unregister_thread_areas(&mut batch, captured)?;
        add_slot_mapping(&mut batch, reserved_region, slot);
        if index == 0 {
            restorer.reset_handlers(&mut batch, image)?;
        }
        if releases_at_once {
            release_memory(&mut restorer.remote, batch, (image, &lists.kept_pages), area, &mut unused)?;
        } else {
            batch.run(&mut restorer.remote)?;
        }
        let task = restorer.remote.into_thread()?;
        task.set_signal_mask(captured.signal_mask)?;
        shadows.push(ShadowThread { tid, task });
    }
    if !releases_at_once && !shadows.is_empty() {
        let ShadowThread { tid, task } = shadows.remove(0);
        let mask = task.signal_mask()?;
        let mut remote = Injector::with_trap_code(waiter, task, reserved_region.code_address())?;
        release_memory(&mut remote, SyscallBatch::default(), (image, &lists.kept_pages), area, &mut unused)?;
        let task = remote.into_thread()?;
        task.set_signal_mask(mask)?;
        shadows.insert(0, ShadowThread { tid, task });
    }
    for (tid, signal) in uncaught {
        // Resend the signal that was about to be delivered. This fails only if the thread has exited.
        let _ = signal::tgkill(pid, tid, signal);
    }
    Ok((shadows, unused))
}

/// Maps the buffer area of one shadow thread.
///
/// # Errors
/// Fails if the thread dies.
pub fn map_slot(remote: &mut Injector<'_>, region: ReservedRegion, index: u32) -> Result<(), TraceError> {
    // A single call does not use the batch loop, so other threads may be running.
    let mut batch = SyscallBatch::default();
    add_slot_mapping(&mut batch, region, index);
    batch.run(remote)
}

/// Maps the page of the shadow thread that has this slot, and returns its address, or `None` if the kernel refuses. The
/// page is never writable, which also suits a program with `PR_SET_MDWE`. Write to it through `/proc/PID/mem`.
///
/// # Errors
/// Fails if the thread dies.
pub fn map_thread_page(
    remote: &mut Injector<'_>,
    region: ReservedRegion,
    slot: u32,
) -> Result<Option<u64>, TraceError> {
    let Some(page) = region.thread_page(slot) else { return Ok(None) };
    let mapped =
        remote.call(libc::SYS_mmap, mmap_args(page, PAGE, READ_EXECUTE, libc::MAP_FIXED_NOREPLACE))?;
    // A page left by an earlier thread with this slot can be reused.
    Ok(matches!(mapped, Ok(_) | Err(Errno(libc::EEXIST))).then_some(page))
}

fn add_slot_mapping(batch: &mut SyscallBatch, region: ReservedRegion, index: u32) {
    let flags = libc::MAP_FIXED_NOREPLACE | libc::MAP_NORESERVE;
    let args = mmap_args(region.slot(index).get(), SLOT_BYTES, READ_WRITE, flags);
    // A slot left by an earlier thread with this index can be reused.
    batch.push_tolerating(libc::EEXIST, "mapping a call buffer", libc::SYS_mmap, args);
}

/// Releases private memory and the private copies of file pages. File mappings stay, and so do the pages with the
/// command line, for `ps`, and `kept_pages`. The calls that are already in `batch` are executed too.
fn release_memory(
    remote: &mut Injector<'_>,
    mut batch: SyscallBatch,
    (image, kept_pages): (&ProcessImage, &BTreeSet<u64>),
    area: Option<&RecoveryArea>,
    unused: &mut DeferredUnmaps,
) -> Result<(), TraceError> {
    let arguments = image.mm_fields.arg_start & !(PAGE - 1);
    for vma in &image.layout.vmas {
        if vma.is_file_backed() {
            // A locked mapping refuses the advice and keeps its copies, which only costs memory.
            batch.push_optional(libc::SYS_madvise, [vma.start, vma.len(), libc::MADV_DONTNEED as u64]);
            continue;
        }
        let has_arguments = image.mm_fields.arg_start != 0 && (vma.start..vma.end).contains(&arguments);
        for part in parts_without(vma.start..if has_arguments { arguments } else { vma.end }, kept_pages) {
            unused.defer_unmap(remote, &mut batch, part)?;
        }
    }
    for page in area.into_iter().flat_map(RecoveryArea::dirtied_pages) {
        // Errors are ignored: in a file mapping the page was discarded above, and an earlier one may no longer be
        // mapped.
        batch.push_optional(libc::SYS_madvise, [page, PAGE, libc::MADV_DONTNEED as u64]);
    }
    batch.run(remote)
}

/// Returns the parts of `range` that remain without these pages.
pub fn parts_without(range: Range<u64>, pages: &BTreeSet<u64>) -> impl Iterator<Item = Range<u64>> {
    let pages = pages.range(range.clone()).copied();
    let starts = [range.start].into_iter().chain(pages.clone().map(|page| page + PAGE));
    starts.zip(pages.chain([range.end])).map(|(start, end)| start..end).filter(|part| !part.is_empty())
}

/// Returns the signal action to install in the deputy in place of the program's. Home's kernel needs to know only which
/// signals are ignored and how children are reaped. The tracer intercepts signals that have a handler, so the default
/// action is enough for them, unless setting it would discard pending signals.
#[must_use]
pub fn deputy_sigaction(number: i32, action: SignalAction) -> SignalAction {
    let handler = match action.handler {
        handler @ (0 | SIG_IGN_HANDLER) => handler,
        _ if signal::in_set(signal::IGNORED_BY_DEFAULT, number) => DUMMY_HANDLER,
        _ => 0,
    };
    SignalAction { handler, flags: action.flags & CHILD_REAPING_FLAGS, ..SignalAction::default() }
}

impl ProcessRestorer<'_> {
    /// Unregisters the addresses that the kernel writes to, because their memory is about to be unmapped. With rseq
    /// still registered, the thread would get SIGSEGV at its next return to user mode.
    fn unregister_thread_areas(
        &mut self,
        batch: &mut SyscallBatch,
        thread: &ThreadImage,
    ) -> Result<(), BuildError> {
        let rseq = thread.rseq;
        if rseq.pointer != 0 {
            let args = [rseq.pointer, u64::from(rseq.size), RSEQ_UNREGISTER, u64::from(rseq.signature)];
            batch.push_required("unregistering rseq", libc::SYS_rseq, args);
        }
        if thread.clear_child_tid != 0 {
            batch.push_required("resetting clear_child_tid", libc::SYS_set_tid_address, [0]);
        }
        self.remote.clear_stack_pointer();
        if thread.alternate_stack != NO_ALTERNATE_STACK {
            self.write_scratch_words(&[0, libc::SS_DISABLE as u64, 0])?;
            let args = [self.reserved_region.scratch_address()];
            batch.push_required("disabling the alternate signal stack", libc::SYS_sigaltstack, args);
        }
        Ok(())
    }

    /// Replaces the program's signal handlers, which cannot run once its memory is gone.
    fn reset_handlers(&self, batch: &mut SyscallBatch, image: &ProcessImage) -> Result<(), BuildError> {
        let caught = image.actions.iter().filter(|(_, action)| action.is_caught());
        let replacements = caught.map(|&(signal, action)| (signal, deputy_sigaction(signal, action)));
        self.push_signal_actions(batch, ACTIONS_SCRATCH_OFFSET, replacements)
    }

    /// Sets one signal action.
    ///
    /// # Errors
    /// Fails if the process dies.
    pub fn set_sigaction(&mut self, signal: i32, action: SignalAction) -> Result<(), BuildError> {
        self.write_scratch(0, &action.to_bytes())?;
        let args = [u64::from(signal.unsigned_abs()), self.reserved_region.scratch_address(), 0, 8];
        self.remote.call_checked("setting a signal action", libc::SYS_rt_sigaction, args)?;
        Ok(())
    }
}

/// Offset of the signal actions in the first scratch page, after the `stack_t` of the same batch.
const ACTIONS_SCRATCH_OFFSET: u64 = 32;
const RSEQ_UNREGISTER: u64 = 1;
const SIG_IGN_HANDLER: u64 = 1;
const DUMMY_HANDLER: u64 = 2;
const CHILD_REAPING_FLAGS: u64 = (libc::SA_NOCLDSTOP | libc::SA_NOCLDWAIT) as u64;
