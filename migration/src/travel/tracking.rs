//! Which pages of a process its copy at another node lacks, while the process runs and once it stands still.
//!
//! What a look finds is write-protected in the same pass (`PAGEMAP_SCAN` with a userfaultfd in asynchronous mode), so
//! a write between the look and the reading of the page is seen by the next look. Older kernels do it in two steps, see
//! [`crate::travel::reports`]. A mapping that is not watched yet
//! (new, moved, or mapped again at the same addresses) refuses the protection with EPERM; it is watched from then on
//! and all of it counts as changed. So nothing is taken for clean that was not looked at.

use std::fs::File;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rangemap::RangeSet;

use crate::arrive::relayout::{Held, Step, plan};
use crate::sys::kernel;
use crate::sys::pagemap::{self, Query, Region};
use crate::sys::uffd::{self, Watch};
use crate::sys::{
    Errno, pagemap::FILE, pagemap::PRESENT, pagemap::SWAPPED, pagemap::WRITTEN, pagemap::ZERO,
    pagemap::guard, pagemap::without_guards,
};
use crate::travel::holes;
use crate::travel::image::{Backing, Layout, Vma};
use crate::travel::pages::{Changed, PAGE, Run, push};
use crate::travel::reports::Reports;

/// Whether the process runs, and what of it a round may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It runs: only its anonymous memory is looked at. Private copies of file pages are few, and what the kernel says
    /// of a file mapping changes its meaning while the program maps, drops and fetches.
    Running,
    /// It stands still: what is found now is all.
    Still,
}

/// What the receiver lacks, and what it has too much.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Pages to be sent.
    pub send: Vec<Run>,
    /// Pages that were sent and hold nothing any more.
    pub gone: Vec<Run>,
    /// One empty page of each block of 2 MiB that gets its first pages now and is not filled: it must not become a huge page.
    pub holes: Vec<Run>,
    /// Of a process that stands still: pages that fault, as the program wants it.
    pub guards: Vec<Run>,
}

impl Changes {
    /// Size of what is to be sent.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.send.iter().map(|run| run.bytes() as u64).sum()
    }
}

/// What must be remembered of a body's memory when looks take the kernel's own signs away: for home mappings it counts
/// what was ever written.
#[derive(Debug, Default)]
pub struct Written {
    /// Pages that were written since they were fetched, seen by some look.
    pages: RangeSet<u64>,
    /// Ranges that were mapped anew since the last look.
    renewed: RangeSet<u64>,
}

/// Shared by whoever maps files for a body and whoever looks at its pages.
#[derive(Clone, Debug, Default)]
pub struct SharedWritten(Arc<Mutex<Written>>);

impl SharedWritten {
    /// These addresses hold another mapping now.
    pub fn renew(&self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        let mut written = self.lock();
        written.pages.remove(range.clone());
        written.renewed.insert(range);
    }

    /// Supplies a missing page from home by means of `copy`, which says whether the page was missing: then whatever was
    /// written to it before was dropped. No look comes between both, which could take a write after the copy for one
    /// before it. No memory is registered for tracking meanwhile either, so `copy` can check what is mapped and rely on it.
    pub fn supply(&self, page: Range<u64>, copy: impl FnOnce() -> bool) -> bool {
        let mut written = self.lock();
        let supplied = copy();
        if supplied {
            written.pages.remove(page.clone());
            written.renewed.insert(page);
        }
        supplied
    }

    /// Returns the pages in a file mapping of a body that are present and were never written since they were fetched.
    pub(crate) fn clean(&self, pagemap: &File, range: Range<u64>) -> Result<Vec<Range<u64>>, Errno> {
        // A scan that protects written pages records them under this lock.
        let written = self.lock();
        let protected = with_inverted(WRITTEN, Query { mask: PRESENT, ..Query::default() });
        let regions = pagemap::scan(pagemap, range.start, range.end, protected)?;
        Ok(regions.iter().flat_map(|region| without(&written.pages, &(region.start..region.end))).collect())
    }

    /// What holds for a child whose memory is a copy.
    #[must_use]
    pub fn forked(&self) -> SharedWritten {
        let pages = self.lock().pages.clone();
        SharedWritten(Arc::new(Mutex::new(Written { pages, renewed: RangeSet::new() })))
    }

    fn lock(&self) -> MutexGuard<'_, Written> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The pages of one process during one transfer.
#[derive(Debug)]
pub struct Tracking {
    pagemap: File,
    changed: Changed,
    /// Without it nothing is known to be clean, so nothing is sent before the process stands still.
    reports: Option<Arc<Reports>>,
    left_out: Vec<u64>,
    written: SharedWritten,
    /// As the receiver knows it.
    layout: Layout,
    /// Pages of which the receiver has some content.
    there: RangeSet<u64>,
    /// Those whose content was right at the last look and has not been written since, as far as is known.
    current: RangeSet<u64>,
}

impl Tracking {
    /// Nothing was sent yet. `left_out` are pages that do not travel: homing's own code.
    #[must_use]
    pub fn new(
        pagemap: File,
        changed: Changed,
        reports: Option<Arc<Reports>>,
        written: SharedWritten,
        left_out: Vec<u64>,
    ) -> Tracking {
        Tracking {
            pagemap,
            changed,
            reports,
            left_out,
            written,
            layout: Layout::default(),
            there: RangeSet::new(),
            current: RangeSet::new(),
        }
    }

    /// Looks at every mapping of the layout, which the receiver must be told before what is found.
    ///
    /// # Errors
    /// The kernel's, when the process is gone.
    pub fn look(&mut self, layout: &Layout, phase: Phase) -> Result<Changes, Errno> {
        for range in std::mem::take(&mut self.written.lock().renewed) {
            self.current.remove(range);
        }
        self.follow(layout);
        if phase == Phase::Running {
            self.watch_all(layout);
        }
        let mut changes = Changes::default();
        if phase == Phase::Still {
            changes.guards = self.guards_in_files(layout)?;
        }
        for vma in layout.vmas.iter().filter(|vma| !is_shared(vma)) {
            if phase == Phase::Running && vma.backing != Backing::Zero {
                continue;
            }
            let is_tracked = self.note_writes(vma);
            if !is_tracked {
                self.current.remove(vma.start..vma.end);
                if phase != Phase::Still {
                    continue;
                }
            }
            let (mut content, guards) = self.content(vma)?;
            runs(&mut changes.send, content.iter().flat_map(|part| without(&self.current, part)));
            if vma.backing != Backing::Home {
                holes::find(&mut changes.holes, vma, &content, &self.there);
            }
            if phase == Phase::Still {
                // What faults has no content any more, and needs no word of it.
                content.extend(guards.iter().cloned());
                runs(&mut changes.guards, guards);
                let sent = self.there.overlapping(vma.start..vma.end);
                let sent = sent.map(|part| part.start.max(vma.start)..part.end.min(vma.end));
                runs(&mut changes.gone, sent.flat_map(|part| without(&content, &part)).collect::<Vec<_>>());
            }
        }
        Ok(changes)
    }

    /// These pages have been read since the last look, and are on their way to the receiver.
    pub fn sent(&mut self, runs: &[Run]) {
        for run in runs {
            self.there.insert(run.start..run.end());
            self.current.insert(run.start..run.end());
        }
    }

    /// These pages did not arrive as they were sent. Unless they are sent again, the next look finds them.
    pub fn damaged(&mut self, runs: &[Run]) {
        for run in runs {
            self.current.remove(run.start..run.end());
        }
    }

    /// Whatever the receiver unmaps for this layout is not right any more. It may be told so of a mapping that was not
    /// unmapped here: what the kernel says of a running process's mappings is not of one instant.
    fn follow(&mut self, layout: &Layout) {
        let held: Vec<Held> = self.layout.vmas.iter().map(Held::from).collect();
        for step in plan(&held, &layout.vmas) {
            if let Step::Unmap(start, end) = step {
                self.current.remove(start..end);
            }
        }
        self.layout.clone_from(layout);
    }

    /// Has every mapping watched, if some are not. What was not watched is not current.
    fn watch_all(&mut self, layout: &Layout) {
        let Some(uffd) = self.reports.as_deref().map(Reports::uffd) else { return };
        let mut is_complete = true;
        for vma in layout.vmas.iter().filter(|vma| !is_shared(vma)) {
            if !is_watched(&self.pagemap, uffd, vma.start) {
                self.current.remove(vma.start..vma.end);
                is_complete = false;
            }
        }
        if is_complete {
            return;
        }
        // Never a single mapping: the program may have changed it meanwhile, and a mapping that is watched in part is
        // two mappings, which mremap refuses (measured). The kernel's own ones cannot be watched, and a body's files are
        // already: an old kernel that was asked for writes alone would no longer report their missing pages (measured on
        // 6.1), and whoever touches one would see zeros. At home such a kernel lets nobody write to a protected page from
        // outside, and homing's own code is in a copy of a file's page.
        let mut start = 0;
        let mut apart: Vec<_> = layout.special.iter().map(|special| (special.start, special.end)).collect();
        apart.extend(layout.vmas.iter().filter(|vma| is_shared(vma)).map(|vma| (vma.start, vma.end)));
        if self.changed == Changed::Written || !kernel::tracks_writes() {
            let files = layout.vmas.iter().filter(|vma| vma.backing == Backing::Home);
            apart.extend(files.map(|vma| (vma.start, vma.end)));
        }
        apart.push((ADDRESSES_END, ADDRESSES_END));
        apart.sort_unstable();
        // Registered memory accepts pages from home: see `SharedWritten::supply`.
        let _no_supply = self.written.lock();
        for (end, next) in apart {
            let first = layout.vmas.partition_point(|vma| vma.start < start);
            let behind = layout.vmas.partition_point(|vma| vma.start < end);
            watch(uffd, start..end, layout.vmas.get(first..behind).unwrap_or_default());
            start = next;
        }
    }

    /// Takes written pages out of those that are current, and protects them again. False: the mapping is not watched.
    fn note_writes(&mut self, vma: &Vma) -> bool {
        let Some(uffd) = self.reports.as_deref().map(Reports::uffd) else { return false };
        let protect = Query { protect: Some(uffd), ..self.written_in(vma) };
        // A fork between the scan and what is remembered of it would give the child neither.
        let mut remembered = self.written.lock();
        let Ok(written) = pagemap::scan(&self.pagemap, vma.start, vma.end, protect) else { return false };
        for Region { start, end, .. } in written {
            self.current.remove(start..end);
            // Whatever this was taken for: by now a file may be mapped there.
            if self.changed == Changed::Written {
                remembered.pages.insert(start..end);
            }
        }
        true
    }

    /// The pages of a mapping that hold something the receiver cannot have from elsewhere.
    /// Beside them, those that the program has made to fault.
    fn content(&mut self, vma: &Vma) -> Result<(RangeSet<u64>, Vec<Range<u64>>), Errno> {
        let scan = |query| pagemap::scan(&self.pagemap, vma.start, vma.end, query);
        let in_memory = without_guards(Query { any_of: PRESENT | SWAPPED, ..Query::default() });
        let mut content = RangeSet::new();
        let mut guards = Vec::new();
        match (vma.backing, self.changed) {
            (Backing::Home, Changed::Written) => {
                let seen = scan(Query { mask: in_memory.mask | WRITTEN, ..in_memory })?;
                content.extend(seen.iter().map(|region| region.start..region.end));
                let remembered = self.written.lock();
                for region in scan(in_memory)? {
                    for part in remembered.pages.overlapping(region.start..region.end) {
                        content.insert(part.start.max(region.start)..part.end.min(region.end));
                    }
                }
            }
            (Backing::Home, Changed::Copied) => {
                let copied = with_inverted(FILE, in_memory);
                for region in scan(Query { returned: SWAPPED, ..copied })? {
                    content.insert(region.start..region.end);
                    // What looks swapped may be the mark of a write-protected copy that was dropped meanwhile; then
                    // the file's content counts again, and is what a reader of the page gets.
                    if region.categories & SWAPPED != 0 {
                        self.current.remove(region.start..region.end);
                    }
                }
            }
            (Backing::Shared { .. }, _) => {}
            (Backing::Zero | Backing::Stack, _) => {
                let all = Query { any_of: PRESENT | SWAPPED, returned: guard(), ..Query::default() };
                for region in scan(with_inverted(ZERO, all))? {
                    match region.categories {
                        0 => content.insert(region.start..region.end),
                        _ => guards.push(region.start..region.end),
                    }
                }
            }
        }
        for page in &self.left_out {
            content.remove(*page..page + PAGE);
        }
        Ok((content, guards))
    }

    /// The guard pages in mappings of files and of shared memory. Those of anonymous memory are found with its content.
    fn guards_in_files(&self, layout: &Layout) -> Result<Vec<Run>, Errno> {
        let mut guards = Vec::new();
        if guard() == 0 {
            return Ok(guards);
        }
        for vma in layout.vmas.iter().filter(|vma| vma.backing == Backing::Home || is_shared(vma)) {
            let query = Query { any_of: guard(), ..Query::default() };
            let regions = pagemap::scan(&self.pagemap, vma.start, vma.end, query)?;
            runs(&mut guards, regions.iter().map(|region| region.start..region.end));
        }
        Ok(guards)
    }

    fn written_in(&self, vma: &Vma) -> Query<'static> {
        let foreign = match (vma.backing, self.changed) {
            (Backing::Home, Changed::Copied) => FILE,
            (Backing::Home, Changed::Written) => 0,
            (Backing::Zero | Backing::Stack | Backing::Shared { .. }, _) => ZERO,
        };
        without_guards(Query {
            inverted: foreign,
            mask: WRITTEN | foreign,
            any_of: PRESENT | SWAPPED,
            ..Query::default()
        })
    }
}

/// Whether it travels by itself, once for all who have it.
fn is_shared(vma: &Vma) -> bool {
    matches!(vma.backing, Backing::Shared { .. })
}

/// The same pages, but for those of a category.
fn with_inverted(category: u64, query: Query<'_>) -> Query<'_> {
    Query { inverted: query.inverted | category, mask: query.mask | category, ..query }
}

/// Whether the mapping that begins there is watched. No page of it is protected by asking.
fn is_watched(pagemap: &File, uffd: BorrowedFd<'_>, start: u64) -> bool {
    if !kernel::tracks_writes() {
        return uffd::protect(uffd, start, PAGE, false).is_ok();
    }
    // Matches no page: only the refusal matters.
    let mask = PRESENT | SWAPPED | FILE | ZERO;
    let probe = Query { mask, protect: Some(uffd), ..Query::default() };
    pagemap::scan(pagemap, start, start + PAGE, probe).is_ok()
}

/// Has a range watched that holds these mappings. A single one that nobody may ever write to, such as a shared one of a
/// file opened for reading, has the kernel refuse the whole range (measured); then as many of the others as can be are.
/// Whatever is not watched is seen so by the look.
fn watch(uffd: BorrowedFd<'_>, range: Range<u64>, vmas: &[Vma]) {
    let Range { start, end } = range;
    if start >= end || uffd::register(uffd, start, end - start, Watch::Writes).is_ok() {
        return;
    }
    let (left, right) = vmas.split_at(vmas.len() / 2);
    if let (Some(_), Some(first)) = (left.first(), right.first()) {
        watch(uffd, start..first.start, left);
        watch(uffd, first.start..end, right);
    }
}

/// Of user space on x86_64 with four-level page tables, less the last page.
const ADDRESSES_END: u64 = 0x7fff_ffff_f000;

/// The parts of a range that are not in the set.
fn without(set: &RangeSet<u64>, range: &Range<u64>) -> Vec<Range<u64>> {
    set.gaps(range).collect()
}

/// Appends ranges of one mapping as runs; those of different mappings are never joined, since they are written in
/// different ways.
fn runs(to: &mut Vec<Run>, ranges: impl IntoIterator<Item = Range<u64>>) {
    let mut inside = Vec::new();
    for range in ranges {
        push(&mut inside, range.start, range.end);
    }
    to.append(&mut inside);
}
