//! Keeps fetched pages from replacing the guard pages (`MADV_GUARD_INSTALL`) of file mappings.
//!
//! On Linux 6.18, `UFFDIO_COPY` overwrites a guard page as if it were missing. The warden therefore looks for guard pages
//! before each copy. It also executes the calls that install them, so that none appears between the look and the copy.

use migration::travel::pages::PAGE_BYTES;

use super::mapping::inject;
use super::protection::first_guard_page;
use crate::guest::calls::trap::Trap;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::process::{BodyProcess, overlaps};
use crate::guest::tasks::state::{NextState, ThreadLost};

/// Returns those of the `pages` for the address `start` that precede the first guard page.
pub(super) fn before_first_guard<'a>(process: &BodyProcess, start: u64, pages: &'a [u8]) -> &'a [u8] {
    let Some(guard) = first_guard_page(process.pagemap(), start..start + pages.len() as u64) else {
        return pages;
    };
    let count = (start..guard).step_by(PAGE_BYTES).count();
    &pages[..count * PAGE_BYTES]
}

/// Handles a thread that is stopped before `madvise(MADV_GUARD_INSTALL)`.
pub(crate) fn on_guard_install(bodies: &mut Bodies, trap: Trap) -> NextState {
    let args @ [start, length, ..] = trap.registers.arguments();
    let files = &bodies.process_of(trap.tid).ok_or(ThreadLost)?.home_mappings.file_ranges;
    if !files.iter().any(|file| overlaps(file, &(start..start.saturating_add(length)))) {
        return trap.resume();
    }
    let (trap, result) = inject(bodies, trap, |_, remote| remote.call(libc::SYS_madvise, args))?;
    trap.skip_call(result.map_or_else(|errno| -i64::from(errno.0), u64::cast_signed))
}
