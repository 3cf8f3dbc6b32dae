//! The return home: turns a deputy back into the plain program, reusing the file mappings that it kept.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::arrive::body::settle;
use crate::arrive::mappings::{drop_pages, guard, unguard};
use crate::arrive::relayout::{Held, Kind, plan};
use crate::arrive::vessel::BuildError;
use crate::arrive::work::Work;
use crate::arrive::{huge_pages, mend};
use crate::back::signals;
use crate::back::staging::Staging;
use crate::leave::deputize::ShadowThread;
use crate::process::batch::Batch;
use crate::process::foothold::Foothold;
use crate::process::landing::SYSCALL;
use crate::process::remote::Remote;
use crate::process::tracee::{Stopped, TraceError, Waiter};
use crate::procfs::{self, MapLine};
use crate::sys::procvm;
use crate::sys::ptrace::OPTIONS;
use crate::travel::image::{Backing, Layout, ProcessImage, Vma};
use crate::travel::pages::{PAGE_BYTES, Run};
use crate::vdso::Vdso;

/// Changes the deputy's mappings to the body's layout and moves staged memory to its final addresses. The remaining
/// pages can be written afterwards.
///
/// # Errors
/// Fails if the deputy dies, or if the layout has a file mapping that the deputy does not have.
pub fn lay_out(
    pid: u32,
    leader: Stopped,
    (layout, gone): (&Layout, &[Run]),
    foothold: Foothold,
    staging: &mut Staging,
    waiter: &Waiter,
) -> Result<Stopped, BuildError> {
    staging.check(layout)?;
    let mut remote = Remote::trapping(waiter, leader, foothold.code())?;
    let (mut batch, mut new) = (Batch::default(), Vec::new());
    let held = files_only(pid, &mut batch, foothold, staging)?;
    for step in plan(&held, &as_at_home(layout)) {
        let Some(vma) = step.change(&mut batch) else { continue };
        if vma.backing == Backing::Home {
            let range = format!("{:x}-{:x}", vma.start, vma.end);
            return Err(io::Error::other(format!("home has no file mapped at {range}")).into());
        }
        new.push(vma);
    }
    batch.run(&mut remote)?;
    staging.place(&mut remote, layout, &new)?;
    staging.clear(&mut remote)?;
    huge_pages::prevent(&mut remote, layout, gone)?;
    let mut drops = Batch::default();
    drop_pages(&mut drops, gone);
    drops.run(&mut remote)?;
    mend::whole(&mut remote, pid, layout)?;
    guard(&mut remote, layout)?;
    Ok(remote.release()?)
}

/// Converts the layout to its form at home, where shared memory counts as a file mapping that the deputy has kept.
fn as_at_home(layout: &Layout) -> Vec<Vma> {
    let is_shared = |vma: &Vma| matches!(vma.backing, Backing::Shared { .. });
    let at_home =
        |vma: &Vma| Vma { backing: if is_shared(vma) { Backing::Home } else { vma.backing }, ..vma.clone() };
    layout.vmas.iter().map(at_home).collect()
}

/// Unmaps all anonymous memory that is not staged and discards private copies of file pages. Returns the file mappings.
fn files_only(
    pid: u32,
    batch: &mut Batch,
    foothold: Foothold,
    staging: &Staging,
) -> Result<Vec<Held>, BuildError> {
    let mut held = Vec::new();
    for map in procfs::maps(pid)? {
        let MapLine { start, end, protection, inode, .. } = map;
        if map.is_special() || foothold.range().contains(&start) || staging.holds(start) {
            continue;
        }
        if inode == 0 {
            batch.must("unmapping memory", libc::SYS_munmap, [start, end - start, 0, 0, 0, 0]);
            continue;
        }
        // Discard the private copies that forwarded calls made by writing to program memory at home. A locked mapping
        // keeps them.
        let args = [start, end - start, libc::MADV_DONTNEED as u64, 0, 0, 0];
        batch.attempt(libc::SYS_madvise, args);
        unguard(batch, start..end);
        held.push(Held { start, end, protection, kind: Kind::FromHome });
    }
    Ok(held)
}

/// Restores the state of every thread and detaches from all of them. `shadows` and the image must list the same
/// threads.
///
/// # Errors
/// Fails if a thread dies in the meantime.
pub fn let_go(
    mut image: ProcessImage,
    shadows: Vec<ShadowThread>,
    foothold: Foothold,
    waiter: &Waiter,
) -> Result<(), BuildError> {
    let pid = image.pid;
    let open =
        || -> io::Result<File> { OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem")) };
    signals::put_ahead(&mut image)?;
    let indices: HashMap<u32, usize> = image.threads.iter().map(|thread| thread.tid).zip(0..).collect();
    let mut settled = Vec::new();
    for ShadowThread { tid, task } in shadows {
        let remote = Remote::trapping(waiter, task, foothold.code())?;
        let mut work = Work { remote, memory: open()?, foothold };
        if tid == pid {
            work.process(&image, signals::kept_actions(&image)?)?;
        }
        let thread = &mut image.threads[*indices.get(&tid).ok_or(TraceError::Died(tid))?];
        signals::take_later(&mut work, thread)?;
        work.thread(pid, thread)?;
        let (task, _) = settle(work, thread)?;
        settled.push(task);
    }
    leave_no_trace(&image, &mut settled, foothold, waiter)?;
    // Clear `PTRACE_O_EXITKILL` on all threads first: a thread killed by another one cannot be detached, and must not
    // get a SIGKILL when this process exits.
    settled.iter().try_for_each(|task| task.set_options(OPTIONS))?;
    // A fatal signal kills the other threads only once its target thread has dequeued it. Until then they must not run,
    // or one could exit with 0.
    let crashing = signals::crashing_thread(&image);
    settled.sort_by_key(|task| Some(task.tid()) != crashing);
    let killed_by = Instant::now() + CRASH_WAIT_MAX;
    for task in settled {
        if crashing.is_some_and(|tid| tid != task.tid()) {
            while task.registers().is_ok() && Instant::now() < killed_by {
                std::thread::sleep(CRASH_POLL);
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

/// Unmaps the reserved region with a `syscall` instruction outside it, because the code page cannot unmap itself.
fn leave_no_trace(
    image: &ProcessImage,
    settled: &mut [Stopped],
    foothold: Foothold,
    waiter: &Waiter,
) -> Result<(), BuildError> {
    let Some(leader) = settled.first_mut() else { return Ok(()) };
    let (pid, range) = (image.pid, foothold.range());
    let missing = || io::Error::other("cannot find a syscall instruction in the program");
    let at = match Vdso::of(pid)?.syscall() {
        Some(at) => at,
        None => syscall_in_text(pid, &range)?.ok_or_else(missing)?,
    };
    with(leader, |task| {
        // The registers may request a system call restart; `Remote::restore` puts them back exactly.
        let mut remote = Remote::stepping(waiter, task, at)?;
        // Every earlier injected call ends in a trap, which resets an ignored SIGTRAP to its default action.
        if let Some((_, action)) = image.actions.iter().find(|(signal, _)| *signal == libc::SIGTRAP) {
            procvm::write(pid, foothold.scratch(), &action.to_bytes()).map_err(io::Error::from)?;
            let args = [libc::SIGTRAP as u64, foothold.scratch(), 0, 8, 0, 0];
            remote.must("setting the action of SIGTRAP", libc::SYS_rt_sigaction, args)?;
        }
        let args = [range.start, range.end - range.start, 0, 0, 0, 0];
        remote.must("unmapping the reserved region", libc::SYS_munmap, args)?;
        Ok(remote.leave()?)
    })
}

/// Finds a `syscall` instruction in the program's own code, for kernels without a vDSO.
fn syscall_in_text(pid: u32, own: &Range<u64>) -> io::Result<Option<u64>> {
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let is_text = |map: &MapLine| {
        let executable = map.protection & libc::PROT_EXEC.unsigned_abs() != 0;
        executable && !map.is_special() && !own.contains(&map.start)
    };
    for map in procfs::maps(pid)?.into_iter().filter(is_text) {
        let mut page = [0; PAGE_BYTES];
        for start in (map.start..map.end).step_by(PAGE_BYTES) {
            memory.read_exact_at(&mut page, start)?;
            if let Some(at) = page.windows(SYSCALL.len()).position(|bytes| bytes == SYSCALL) {
                return Ok(Some(start + at as u64));
            }
        }
    }
    Ok(None)
}

/// Passes a stopped thread by value to `action` and stores the thread that it returns.
fn with(
    task: &mut Stopped,
    work: impl FnOnce(Stopped) -> Result<Stopped, BuildError>,
) -> Result<(), BuildError> {
    let tid = task.tid();
    let lent = std::mem::replace(task, crate::process::tracee::Running::attached(tid).stopped());
    *task = work(lent)?;
    Ok(())
}

/// Maximum time that the other threads are kept stopped for a thread that is about to dump core.
const CRASH_WAIT_MAX: Duration = Duration::from_secs(1);
const CRASH_POLL: Duration = Duration::from_micros(200);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_has_a_call_of_its_own() {
        let at = syscall_in_text(std::process::id(), &(0..0)).unwrap().unwrap();
        let mut found = [0; 2];
        File::open("/proc/self/mem").unwrap().read_exact_at(&mut found, at).unwrap();
        assert_eq!(found, SYSCALL);
    }
}
