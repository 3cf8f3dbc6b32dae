//! Keeps sparse memory sparse where the kernel would back each written page with a transparent huge page.
//!
//! The kernel allocates a huge page only for a block of 2 MiB that has no page table yet. The sender names one empty
//! page in each block that it will not fill, and reading that page while huge pages are switched off creates the table.
//! Unlike `MADV_NOHUGEPAGE`, which cannot be undone, this leaves no mark on the mapping, and blocks that arrive whole
//! become huge pages.

use crate::process::batch::SyscallBatch;
use crate::process::remote::Injector;
use crate::process::tracee::TraceError;
use crate::travel::image::Layout;
use crate::travel::pages::{PAGE, PageRun};

/// Keeps the kernel from allocating transparent huge pages for the 2 MiB blocks in which these unpopulated ranges
/// begin.
pub(crate) fn prevent_thp_in_holes(
    remote: &mut Injector<'_>,
    layout: &Layout,
    holes: &[PageRun],
) -> Result<(), TraceError> {
    // Reading any other kind of page could block on a fetch from home.
    let is_anonymous = |page: &u64| layout.vma_at(*page).is_some_and(|vma| !vma.is_file_backed());
    no_thp_at_pages(remote, &holes.iter().map(|hole| hole.start).filter(is_anonymous).collect::<Vec<_>>())
}

/// Keeps the kernel from allocating transparent huge pages for the 2 MiB blocks that contain these anonymous pages.
pub(crate) fn no_thp_at_pages(remote: &mut Injector<'_>, pages: &[u64]) -> Result<(), TraceError> {
    if pages.is_empty() {
        return Ok(());
    }
    let Some(restore) = disable_for_process(remote)? else { return Ok(()) };
    let mut batch = SyscallBatch::default();
    for page in pages {
        batch.push_optional(libc::SYS_madvise, [*page, PAGE, libc::MADV_POPULATE_READ as u64]);
    }
    batch.push_optional(libc::SYS_prctl, restore);
    batch.run(remote)
}

/// Switches huge pages off for a process. Returns the arguments of the `prctl` that restores its setting.
pub(crate) fn disable_for_process(remote: &mut Injector<'_>) -> Result<Option<[u64; 6]>, TraceError> {
    let (get, set) = (libc::PR_GET_THP_DISABLE as u64, libc::PR_SET_THP_DISABLE as u64);
    let Ok(setting) = remote.call(libc::SYS_prctl, [get, 0, 0, 0, 0, 0])? else { return Ok(None) };
    let switched = remote.call(libc::SYS_prctl, [set, 1, 0, 0, 0, 0])?;
    // The higher bits are flags, such as `PR_THP_DISABLE_EXCEPT_ADVISED`.
    Ok(switched.ok().map(|_| [set, setting & 1, setting & !1, 0, 0, 0]))
}
