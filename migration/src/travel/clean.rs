//! Drops the pages that a body has fetched from home and not written. The body fetches them again on the next access.
//!
//! A migration to another guest skips the same pages.

use std::fs::File;
use std::io;
use std::ops::Range;

use machine::pid::LocalPid;
use machine::sys::ptrace;

use crate::leave::capture::abort_rseq_section;
use crate::process::batch::SyscallBatch;
use crate::process::remote::Injector;
use crate::process::tracee::{Stopped, TraceError, Waiter};
use crate::travel::image::Backing;
use crate::travel::layout::{self, InspectedAt};
use crate::travel::tracking::SharedWriteHistory;

/// Returns the pages that a body has fetched from home and not written, except locked ones. All its threads must be
/// stopped.
///
/// # Errors
/// When the process is gone.
pub fn find_clean_pages(
    outer: LocalPid,
    site: &InspectedAt,
    written: &SharedWriteHistory,
) -> io::Result<Vec<Range<u64>>> {
    let pagemap = File::open(format!("/proc/{outer}/pagemap"))?;
    let (layout, _) = layout::read(outer, site)?;
    let mut clean = Vec::new();
    for vma in layout.vmas.iter().filter(|vma| vma.backing == Backing::HomeFile && !vma.advice.locked) {
        clean.extend(written.clean_ranges(&pagemap, vma.start..vma.end)?);
    }
    Ok(clean)
}

/// Drops the clean pages by injecting calls into one of the body's threads, at the reserved region's `code`. No thread
/// may have run since [`find_clean_pages`] returned them.
///
/// # Errors
/// When the thread dies.
pub fn discard_clean_pages(
    waiter: &Waiter,
    task: Stopped,
    (memory, code): (&File, u64),
    clean: &[Range<u64>],
) -> Result<Stopped, TraceError> {
    // Once the thread has run homing's code, the kernel no longer knows that a restartable sequence was interrupted.
    let mut registers = task.registers()?;
    abort_rseq_section(&mut registers, ptrace::rseq_area(task.tid()).unwrap_or_default(), memory);
    task.set_registers(&registers)?;
    let mut batch = SyscallBatch::default();
    for Range { start, end } in clean {
        batch.push_optional(libc::SYS_madvise, [*start, end - start, libc::MADV_DONTNEED as u64]);
    }
    let mut remote = Injector::with_trap_code(waiter, task, code)?;
    batch.run(&mut remote)?;
    remote.restore()
}
