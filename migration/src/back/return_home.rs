//! The last step of a migration back home: turns a deputy back into the plain program, reusing the file mappings that
//! it kept.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::remote_addr::RemoteAddr;
use machine::sys::procvm;
use machine::sys::ptrace::{self, BASE_PTRACE_OPTIONS, ERESTARTNOINTR};

use crate::arrive::body::finish_thread_restore;
use crate::arrive::mappings::{discard_pages, install_guard_pages, remove_guard_pages};
use crate::arrive::merge;
use crate::arrive::relayout::plan_layout_steps;
use crate::arrive::restorer::ProcessRestorer;
use crate::arrive::stub::BuildError;
use crate::back::signals;
use crate::back::staging::StagingMap;
use crate::leave::deputize::ShadowThread;
use crate::leave::robust_lists;
use crate::process::batch::SyscallBatch;
use crate::process::call_mask::restart_for_blocked_signals;
use crate::process::call_site::SYSCALL_OPCODE;
use crate::process::continuation::ContinuationCode;
use crate::process::memory::open_memory;
use crate::process::remote::Injector;
use crate::process::reserved_region::ReservedRegion;
use crate::process::short_count::{is_receive_without_wait, repeat_call};
use crate::process::tracee::{Stopped, TraceError, Waiter};
use crate::travel::image::{Advice, Backing, Layout, ProcessImage, ThreadImage, Vma};
use crate::travel::pages::{PAGE_BYTES, PageRun};
use crate::vdso::Vdso;

/// Changes the deputy's mappings to the body's layout and moves the memory that has already arrived from its temporary
/// addresses ([`StagingMap`]) to its final ones. The remaining pages can be written afterwards.
///
/// # Errors
/// Fails if the deputy dies, or if the layout has a file mapping that the deputy does not have.
pub fn apply_layout(
    pid: LocalPid,
    leader: Stopped,
    (layout, discarded): (&Layout, &[PageRun]),
    reserved_region: ReservedRegion,
    staging: &mut StagingMap,
    waiter: &Waiter,
) -> Result<Stopped, BuildError> {
    staging.check_conflicts(layout)?;
    let mut remote = Injector::with_trap_code(waiter, leader, reserved_region.code_address())?;
    let (mut batch, mut new) = (SyscallBatch::default(), Vec::new());
    let existing = keep_only_file_mappings(pid, &mut batch, reserved_region, staging)?;
    for step in plan_layout_steps(&existing, &mappings_at_home(layout)) {
        let Some(vma) = step.add_to_batch(&mut batch) else { continue };
        if vma.backing == Backing::HomeFile {
            let range = format!("{:x}-{:x}", vma.start, vma.end);
            return Err(io::Error::other(format!("the deputy lacks the file mapping at {range}")).into());
        }
        new.push(vma);
    }
    batch.run(&mut remote)?;
    staging.move_into_place(&mut remote, layout, &new)?;
    staging.clear(&mut remote)?;
    discard_pages(&mut remote, layout, discarded)?;
    merge::merge_split_mappings(&mut remote, pid, layout)?;
    install_guard_pages(&mut remote, layout)?;
    Ok(remote.into_thread()?)
}

/// Converts the layout to its form at home, where shared memory counts as a file mapping that the deputy has kept,
/// whether or not its content has been away.
fn mappings_at_home(layout: &Layout) -> Vec<Vma> {
    let at_home = |vma: &Vma| Vma {
        backing: if vma.is_shared() { Backing::HomeFile } else { vma.backing },
        ..vma.clone()
    };
    layout.vmas.iter().map(at_home).collect()
}

/// Unmaps all anonymous memory except the pages that have already arrived from the body, and discards private copies of
/// file pages. Returns the file mappings.
fn keep_only_file_mappings(
    pid: LocalPid,
    batch: &mut SyscallBatch,
    reserved_region: ReservedRegion,
    staging: &StagingMap,
) -> Result<Vec<Vma>, BuildError> {
    let mut existing = Vec::new();
    for map in procfs::maps(pid)? {
        let MapLine { start, end, protection, inode, .. } = map;
        if map.is_vdso_related() || reserved_region.range().contains(&start) || staging.contains(start) {
            continue;
        }
        if inode == 0 {
            batch.push_required("unmapping memory", libc::SYS_munmap, [start, end - start]);
            continue;
        }
        // Discard the private copies that forwarded calls made by writing to program memory at home. A locked mapping
        // keeps them.
        batch.push_optional(libc::SYS_madvise, [start, end - start, libc::MADV_DONTNEED as u64]);
        remove_guard_pages(batch, start..end);
        existing.push(Vma { start, end, protection, backing: Backing::HomeFile, advice: Advice::default() });
    }
    Ok(existing)
}

/// Restores the state of every thread and detaches from all of them. `shadows` and the image must list the same
/// threads.
///
/// # Errors
/// Fails if a thread dies in the meantime, or cannot finish an interrupted transfer.
pub fn restore_and_detach(
    mut image: ProcessImage,
    shadows: Vec<ShadowThread>,
    reserved_region: ReservedRegion,
    waiter: &Waiter,
) -> Result<(), BuildError> {
    let mut restored = restore_threads(&mut image, shadows, reserved_region, waiter)?;
    // Clear `PTRACE_O_EXITKILL` on all threads first: a thread killed by another one cannot be detached, and must not
    // get a SIGKILL when this process exits.
    restored.iter().try_for_each(|task| task.set_options(BASE_PTRACE_OPTIONS))?;
    // A fatal signal kills the other threads only once its target thread has dequeued it. Until then they must not run,
    // or one could exit with 0.
    let crashing = signals::crashing_thread(&image);
    restored.sort_by_key(|task| Some(task.tid()) != crashing);
    let crash_deadline = Instant::now() + CORE_DUMP_WAIT_MAX;
    for task in restored {
        if crashing.is_some_and(|tid| tid != task.tid()) {
            while task.registers().is_ok() && Instant::now() < crash_deadline {
                std::thread::sleep(CORE_DUMP_POLL_INTERVAL);
            }
        }
        match task.detach(0) {
            // A thread that was detached earlier may have terminated the program already.
            Ok(()) | Err(TraceError::Died(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Like [`restore_and_detach`], but returns the threads, which are still stopped.
///
/// # Errors
/// As for that function.
pub fn restore_threads(
    image: &mut ProcessImage,
    shadows: Vec<ShadowThread>,
    reserved_region: ReservedRegion,
    waiter: &Waiter,
) -> Result<Vec<Stopped>, BuildError> {
    let pid = image.pid.to_local_at_home();
    signals::move_signals_to_leader(image)?;
    let indices: HashMap<LocalPid, usize> =
        image.threads.iter().map(|thread| thread.tid.to_local_at_home()).zip(0..).collect();
    let mut restored = Vec::new();
    for ShadowThread { tid, task } in shadows {
        let remote = Injector::with_trap_code(waiter, task, reserved_region.code_address())?;
        let mut restorer = ProcessRestorer { remote, memory: open_memory(pid)?, reserved_region };
        if tid == pid {
            // The deputy keeps its name, because the body does not see writes to `/proc/PID/comm`.
            restorer.restore_process(image, None, signals::signals_with_unchanged_action(image)?)?;
        }
        let thread = &mut image.threads[*indices.get(&tid).ok_or(TraceError::Died(tid))?];
        continue_transfer(pid, &mut restorer.remote, thread)?;
        signals::dequeue_newer_signals(&mut restorer, thread)?;
        if thread.robust_list.0 == 0 && ptrace::robust_list(tid).is_ok_and(|(head, _)| head != 0) {
            robust_lists::register(&mut restorer.remote, 0)?;
        }
        restorer.restore_thread(image.pid, thread)?;
        let (task, _) = finish_thread_restore(restorer, thread)?;
        restored.push(task);
    }
    if !restored.is_empty() {
        let leader = unmap_reserved_region(image, restored.remove(0), reserved_region, waiter)?;
        restored.insert(0, leader);
    }
    restored.iter().try_for_each(|task| restart_for_blocked_signals(task, None))?;
    Ok(restored)
}

/// Makes a thread finish the transfer of which its guest has forwarded only a part, if there is one. A receive that
/// does not wait is executed even if a signal is pending.
fn continue_transfer(pid: LocalPid, remote: &mut Injector<'_>, thread: &mut ThreadImage) -> io::Result<()> {
    let ThreadImage { registers, transfer, .. } = *thread;
    if transfer.bytes > 0 && registers.rax.cast_signed() == ERESTARTNOINTR {
        thread.registers = if transfer.has_lost_descriptor {
            ptrace::Registers { rax: transfer.bytes, orig_rax: ptrace::NO_CALL, ..registers }
        } else {
            ContinuationCode::install(pid, remote)?.enter(registers, transfer)?
        };
    } else if is_receive_without_wait(pid, &registers) {
        thread.registers = repeat_call(registers);
    }
    Ok(())
}

/// Unmaps the reserved region with a `syscall` instruction outside it, because the code page cannot unmap itself.
///
/// # Errors
/// Fails if the process dies.
pub fn unmap_reserved_region(
    image: &ProcessImage,
    leader: Stopped,
    reserved_region: ReservedRegion,
    waiter: &Waiter,
) -> Result<Stopped, BuildError> {
    let (pid, range) = (leader.tid(), reserved_region.range());
    let at = syscall_instruction(pid, &range)?;
    // The registers may request a system call restart; `Injector::restore` puts them back exactly.
    let mut remote = Injector::with_bare_syscall(waiter, leader, at)?;
    // Every earlier injected call ends in a trap, which resets an ignored SIGTRAP to its default action.
    if let Some((_, action)) = image.actions.iter().find(|(signal, _)| *signal == libc::SIGTRAP) {
        procvm::write(pid, RemoteAddr::new(reserved_region.scratch_address()), &action.to_bytes())
            .map_err(io::Error::from)?;
        let args = [libc::SIGTRAP as u64, reserved_region.scratch_address(), 0, 8];
        remote.call_checked("setting the action of SIGTRAP", libc::SYS_rt_sigaction, args)?;
    }
    let args = [range.start, range.end - range.start];
    remote.call_checked("unmapping the reserved region", libc::SYS_munmap, args)?;
    Ok(remote.restore()?)
}

/// Returns the address of a `syscall` instruction of a process outside `reserved`.
///
/// # Errors
/// Fails if the process has died or has none.
pub fn syscall_instruction(pid: LocalPid, reserved: &Range<u64>) -> Result<u64, BuildError> {
    let missing = || io::Error::other("cannot find a syscall instruction in the program");
    Ok(match Vdso::read(pid)?.syscall_address() {
        Some(at) => at,
        None => find_syscall_instruction(pid, reserved)?.ok_or_else(missing)?,
    })
}

/// Finds a `syscall` instruction in the program's own code, for kernels without a vDSO.
fn find_syscall_instruction(pid: LocalPid, reserved: &Range<u64>) -> io::Result<Option<u64>> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let is_text =
        |map: &MapLine| map.is_executable() && !map.is_vdso_related() && !reserved.contains(&map.start);
    for map in procfs::maps(pid)?.into_iter().filter(is_text) {
        let mut page = [0; PAGE_BYTES];
        for start in (map.start..map.end).step_by(PAGE_BYTES) {
            memory.read_exact_at(&mut page, start)?;
            if let Some(at) = page.windows(SYSCALL_OPCODE.len()).position(|bytes| bytes == SYSCALL_OPCODE) {
                return Ok(Some(start + at as u64));
            }
        }
    }
    Ok(None)
}

/// Maximum time that the other threads are kept stopped for a thread that is about to dump core.
const CORE_DUMP_WAIT_MAX: Duration = Duration::from_secs(1);
const CORE_DUMP_POLL_INTERVAL: Duration = Duration::from_micros(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_syscall_instruction_is_found_in_program_text() {
        let at = find_syscall_instruction(LocalPid::own(), &(0..0)).unwrap().unwrap();
        let mut found = [0; 2];
        File::open("/proc/self/mem").unwrap().read_exact_at(&mut found, at).unwrap();
        assert_eq!(found, SYSCALL_OPCODE);
    }
}
